//! Safe display of user-chosen bytes (keys, prefixes, names) in logs, terminals and messages.
//!
//! Control characters, line separators, bidirectional overrides and invalid UTF-8 become `\n`, `\x1b`,
//! `\u202e` or `\xff`, so that they can neither forge a line nor control a terminal.

use std::fmt::{self, Write};

use crate::Value;

/// Displays arbitrary bytes. Backslashes are doubled, so different inputs never look the same.
#[derive(Clone, Copy, Debug)]
pub struct Escaped<'a>(pub &'a [u8]);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            for character in chunk.valid().chars() {
                match character {
                    '\\' => f.write_str("\\\\")?,
                    _ => write_printable(f, character)?,
                }
            }
            chunk.invalid().iter().try_for_each(|byte| write!(f, "\\x{byte:02x}"))?;
        }
        Ok(())
    }
}

/// Displays a message as one line. Backslashes are kept, so [`Escaped`] names pass through unchanged.
#[derive(Clone, Copy, Debug)]
pub struct Printable<'a>(pub &'a str);

impl fmt::Display for Printable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|character| write_printable(f, character))
    }
}

impl Value {
    /// As in Redis, CR and LF become spaces.
    pub fn escape_error(&mut self) {
        if let Value::Error(text) = self
            && text.contains(needs_escape)
        {
            *text = Printable(&text.replace(['\r', '\n'], " ")).to_string().into();
        }
    }
}

fn needs_escape(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn write_printable(out: &mut impl Write, character: char) -> fmt::Result {
    match character {
        _ if !needs_escape(character) => out.write_char(character),
        '\n' => out.write_str("\\n"),
        '\r' => out.write_str("\\r"),
        '\t' => out.write_str("\\t"),
        '\0'..='\x1f' => write!(out, "\\x{:02x}", u32::from(character)),
        // JSON allows these unescaped, and this spelling keeps it valid.
        _ => write!(out, "\\u{:04x}", u32::from(character)),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_unsafe_characters_are_escaped() {
        assert_eq!(Escaped("größe:'{1}' ".as_bytes()).to_string(), "größe:'{1}' ");
        assert_eq!(Escaped(b"a\r\n\x1b[2J\xff\\").to_string(), r"a\r\n\x1b[2J\xff\\");
        assert_eq!(Printable("\u{9b}\u{202e}\x7f\\n").to_string(), r"\u009b\u202e\u007f\n");
        let mut error = Value::error("ERR a\nb\x1b");
        error.escape_error();
        assert_eq!(error, Value::error(r"ERR a b\x1b"));
    }

    #[test]
    fn different_names_look_different() {
        let pairs = (0..=u16::MAX).map(|pair| pair.to_le_bytes().to_vec());
        let singles = (0..=u8::MAX).map(|byte| vec![byte]);
        let names: Vec<Vec<u8>> = pairs.chain(singles).chain([br"\xff".to_vec()]).collect();
        let shown: BTreeSet<String> = names.iter().map(|name| Escaped(name).to_string()).collect();
        assert_eq!(shown.len(), names.len());
        assert!(shown.iter().all(|text| Printable(text).to_string() == *text));
    }
}
