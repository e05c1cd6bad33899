//! Output to the terminal and the log, escaped as in [`consort_client::terminal`].

use std::fmt::{self, Display};
use std::io::IsTerminal;

use clap::error::{ContextKind, ContextValue};
pub use consort_client::terminal::{document, line, lines};
use consort_resp::{Printable, redact};
use consort_server::Stderr;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

/// Prints a warning or a failure without blocking: a node must not stall on a standard error that nobody
/// reads.
pub fn error(text: impl Display) {
    Stderr::line(&consort_client::terminal::error_text(text));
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

/// Sends the log to standard error, one line per event.
pub fn start_log(directives: &str) -> Result<(), String> {
    let filter = EnvFilter::try_new(with_crate_names(directives))
        .map_err(|error| format!("log is \"{}\": {error}", redact::value(directives)))?;
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| Stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .fmt_fields(EscapedFields)
        .init();
    Ok(())
}

/// Accepts the released target `server` as an alias of the crate name `consort_server`.
fn with_crate_names(directives: &str) -> String {
    let expand = |directive: &str| match directive.trim().strip_prefix("server") {
        Some(rest) => format!("consort_server{rest}"),
        None => directive.to_owned(),
    };
    directives.split(',').map(expand).collect::<Vec<_>>().join(",")
}

struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        write!(writer, "{}", Printable(&text))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn the_released_log_target_still_selects_the_server() {
        assert_eq!(with_crate_names("warn,server=debug"), "warn,consort_server=debug");
        assert_eq!(with_crate_names("consort_server::peer=trace"), "consort_server::peer=trace");
    }

    #[test]
    fn event_is_always_one_line() {
        let (reader, writer) = std::io::pipe().unwrap();
        let log = tracing_subscriber::fmt().with_writer(Arc::new(writer)).with_ansi(false);
        let name = "a\nERROR forged\r\x1b[2J";
        tracing::subscriber::with_default(log.fmt_fields(EscapedFields).finish(), || {
            tracing::warn!(shown = %name, quoted = name, "about {name}");
        });
        let text = std::io::read_to_string(reader).unwrap();
        assert!(!text.trim_end().contains(char::is_control), "{text:?}");
        assert_eq!(text.matches(r"a\nERROR forged\r").count(), 3, "{text}");
    }
}
