//! One user: its rules as `ACL SETUSER` takes them, as one text, and what they allow.
//!
//! Beside what it may do by itself it may do what one of its selectors allows (`(+get ~cache:*)`), as in Redis 7.
//!
//! Beside the rules of Redis there are four that make a profile, for clients that can send no command that Redis has not: `consistency=`, `ack=`,
//! `r=` and `w=`, which hold for connections of this user that have not said `CLIENT CONSISTENCY`, `CLIENT ACK` or `CLIENT QUORUM`.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_data::Command;
use consort_data::script::KeyRule;
use sha2::{Digest, Sha256};

use super::permissions::{Denied, Permissions, channels_of};
use crate::config::profile::Profile;

/// A password's SHA-256.
type Hash = [u8; 32];

/// A user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// Drawn when it was made: one of the same name that was made after it was deleted is somebody else. 0 for `default`, which is always there.
    made: u64,
    enabled: bool,
    /// Any password will do, and none.
    no_password: bool,
    passwords: BTreeSet<Hash>,
    own: Permissions,
    selectors: Vec<Permissions>,
    profile: Profile,
}

/// What stands before the number of a user in its record.
const MADE: &[u8] = b"made=";
/// The most selectors that a user has.
const MOST_SELECTORS: usize = 100;

/// `>password` as it is kept.
pub fn hash_of(password: &[u8]) -> Hash {
    Sha256::digest(password).into()
}

impl User {
    /// A user that may do nothing.
    pub fn new() -> User {
        User {
            made: 0,
            enabled: false,
            no_password: false,
            passwords: BTreeSet::new(),
            own: Permissions::none(),
            selectors: Vec::new(),
            profile: Profile::default(),
        }
    }

    /// A user as `ACL SETUSER` begins one: it is off and may do nothing.
    pub fn begin() -> User {
        User { made: crate::base::random::number().max(1), ..User::new() }
    }

    /// Is this the same user, though it may do something else by now?
    pub fn is_same(&self, other: &User) -> bool {
        self.made == other.made
    }

    /// A user that may do everything, with any of these passwords; `None`: without a password.
    pub fn unlimited(hashes: Option<BTreeSet<Hash>>) -> User {
        User {
            no_password: hashes.is_none(),
            passwords: hashes.unwrap_or_default(),
            ..User::fallback_of(b"")
        }
    }

    /// A user that may do everything.
    pub fn fallback_of(password: &[u8]) -> User {
        let mut user = User::new();
        for word in [&b"on"[..], b"~*", b"&*", b"+@all"] {
            user.set(word).expect("these are rules");
        }
        user.passwords.insert(hash_of(password));
        user
    }

    /// The user of a [record](User::record). What another version has said of commands that this one has not says nothing here; a text that makes no
    /// sense gives a user who may do nothing.
    pub fn of_text(text: &[u8]) -> User {
        let words: Vec<&[u8]> = text.split(|byte| *byte == b' ').filter(|word| !word.is_empty()).collect();
        let made = rules_of_record(&words).and_then(|rules| {
            let mut user = User::new();
            for rule in rules {
                if let Some(made) = rule.strip_prefix(MADE) {
                    user.made =
                        std::str::from_utf8(made).ok().and_then(|made| made.parse().ok()).unwrap_or(0);
                    continue;
                }
                let is_of_command = matches!(rule.first(), Some(b'+' | b'-'));
                match user.apply(&rule, true) {
                    Err(reason) if !is_of_command => return Err(reason),
                    _ => {}
                }
            }
            Ok(user)
        });
        made.unwrap_or_else(|reason| {
            tracing::error!(reason, "a user of the catalogue is not understood and may do nothing");
            User::new()
        })
    }

    /// What the catalogue keeps.
    pub fn record(&self) -> Bytes {
        match self.made {
            0 => self.text(),
            made => Bytes::from([MADE, made.to_string().as_bytes(), b" ", &self.text()].concat()),
        }
    }

    /// The rules that make this user of a new one, on one line.
    pub fn text(&self) -> Bytes {
        let mut words: Vec<Vec<u8>> = vec![if self.enabled { b"on".to_vec() } else { b"off".to_vec() }];
        if self.no_password {
            words.push(b"nopass".to_vec());
        }
        words.extend(self.passwords.iter().map(|hash| format!("#{}", hexadecimal(hash)).into_bytes()));
        words.extend(self.own.words());
        words.extend(self.selectors.iter().map(|selector| {
            let rules = selector.words().join(&b' ');
            [&b"("[..], &rules, b")"].concat()
        }));
        words.extend(self.profile.words().map(String::into_bytes));
        Bytes::from(words.join(&b' '))
    }

    /// The words for what it is: `on`, `nopass`.
    pub fn flags(&self) -> Vec<&'static str> {
        let on = if self.enabled { "on" } else { "off" };
        if self.no_password { vec![on, "nopass"] } else { vec![on] }
    }

    /// The hashes of its passwords.
    pub fn passwords(&self) -> Vec<String> {
        self.passwords.iter().map(|hash| hexadecimal(hash)).collect()
    }

    /// What it may do, and then what each of its selectors allows.
    pub fn permissions(&self) -> impl Iterator<Item = &Permissions> {
        std::iter::once(&self.own).chain(&self.selectors)
    }

    /// What holds where a connection does not say anything else.
    pub fn profile(&self) -> &Profile {
        &self.profile
    }

    /// May a connection be this user without a password?
    pub fn is_open(&self) -> bool {
        self.enabled && self.no_password
    }

    /// Does a password of that hash do?
    pub fn lets_in(&self, hash: &Hash) -> bool {
        let is_one = self.passwords.iter().fold(false, |found, known| {
            let differences = known.iter().zip(hash).fold(0, |all, (ours, theirs)| all | (ours ^ theirs));
            found | (differences == 0)
        });
        self.enabled && (self.no_password || is_one)
    }

    /// May it do everything?
    pub fn is_unlimited(&self) -> bool {
        self.permissions().any(Permissions::is_unlimited)
    }

    /// May it run this command?
    ///
    /// # Errors
    /// What it may not do. A command whose keys cannot be told is refused elsewhere.
    pub fn permits(&self, command: &'static Command, arguments: &[Bytes]) -> Result<(), Denied> {
        if !crate::command::needs_authentication(command) {
            return Ok(());
        }
        let mut denied = None;
        for permissions in self.permissions() {
            if permissions.is_unlimited() && channels_of(command, arguments).is_none() {
                return Ok(());
            }
            match (permissions.permits(command, arguments), &denied) {
                (Ok(()), _) => return Ok(()),
                // Who may run the command and not with that key is nearest to it.
                (Err(reason @ Denied::Key(_)), Some(Denied::Command(_))) | (Err(reason), None) => {
                    denied = Some(reason);
                }
                (Err(_), Some(_)) => {}
            }
        }
        denied.map_or(Ok(()), Err)
    }

    /// What it may do with keys that a script makes up: what the permissions say that allow the script. `None`: anything.
    pub fn rules_for_keys(&self, command: &Command, arguments: &[Bytes]) -> Option<Vec<KeyRule>> {
        let allowing = self.permissions().find(|permissions| permissions.permits_script(command, arguments));
        allowing.map_or_else(|| Some(Vec::new()), Permissions::rules_for_keys)
    }

    /// The patterns of the keys that it may read with a command that names none: what the permissions say that allow the command.
    pub fn readable(&self, command: &'static Command, arguments: &[Bytes]) -> Vec<Bytes> {
        let allowing =
            self.permissions().filter(|permissions| permissions.permits(command, arguments).is_ok());
        allowing.flat_map(Permissions::readable).collect()
    }

    /// May it say anything in any channel? A script can, and who runs it does not know who has sent it.
    pub fn permits_all_channels(&self) -> bool {
        self.permissions().any(Permissions::permits_all_channels)
    }

    /// Applies one rule; a selector is one, with its brackets ([`rules`]).
    ///
    /// # Errors
    /// Why it is none, in Redis' words where it has any.
    pub fn set(&mut self, rule: &[u8]) -> Result<(), String> {
        self.apply(rule, false)
    }

    fn apply(&mut self, rule: &[u8], lenient: bool) -> Result<(), String> {
        if let Some(inner) = rule.strip_prefix(b"(") {
            let inner = inner.strip_suffix(b")").ok_or("Syntax error")?;
            if self.selectors.len() == MOST_SELECTORS {
                return Err(format!("a user has at most {MOST_SELECTORS} selectors"));
            }
            self.selectors.push(Permissions::of_selector(inner, lenient)?);
            return Ok(());
        }
        // Of a password only the hash is kept.
        let is_password = matches!(rule.first(), Some(b'>' | b'<'));
        if !is_password && rule.iter().any(|byte| byte.is_ascii_whitespace() || *byte == 0) {
            return Err("Syntax error".into());
        }
        match &rule.to_ascii_lowercase()[..] {
            b"on" => self.enabled = true,
            b"off" => self.enabled = false,
            b"nopass" => {
                self.no_password = true;
                self.passwords.clear();
            }
            b"resetpass" => {
                self.no_password = false;
                self.passwords.clear();
            }
            b"clearselectors" => self.selectors.clear(),
            // There is no payload to be checked.
            b"sanitize-payload" | b"skip-sanitize-payload" => {}
            b"reset" => *self = User { made: self.made, ..User::new() },
            _ if self.own.set(rule)? => {}
            _ => self.set_other(rule)?,
        }
        Ok(())
    }

    fn set_other(&mut self, rule: &[u8]) -> Result<(), String> {
        let (sign, rest) = rule.split_first().ok_or("Syntax error")?;
        match sign {
            b'>' => {
                self.no_password = false;
                self.passwords.insert(hash_of(rest));
            }
            b'#' => {
                self.no_password = false;
                self.passwords.insert(parse_hash(rest)?);
            }
            b'<' | b'!' => {
                let hash = if *sign == b'<' { hash_of(rest) } else { parse_hash(rest)? };
                if !self.passwords.remove(&hash) {
                    return Err("The password you are trying to remove from the user does not exist".into());
                }
            }
            _ => self.profile.set(rule)?,
        }
        Ok(())
    }
}

impl Default for User {
    fn default() -> User {
        User::new()
    }
}

/// The rules that words are: a selector may come in many, from the one that opens its bracket to the one that closes it. As in Redis that is the first
/// that ends in one.
///
/// # Errors
/// It is never closed.
pub fn rules<W: AsRef<[u8]>>(words: &[W]) -> Result<Vec<Vec<u8>>, String> {
    joined(words, |word| word.ends_with(b")"))
}

/// The same of a [record](User::record). There a selector ends with what it says of commands, and a bracket at the end of a pattern is part of that: what
/// comes behind it must not become the user's own.
fn rules_of_record(words: &[&[u8]]) -> Result<Vec<Vec<u8>>, String> {
    let is_pattern =
        |word: &[u8]| matches!(word.strip_prefix(b"(").unwrap_or(word).first(), Some(b'~' | b'%' | b'&'));
    joined(words, |word| word.ends_with(b")") && !is_pattern(word))
}

fn joined<W: AsRef<[u8]>>(words: &[W], closes: impl Fn(&[u8]) -> bool) -> Result<Vec<Vec<u8>>, String> {
    let mut rules: Vec<Vec<u8>> = Vec::new();
    let mut open: Option<Vec<u8>> = None;
    for word in words.iter().map(AsRef::as_ref) {
        let text = match open.take() {
            Some(before) => [&before[..], b" ", word].concat(),
            None => word.to_vec(),
        };
        match text.starts_with(b"(") && !closes(word) {
            true => open = Some(text),
            false => rules.push(text),
        }
    }
    match open {
        None => Ok(rules),
        Some(text) => {
            // A password may have been taken for a part of the selector.
            let end = text.windows(2).position(|pair| matches!(pair, [b' ' | b'(', b'>' | b'<']));
            let begin = consort_resp::Escaped(&text[..end.unwrap_or(text.len()).min(64)]);
            Err(format!("Unmatched parenthesis in acl selector starting at '{begin}'."))
        }
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn parse_hash(text: &[u8]) -> Result<Hash, String> {
    const WRONG: &str =
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters";
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => Ok(byte - b'0'),
        b'a'..=b'f' => Ok(byte - b'a' + 10),
        _ => Err(WRONG),
    };
    let mut hash = [0; 32];
    let (pairs, rest) = text.as_chunks::<2>();
    if pairs.len() != hash.len() || !rest.is_empty() {
        return Err(WRONG.into());
    }
    for (byte, [high, low]) in hash.iter_mut().zip(pairs) {
        *byte = digit(*high)? << 4 | digit(*low)?;
    }
    Ok(hash)
}
