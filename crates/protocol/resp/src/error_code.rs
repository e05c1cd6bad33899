//! The code that starts an error reply, and what it says about a retry.
//!
//! `docs/guarantees.md` describes each code. Callers differ in what they can wait for, so each policy has its
//! own question here.

use std::fmt;

macro_rules! error_codes {
    ($($(#[$attribute:meta])* $variant:ident = $word:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ErrorCode {
            $($(#[$attribute])* $variant,)*
        }

        impl ErrorCode {
            pub const ALL: &[ErrorCode] = &[$(ErrorCode::$variant),*];

            pub const fn as_str(self) -> &'static str {
                match self {
                    $(ErrorCode::$variant => $word,)*
                }
            }

            fn from_word(word: &str) -> Option<ErrorCode> {
                match word {
                    $($word => Some(ErrorCode::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

error_codes! {
    Busy = "BUSY",
    ClusterDown = "CLUSTERDOWN",
    CrossSlot = "CROSSSLOT",
    DiskFull = "DISKFULL",
    ExecAbort = "EXECABORT",
    /// The command is invalid, or failed for a reason that has no code of its own.
    Generic = "ERR",
    Loading = "LOADING",
    MasterDown = "MASTERDOWN",
    Moved = "MOVED",
    NoAuth = "NOAUTH",
    NoPerm = "NOPERM",
    NoQuorum = "NOQUORUM",
    NoReplicas = "NOREPLICAS",
    NoRights = "NORIGHTS",
    OutOfBounds = "OUTOFBOUNDS",
    OutOfMemory = "OOM",
    ReadOnly = "READONLY",
    Stale = "STALE",
    Timeout = "TIMEOUT",
    TryAgain = "TRYAGAIN",
    Unblocked = "UNBLOCKED",
    /// The only error after which the command may have taken effect.
    Unknown = "UNKNOWN",
    WrongPass = "WRONGPASS",
    WrongType = "WRONGTYPE",
}

impl ErrorCode {
    /// Splits an error's text into its code and its message. `None` unless the text starts with one of these
    /// codes and a space; scripts and other servers may use any word.
    pub fn split(text: &str) -> Option<(ErrorCode, &str)> {
        let (word, message) = text.split_once(' ')?;
        Some((ErrorCode::from_word(word)?, message))
    }

    pub fn of(text: &str) -> Option<ErrorCode> {
        ErrorCode::split(text).map(|(code, _)| code)
    }

    /// Whether a change of leader can cause the error.
    pub fn is_failover(self) -> bool {
        matches!(self, Self::Unknown | Self::TryAgain | Self::Timeout | Self::ClusterDown)
    }

    /// Whether a change of the catalogue may succeed later. The catalogue is a `raft` partition, so the
    /// errors of the other strategies do not apply.
    pub fn is_catalogue_unavailable(self) -> bool {
        self.is_failover() || self == Self::DiskFull
    }

    /// Whether a write to any keyspace may succeed once nodes have recovered. `OOM` is excluded, because it
    /// usually lasts until keys are deleted.
    pub fn is_unavailable(self) -> bool {
        self.is_catalogue_unavailable()
            || matches!(self, Self::Busy | Self::Loading | Self::NoQuorum | Self::NoReplicas | Self::NoRights)
    }

    pub fn is_login_refused(self) -> bool {
        matches!(self, Self::NoAuth | Self::WrongPass)
    }

    /// Whether the command or the user's rights must change, wherever its keys are.
    pub fn is_invalid_or_denied(self) -> bool {
        self.is_login_refused() || matches!(self, Self::Generic | Self::NoPerm)
    }

    /// Whether the same command fails again on the same connection.
    pub fn is_permanent(self) -> bool {
        self.is_invalid_or_denied() || matches!(self, Self::CrossSlot | Self::ExecAbort)
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_is_the_whole_first_word() {
        for &code in ErrorCode::ALL {
            assert_eq!(ErrorCode::split(&format!("{code} a message")), Some((code, "a message")));
        }
        for text in ["", "TRYAGAIN", "BUSYKEY it exists", "tryagain later", " ERR late", "failed: OOM here"] {
            assert_eq!(ErrorCode::of(text), None, "{text}");
        }
    }

    #[test]
    fn each_question_selects_its_codes() {
        let codes = |question: fn(ErrorCode) -> bool| {
            let selected = ErrorCode::ALL.iter().filter(|code| question(**code));
            Vec::from_iter(selected.map(|code| code.as_str())).join(" ")
        };
        assert_eq!(codes(ErrorCode::is_failover), "CLUSTERDOWN TIMEOUT TRYAGAIN UNKNOWN");
        assert_eq!(
            codes(ErrorCode::is_catalogue_unavailable),
            "CLUSTERDOWN DISKFULL TIMEOUT TRYAGAIN UNKNOWN"
        );
        assert_eq!(
            codes(ErrorCode::is_unavailable),
            "BUSY CLUSTERDOWN DISKFULL LOADING NOQUORUM NOREPLICAS NORIGHTS TIMEOUT TRYAGAIN UNKNOWN"
        );
        assert_eq!(codes(ErrorCode::is_login_refused), "NOAUTH WRONGPASS");
        assert_eq!(codes(ErrorCode::is_invalid_or_denied), "ERR NOAUTH NOPERM WRONGPASS");
        assert_eq!(codes(ErrorCode::is_permanent), "CROSSSLOT EXECABORT ERR NOAUTH NOPERM WRONGPASS");
    }
}
