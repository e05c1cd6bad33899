//! Keeps secrets out of messages that quote user input, such as an address or a command-line argument.

use crate::Printable;

pub const HIDDEN: &str = "(not shown)";

pub fn mentions_secret(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    ["passw", "requirepass", "secret"].iter().any(|word| text.contains(word))
}

/// A rejected value, without the credentials of a URL.
pub fn value(text: &str) -> String {
    match text.rsplit_once('@') {
        _ if mentions_secret(text) => HIDDEN.into(),
        Some((_, host)) => format!("{HIDDEN}@{}", Printable(host)),
        None => Printable(text).to_string(),
    }
}

/// A rejected name, up to where a value may begin.
pub fn name(text: &str) -> &str {
    let is_name_char = |character: char| character.is_alphanumeric() || "._-".contains(character);
    text.split(|character| !is_name_char(character)).next().unwrap_or_default()
}
