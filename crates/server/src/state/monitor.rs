//! `MONITOR`: what clients of this node ask for, a line for each command.
//!
//! What orders of an operator say is not shown, since passwords are among it; nor is what a client logs in with.

use bytes::Bytes;
use consort_data::Command;
use consort_data::registry::Kind;

/// A line has so many bytes at the most, about: what is left of a command is not shown.
const LONGEST: usize = 16 << 10;

/// The line of a command; `None`: it is not to be shown.
pub fn line(now_ms: u64, from: &str, command: &Command, arguments: &[Bytes]) -> Option<String> {
    // What stands behind a token is refused if it is such an order, but may have a password in it all the same.
    let inner = arguments.get(2).filter(|_| command.name == "idempotent");
    if inner.is_some_and(|name| Command::lookup(name).is_none_or(|inner| inner.kind == Kind::Server)) {
        return None;
    }
    if command.has_flag("admin") || command.resolve(arguments).has_flag("admin") {
        return None;
    }
    let mut line = format!("{}.{:03}000 [0 {from}]", now_ms / 1000, now_ms % 1000);
    let hidden = hidden(command, arguments);
    for (place, argument) in arguments.iter().enumerate() {
        if line.len() > LONGEST {
            line.push_str(" ...");
            break;
        }
        line.push_str(" \"");
        match hidden.contains(&place) {
            true => line.push_str("(redacted)"),
            false => quote(&argument[..argument.len().min(LONGEST)], &mut line),
        }
        line.push('"');
    }
    Some(line)
}

/// The places of a user's name and password.
fn hidden(command: &Command, arguments: &[Bytes]) -> std::ops::Range<usize> {
    match command.name {
        "auth" => 1..arguments.len(),
        "hello" => {
            let auth = arguments.iter().position(|argument| argument.eq_ignore_ascii_case(b"auth"));
            auth.map_or(0..0, |auth| auth + 1..arguments.len())
        }
        _ => 0..0,
    }
}

/// Bytes between quotes, all of them on one line.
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
        line(1_700_000_000_123, "127.0.0.1:5000", Command::lookup(words[0]).expect("a command"), &arguments)
    }

    #[test]
    fn a_command_is_one_line_whatever_is_in_it() {
        assert_eq!(
            shown(&[b"SET", b"a \"b\"\r\n", b"\x00\xff\\"]).as_deref(),
            Some(r#"1700000000.123000 [0 127.0.0.1:5000] "SET" "a \"b\"\r\n" "\x00\xff\\""#)
        );
        let long = shown(&[b"mset", &vec![0; 1 << 20], b"x", b"y"]).expect("it is shown");
        assert!(long.len() < 5 * LONGEST && long.ends_with("\" ..."), "{}", long.len());
    }

    #[test]
    fn no_password_is_shown() {
        for words in [
            &[&b"AUTH"[..], b"secret"][..],
            &[b"auth", b"me", b"secret"],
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
