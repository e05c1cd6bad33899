//! `MONITOR`: one line for each command from this node's clients.
//!
//! Admin commands are omitted because they may contain passwords. Login credentials are redacted.

use bytes::Bytes;
use consort_data::Command;
use consort_data::registry::Kind;

/// The approximate limit on a line's length. The rest of the command is omitted.
const MAX_LINE_BYTES: usize = 16 << 10;

/// Formats a command, or returns `None` if it must not be shown.
pub fn line(
    now_ms: u64,
    (database, from): (u16, &str),
    command: &Command,
    arguments: &[Bytes],
) -> Option<String> {
    if wraps_server_command(command, arguments) {
        return None;
    }
    if command.has_flag("admin") || command.resolve(arguments).has_flag("admin") {
        return None;
    }
    let mut line = format!("{}.{:03}000 [{database} {from}]", now_ms / 1000, now_ms % 1000);
    let hidden = hidden(command, arguments);
    for (index, argument) in arguments.iter().enumerate() {
        if line.len() > MAX_LINE_BYTES {
            line.push_str(" ...");
            break;
        }
        line.push_str(" \"");
        match hidden.contains(&index) {
            true => line.push_str("(redacted)"),
            false => quote(&argument[..argument.len().min(MAX_LINE_BYTES)], &mut line),
        }
        line.push('"');
    }
    Some(line)
}

/// `IDEMPOTENT` refuses to wrap a server command, but the arguments may still contain a password.
pub fn wraps_server_command(command: &Command, arguments: &[Bytes]) -> bool {
    let inner = arguments.get(2).filter(|_| command.name == "idempotent");
    inner.is_some_and(|name| Command::lookup(name).is_none_or(|inner| inner.kind == Kind::Server))
}

/// The argument indexes of the user name and password.
pub fn hidden(command: &Command, arguments: &[Bytes]) -> std::ops::Range<usize> {
    match command.name {
        "auth" => 1..arguments.len(),
        "hello" => {
            let auth = arguments.iter().position(|argument| argument.eq_ignore_ascii_case(b"auth"));
            auth.map_or(0..0, |auth| auth + 1..arguments.len())
        }
        "migrate" => {
            let is_login =
                |word: &Bytes| word.eq_ignore_ascii_case(b"auth") || word.eq_ignore_ascii_case(b"auth2");
            let mut logins = (6..arguments.len()).filter(|index| is_login(&arguments[*index]));
            let end = |at: usize| at + if arguments[at].eq_ignore_ascii_case(b"auth") { 2 } else { 3 };
            logins.next().map_or(0..0, |first| first + 1..end(logins.next_back().unwrap_or(first)))
        }
        _ => 0..0,
    }
}

/// Appends `bytes`, escaped to fit between quotes on one line.
fn quote(bytes: &[u8], line: &mut String) {
    for byte in bytes {
        match byte {
            b'\\' | b'"' => line.extend(['\\', char::from(*byte)]),
            b'\n' => line.push_str("\\n"),
            b'\r' => line.push_str("\\r"),
            b'\t' => line.push_str("\\t"),
            7 => line.push_str("\\a"),
            8 => line.push_str("\\b"),
            b' '..=b'~' => line.push(char::from(*byte)),
            _ => line.push_str(&format!("\\x{byte:02x}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(words: &[&[u8]]) -> Option<String> {
        let arguments: Vec<Bytes> = words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
        line(
            1_700_000_000_123,
            (3, "127.0.0.1:5000"),
            Command::lookup(words[0]).expect("a command"),
            &arguments,
        )
    }

    #[test]
    fn any_command_fits_on_one_line() {
        assert_eq!(
            shown(&[b"SET", b"a \"b\"\r\n", b"\x00\xff\\"]).as_deref(),
            Some(r#"1700000000.123000 [3 127.0.0.1:5000] "SET" "a \"b\"\r\n" "\x00\xff\\""#)
        );
        let long = shown(&[b"mset", &vec![0; 1 << 20], b"x", b"y"]).expect("it is shown");
        assert!(long.len() < 5 * MAX_LINE_BYTES && long.ends_with("\" ..."), "{}", long.len());
    }

    #[test]
    fn passwords_are_never_shown() {
        for words in [
            &[&b"AUTH"[..], b"secret"][..],
            &[b"auth", b"me", b"secret"],
            &[b"MIGRATE", b"host", b"1", b"key", b"0", b"0", b"AUTH", b"secret", b"AUTH2", b"me", b"secret"],
            &[b"HELLO", b"3", b"AUTH", b"me", b"secret", b"SETNAME", b"x"],
        ] {
            let line = shown(words).expect("it is shown");
            assert!(!line.contains("secret") && line.contains("(redacted)"), "{line}");
        }
        let twice = [&b"HELLO"[..], b"3", b"SETNAME", b"auth", b"AUTH", b"default", b"secret"];
        assert!(shown(&twice).is_some_and(|line| !line.contains("secret")));
        assert_eq!(shown(&[b"CONFIG", b"SET", b"requirepass", b"secret"]), None);
        assert_eq!(shown(&[b"ACL", b"SETUSER", b"me", b">secret"]), None);
        assert_eq!(shown(&[b"KEYSPACE", b"IMPORT", b"x", b"secret"]), None);
        assert_eq!(shown(&[b"IDEMPOTENT", b"token", b"AUTH", b"secret"]), None);
    }
}
