//! What may be done: which commands, with which keys. A user has one such set of its own, and one for each of its selectors, of which one has to allow a
//! command with all of its keys.
//!
//! Rules are applied one after the other, each changing what those before it have made, as in Redis 7. Kept are the words of which the same can be made again,
//! and what follows from them for checks: a bit for each command and subcommand.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use bytes::Bytes;
use consort_data::Command;
use consort_data::glob::matches;
use consort_data::registry::{Kind, access};
use consort_data::script::{KeyRule, Sent, is_run_by};

use super::absent;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permissions {
    keys: Vec<KeyPattern>,
    channels: Vec<Bytes>,
    /// What was said of commands, the first being `+@all` or `-@all`.
    said: Vec<(bool, String)>,
    /// Bit by bit what follows from that.
    allowed: Vec<u64>,
    /// Everything may be done.
    unlimited: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyPattern {
    reads: bool,
    writes: bool,
    pattern: Bytes,
}

/// What a user may not do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denied {
    /// This command.
    Command(&'static str),
    /// Something with this key.
    Key(Bytes),
    /// Something with this channel, or pattern of channels.
    Channel(Bytes),
}

/// A bit for each command and each subcommand: `first[number]` is that of a command, those of its subcommands follow.
struct Bits {
    first: Vec<usize>,
    count: usize,
}

fn bits() -> &'static Bits {
    static BITS: OnceLock<Bits> = OnceLock::new();
    BITS.get_or_init(|| {
        let mut count = 0;
        let place = |command: &Command| {
            let first = count;
            count += 1 + command.subcommands.len();
            first
        };
        let first = Command::all().iter().map(place).collect();
        Bits { first, count }
    })
}

fn bit_of(command: &'static Command, arguments: &[Bytes]) -> (usize, &'static str) {
    let first = bits().first[command.number()];
    let own_name = |row: &Command| row.name.rsplit('|').next().unwrap_or_default().as_bytes();
    let named = arguments
        .get(1)
        .and_then(|name| command.subcommands.iter().position(|row| own_name(row).eq_ignore_ascii_case(name)));
    match named {
        Some(at) => (first + 1 + at, command.subcommands[at].name),
        None => (first, command.name),
    }
}

/// Every command and subcommand with its bit.
fn rows() -> impl Iterator<Item = (usize, &'static Command)> {
    Command::all().iter().flat_map(|command| {
        let first = bits().first[command.number()];
        std::iter::once(command)
            .chain(command.subcommands)
            .enumerate()
            .map(move |(at, row)| (first + at, row))
    })
}

/// The categories that there are, those of Redis that no command here is in among them.
pub fn categories() -> BTreeSet<&'static str> {
    let own = rows().flat_map(|(_, row)| row.category_names());
    own.chain(absent::CATEGORIES.split_ascii_whitespace()).collect()
}

/// The commands and subcommands of a category.
pub fn commands_of(category: &str) -> Vec<&'static str> {
    let is_in = |row: &&Command| row.category_names().contains(&category);
    rows().map(|(_, row)| row).filter(is_in).map(|row| row.name).collect()
}

/// The bits that a rule is about, none if it is about what only Redis has; `None`: there is no such command or category.
fn bits_of(target: &str) -> Option<Vec<usize>> {
    if let Some(category) = target.strip_prefix('@') {
        let found: Vec<usize> = rows()
            .filter(|(_, row)| category == "all" || row.category_names().contains(&category))
            .map(|(bit, _)| bit)
            .collect();
        return (!found.is_empty() || absent::has_category(category)).then_some(found);
    }
    match target.split_once('|') {
        Some((container, _)) if absent::has_command(container) || absent::has_command(target) => {
            Some(Vec::new())
        }
        Some(_) => rows().find(|(_, row)| row.name == target).map(|(bit, _)| vec![bit]),
        None if absent::has_command(target) => Some(Vec::new()),
        None => {
            let command = Command::lookup(target.as_bytes())?;
            let first = bits().first[command.number()];
            Some((first..=first + command.subcommands.len()).collect())
        }
    }
}

/// The channels that a command is about, and whether they are patterns; `None`: it is about none. Anybody may listen no more.
pub(super) fn channels_of<'a>(command: &Command, arguments: &'a [Bytes]) -> Option<(&'a [Bytes], bool)> {
    match command.name {
        "publish" | "spublish" => arguments.get(1..2).map(|channel| (channel, false)),
        "subscribe" | "ssubscribe" => Some((&arguments[1..], false)),
        "psubscribe" => Some((&arguments[1..], true)),
        "unsubscribe" | "punsubscribe" | "sunsubscribe" => Some((&[], false)),
        _ => None,
    }
}

/// Is it a script, which may run any command there is for keys?
fn runs_others(command: &Command) -> bool {
    matches!(command.name, "eval" | "eval_ro" | "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro")
}

/// The commands that a script can run. Who leads its keys does not know who has sent it, so only those may who may run all of them. But for `SORT` and `RESTORE`, which most users are
/// kept from with `-@dangerous`: what they do the others can, too. (What its user may do with keys goes with it.)
fn in_scripts() -> impl Iterator<Item = usize> {
    let can_run = |row: &&Command| row.kind != Kind::Server && row.has_keys() && !row.has_flag("noscript");
    let is_needed = |row: &Command| !row.categories.contains("dangerous");
    rows().filter(move |(_, row)| can_run(row) && is_needed(row)).map(|(bit, _)| bit)
}

impl Permissions {
    /// None.
    pub fn none() -> Permissions {
        let (keys, channels, said) = (Vec::new(), Vec::new(), Vec::new());
        let allowed = vec![0; bits().count.div_ceil(64)];
        let mut none = Permissions { keys, channels, said, allowed, unlimited: false };
        none.say(false, "@all".into());
        none
    }

    /// Those of a selector, by the rules within its brackets. `lenient`: what another version has said of commands that this one has not says nothing.
    ///
    /// # Errors
    /// One of them is none, or none of a selector.
    pub fn of_selector(rules: &[u8], lenient: bool) -> Result<Permissions, String> {
        let mut permissions = Permissions::none();
        for word in rules.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()) {
            let is_of_command = matches!(word.first(), Some(b'+' | b'-'));
            match permissions.set(word) {
                Ok(true) => {}
                Ok(false) => return Err("Syntax error".into()),
                Err(_) if lenient && is_of_command => {}
                Err(reason) => return Err(reason),
            }
        }
        Ok(permissions)
    }

    /// The rules that make it of none.
    pub fn words(&self) -> Vec<Vec<u8>> {
        let mut words: Vec<Vec<u8>> = self.keys.iter().map(KeyPattern::text).collect();
        if self.channels.is_empty() {
            words.push(b"resetchannels".to_vec());
        }
        words.extend(self.channels.iter().map(|pattern| [b"&", &pattern[..]].concat()));
        words.push(self.commands_text().into_bytes());
        words
    }

    /// The rules about commands.
    pub fn commands_text(&self) -> String {
        let words: Vec<String> = self
            .said
            .iter()
            .map(|(allow, target)| format!("{}{target}", if *allow { '+' } else { '-' }))
            .collect();
        words.join(" ")
    }

    /// The rules about keys.
    pub fn keys_text(&self) -> Bytes {
        let words: Vec<Vec<u8>> = self.keys.iter().map(KeyPattern::text).collect();
        Bytes::from(words.join(&b' '))
    }

    /// The rules about channels.
    pub fn channels_text(&self) -> Bytes {
        let words: Vec<Vec<u8>> = self.channels.iter().map(|pattern| [b"&", &pattern[..]].concat()).collect();
        Bytes::from(words.join(&b' '))
    }

    /// May everything be done?
    pub fn is_unlimited(&self) -> bool {
        self.unlimited
    }

    /// May this command be run?
    ///
    /// # Errors
    /// What may not be done. A command whose keys cannot be told is refused elsewhere.
    pub fn permits(&self, command: &'static Command, arguments: &[Bytes]) -> Result<(), Denied> {
        let (bit, name) = bit_of(command, arguments);
        if !self.has(bit) {
            return Err(Denied::Command(name));
        }
        if runs_others(command) && !in_scripts().all(|bit| self.has(bit)) {
            return Err(Denied::Command(name));
        }
        if let Some((channels, are_patterns)) = channels_of(command, arguments) {
            let denied = channels.iter().find(|channel| !self.permits_channel(channel, are_patterns));
            return denied.map_or(Ok(()), |channel| Err(Denied::Channel(channel.clone())));
        }
        if let Some(place) = self.denied_key(command, arguments) {
            return Err(Denied::Key(arguments[place].clone()));
        }
        // Of keys whose names it makes up by patterns.
        let beginnings = consort_data::beginnings(name, arguments);
        if let Some(unread) = beginnings.into_iter().find(|beginning| !self.reads_all_of(beginning)) {
            return Err(Denied::Key(unread));
        }
        // It names no key and tells values.
        match consort_data::conflicts_prefix(name, arguments) {
            Some(prefix) if !self.reads_all_of(&prefix) => Err(Denied::Key(prefix)),
            _ => Ok(()),
        }
    }

    /// Where the first key stands that a command may not have.
    fn denied_key(&self, command: &Command, arguments: &[Bytes]) -> Option<usize> {
        if is_run_by(command) && Sent::of(&arguments[1]).is_keyless {
            // What stands there only says where the script runs, which knows what its user may do with keys.
            return None;
        }
        let keys = consort_data::route::keys_of(command, arguments).unwrap_or_default();
        let is_denied = |nth: usize, place: usize| {
            let wanted = access(command, arguments, nth);
            !self.permits_key(
                consort_data::route::key_at(command, arguments, place),
                wanted.reads,
                wanted.writes,
            )
        };
        keys.into_iter().enumerate().find(|(nth, place)| is_denied(*nth, *place)).map(|(_, place)| place)
    }

    /// Is it these that allow a script?
    pub fn permits_script(&self, command: &Command, arguments: &[Bytes]) -> bool {
        in_scripts().all(|bit| self.has(bit)) && self.denied_key(command, arguments).is_none()
    }

    /// What may be done with keys that a script makes up; `None`: anything.
    pub fn rules_for_keys(&self) -> Option<Vec<KeyRule>> {
        let rule = |allowed: &KeyPattern| {
            let KeyPattern { reads, writes, pattern } = allowed.clone();
            KeyRule { reads, writes, pattern }
        };
        (!self.keys.iter().any(KeyPattern::is_all)).then(|| self.keys.iter().map(rule).collect())
    }

    /// The patterns of the keys that may be read.
    pub fn readable(&self) -> impl Iterator<Item = Bytes> {
        self.keys.iter().filter(|allowed| allowed.reads).map(|allowed| allowed.pattern.clone())
    }

    /// May all keys be read that begin so?
    fn reads_all_of(&self, prefix: &[u8]) -> bool {
        self.keys.iter().filter(|allowed| allowed.reads).any(|allowed| {
            let begin = allowed.pattern.strip_suffix(b"*");
            begin.is_some_and(|begin| {
                prefix.starts_with(begin) && !begin.iter().any(|byte| b"*?[\\".contains(byte))
            })
        })
    }

    /// May anything be said in any channel?
    pub fn permits_all_channels(&self) -> bool {
        let publish =
            [&b"publish"[..], b"spublish"].map(|name| Command::lookup(name).expect("it is a command"));
        self.permits_channel(b"*", true) && publish.iter().all(|command| self.has(bit_of(command, &[]).0))
    }

    /// Who listens to a pattern hears whatever fits it: the rule has to be about the same one, as in Redis.
    fn permits_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.channels.iter().any(|allowed| match is_pattern {
            true => &allowed[..] == b"*" || &allowed[..] == channel,
            false => matches(allowed, channel),
        })
    }

    /// One pattern has to allow all that is done to the key, as in Redis.
    fn permits_key(&self, key: &[u8], reads: bool, writes: bool) -> bool {
        self.keys.iter().any(|allowed| {
            (allowed.reads || !reads) && (allowed.writes || !writes) && matches(&allowed.pattern, key)
        })
    }

    fn has(&self, bit: usize) -> bool {
        self.allowed[bit / 64] & (1 << (bit % 64)) != 0
    }

    /// Applies one rule. `false`: it is about something else.
    ///
    /// # Errors
    /// Why it is none, in Redis' words where it has any.
    pub fn set(&mut self, rule: &[u8]) -> Result<bool, String> {
        match &rule.to_ascii_lowercase()[..] {
            b"allkeys" => self.keys = vec![KeyPattern::all()],
            b"resetkeys" => self.keys.clear(),
            b"allchannels" => self.channels = vec![Bytes::from_static(b"*")],
            b"resetchannels" => self.channels.clear(),
            b"allcommands" => self.say(true, "@all".into()),
            b"nocommands" => self.say(false, "@all".into()),
            _ => match rule.split_first() {
                Some((b'~' | b'%', _)) => self.add_keys(KeyPattern::parse(rule)?)?,
                Some((b'&', pattern)) => self.add_channel(pattern)?,
                Some((sign @ (b'+' | b'-'), target)) => {
                    const UNKNOWN: &str = "Unknown command or category name in ACL";
                    let target = std::str::from_utf8(target).map_err(|_| UNKNOWN)?.to_ascii_lowercase();
                    // No name ends in a bracket, which in a record ends a selector.
                    if target.ends_with(')') || bits_of(&target).is_none() {
                        return Err(UNKNOWN.into());
                    }
                    self.say(*sign == b'+', target);
                }
                _ => return Ok(false),
            },
        }
        self.unlimited =
            self.keys.iter().any(KeyPattern::is_all) && (0..bits().count).all(|bit| self.has(bit));
        Ok(true)
    }

    fn add_channel(&mut self, pattern: &[u8]) -> Result<(), String> {
        if self.channels.iter().any(|known| &known[..] == b"*") && pattern != b"*" {
            return Err(
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not \
                 have any effect. Try 'resetchannels' to start with an empty list of channels"
                    .into(),
            );
        }
        match pattern {
            b"*" => self.channels = vec![Bytes::from_static(b"*")],
            _ if self.channels.iter().any(|known| known == pattern) => {}
            _ => self.channels.push(Bytes::copy_from_slice(pattern)),
        }
        Ok(())
    }

    fn add_keys(&mut self, pattern: KeyPattern) -> Result<(), String> {
        if pattern.is_all() {
            self.keys = vec![pattern];
            return Ok(());
        }
        if self.keys.iter().any(KeyPattern::is_all) {
            return Err("Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have \
                        any effect. Try 'resetkeys' to start with an empty list of patterns"
                .into());
        }
        match self.keys.iter_mut().find(|known| known.pattern == pattern.pattern) {
            Some(known) => {
                known.reads |= pattern.reads;
                known.writes |= pattern.writes;
                if known.is_all() {
                    // As if it had been said at once: nothing stands beside it.
                    self.keys = vec![KeyPattern::all()];
                }
            }
            None => self.keys.push(pattern),
        }
        Ok(())
    }

    /// A rule about commands. Those before it that are about nothing but what this one is about say nothing any more.
    fn say(&mut self, allow: bool, target: String) {
        let is_covered = |other: &str| {
            target == "@all"
                || other == target
                || other.strip_prefix(&target).is_some_and(|rest| rest.starts_with('|'))
        };
        self.said.retain(|(_, other)| other == "@all" && target != "@all" || !is_covered(other));
        for bit in bits_of(&target).unwrap_or_default() {
            let place = &mut self.allowed[bit / 64];
            *place = if allow { *place | 1 << (bit % 64) } else { *place & !(1 << (bit % 64)) };
        }
        self.said.push((allow, target));
    }
}

impl KeyPattern {
    fn all() -> KeyPattern {
        KeyPattern { reads: true, writes: true, pattern: Bytes::from_static(b"*") }
    }

    fn is_all(&self) -> bool {
        self.reads && self.writes && &self.pattern[..] == b"*"
    }

    /// `~pattern`, `%R~pattern`, `%W~pattern`, `%RW~pattern`.
    fn parse(rule: &[u8]) -> Result<KeyPattern, String> {
        let tilde = rule.iter().position(|byte| *byte == b'~').ok_or("Syntax error")?;
        let pattern = Bytes::copy_from_slice(&rule[tilde + 1..]);
        let (mut reads, mut writes) = (tilde == 0, tilde == 0);
        for letter in rule[..tilde].iter().skip(1) {
            match letter.to_ascii_lowercase() {
                b'r' => reads = true,
                b'w' => writes = true,
                _ => return Err("Syntax error".into()),
            }
        }
        if !reads && !writes {
            return Err("Syntax error".into());
        }
        Ok(KeyPattern { reads, writes, pattern })
    }

    fn text(&self) -> Vec<u8> {
        let sign: &[u8] = match (self.reads, self.writes) {
            (true, true) => b"~",
            (true, false) => b"%R~",
            _ => b"%W~",
        };
        [sign, &self.pattern[..]].concat()
    }
}
