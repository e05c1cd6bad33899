//! Output to the terminal, escaped as in [`consort_client::terminal`].

use std::fmt::Display;
use std::io::Write;

use clap::error::{ContextKind, ContextValue};
pub use consort_client::terminal::{document, line, lines};
use consort_resp::{Printable, redact};
use consort_server::log;
use tracing::Level;

/// Prints a warning or a failure without blocking: a node must not stall on a standard error that nobody
/// reads.
pub fn error(text: impl Display) {
    log::print(Level::ERROR, &consort_client::terminal::error_text(text));
}

pub fn warning(text: impl Display) {
    log::print(Level::WARN, &consort_client::terminal::error_text(format_args!("warning: {text}")));
}

/// Replaces the last `drawn` lines, with a single write to avoid flicker. Returns the number of new ones.
pub fn redraw(drawn: usize, lines: &[String]) -> usize {
    let (width, height) = terminal_size::terminal_size()
        .map_or((110, 40), |(width, height)| (usize::from(width.0), usize::from(height.0)));
    let mut out = if drawn > 0 { format!("\x1b[{drawn}A\r") } else { String::new() };
    let shown = lines.len().min(height.saturating_sub(1));
    let notice = format!("({} more lines do not fit)", lines.len() - shown + 1);
    // Wide characters must not wrap a line.
    out.push_str("\x1b[?7l");
    for (number, line) in (1..).zip(&lines[..shown]) {
        let line = if number == shown && shown < lines.len() { &notice } else { line };
        out.extend(Printable(line).to_string().chars().take(width.saturating_sub(1)));
        out.push_str("\x1b[K\n");
    }
    out.push_str("\x1b[?7h\x1b[J");
    document(&out);
    let _ = std::io::stdout().flush();
    shown
}

pub fn redact_arguments(mut error: clap::Error) -> clap::Error {
    let has_secret = std::env::args_os().any(|argument| redact::mentions_secret(&argument.to_string_lossy()));
    let is_stray = error.kind() == clap::error::ErrorKind::UnknownArgument;
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        let Some(ContextValue::String(text)) = error.get(kind) else { continue };
        let shown = match kind {
            // The name of a known flag is not secret.
            ContextKind::InvalidArg if !is_stray => continue,
            ContextKind::InvalidArg if text.starts_with("--") => redact::name(text).to_owned(),
            ContextKind::InvalidValue => redact::value(text),
            // It may be the rest of an unquoted password.
            _ if has_secret => redact::HIDDEN.to_owned(),
            _ => redact::value(text),
        };
        if shown != *text {
            error.insert(kind, ContextValue::String(shown));
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

pub fn shell_quote(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-+=:@%,".contains(&byte);
    if !text.is_empty() && text.bytes().all(plain) {
        text.to_string()
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}
