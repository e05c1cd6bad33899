//! Progress output on standard error.

use std::io::{IsTerminal, Write};

pub struct Screen {
    is_terminal: bool,
}

impl Screen {
    pub fn detect() -> Screen {
        Screen { is_terminal: std::io::stderr().is_terminal() }
    }

    pub fn print(&self, text: &str) {
        let clear = if self.is_terminal { "\r\x1b[K" } else { "" };
        // Ignore errors: cleanup must continue even if the terminal is gone.
        let _ = writeln!(std::io::stderr(), "{clear}{}", consort_resp::Printable(text));
    }

    /// Prints a line that the next one overwrites. Does nothing unless the output is a terminal.
    pub fn progress(&self, text: &str) {
        if self.is_terminal {
            let width = terminal_size::terminal_size().map_or(100, |(width, _)| usize::from(width.0));
            let text: String =
                consort_resp::Printable(text).to_string().chars().take(width.saturating_sub(1)).collect();
            let _ = write!(std::io::stderr(), "\r\x1b[K{text}");
        }
    }
}
