//! Terminal output for the command-line tools, which deny `println!` and its relatives in favour of this.
//!
//! Text from a cluster, a file or an argument may hold any character. Everything written here is escaped, so
//! that it can neither forge a line nor control the terminal.

use std::fmt::Display;
use std::io::Write;

use consort_resp::Printable;

pub fn line(text: impl Display) {
    // The reader may have exited, as with `| head`.
    let _ = writeln!(std::io::stdout(), "{}", Printable(&text.to_string()));
}

/// Prints several lines. Names in them must be escaped already, since line feeds are kept.
pub fn lines(text: impl Display) {
    text.to_string().lines().for_each(line);
}

/// Prints a document verbatim, for formats such as TOML that have their own escaping and must round-trip.
pub fn document(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

/// Prints a warning or an error. Continuation lines are indented, so that they cannot be mistaken for another
/// message.
pub fn error(text: impl Display) {
    let _ = writeln!(std::io::stderr(), "{}", error_text(text));
}

pub fn error_text(text: impl Display) -> String {
    let lines: Vec<String> = text.to_string().lines().map(|line| Printable(line).to_string()).collect();
    format!("consort: {}", lines.join("\n  "))
}
