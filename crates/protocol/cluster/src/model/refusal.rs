//! Why a request was refused, or why its outcome is unknown.
//!
//! Clients and peers receive only the text, which `Display` writes. `decode` is its inverse and the only code
//! that reads it. A text survives that round trip, so a node relays the wording of any release unchanged.

use std::borrow::Cow;
use std::fmt;

use consort_resp::{ErrorCode, Value};

const TOKEN_EVICTED: &str = "the group cannot tell whether this batch has run before";
const NEEDS_OTHER_GROUPS: &str = "the script needs keys of other groups, nothing was done";
const OVERTAKEN: &str = "a later request overtook this one between two nodes, nothing was done";
const WRITE_TAKES: &str = "the write takes ";
const LOCKS_LOST: &str = "the transaction lost its locks to another or in a failover, nothing was done";
const REPLY_EVICTED: &str = "the write with this token was done, but its reply is no longer stored";

pub const WEAKER_ACK: Refusal = Refusal::constant(
    ErrorCode::Generic,
    "CLIENT ACK is weaker than the keyspace's acknowledgement level, which cannot be weakened; nothing was \
     written",
);

/// The reason why a request did not happen. It has a variant of its own only if a caller needs more than the
/// error code to act on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The `earlier` token of a [batch](crate::model::request::Call::batch) is no longer stored.
    TokenEvicted,
    /// The write does not fit into one log entry. Holds the end of the message, which gives the sizes.
    WriteTooLarge(String),
    /// A script has computed a key that only a transaction across groups can reach.
    NeedsOtherGroups,
    /// A forwarded request arrived out of order, and has not reached its group.
    Overtaken,
    /// A leader has ended an attempt at a transaction across groups.
    LocksLost,
    /// A code, and a message for people.
    Coded(ErrorCode, Cow<'static, str>),
    /// A whole text without a known code.
    Uncoded(String),
}

impl Refusal {
    pub fn new(code: ErrorCode, message: impl Into<Cow<'static, str>>) -> Refusal {
        Refusal::Coded(code, message.into())
    }

    pub const fn constant(code: ErrorCode, message: &'static str) -> Refusal {
        Refusal::Coded(code, Cow::Borrowed(message))
    }

    pub fn try_again(message: impl Into<Cow<'static, str>>) -> Refusal {
        Refusal::new(ErrorCode::TryAgain, message)
    }

    /// A refusal with the code `ERR`.
    pub fn generic(message: impl Into<Cow<'static, str>>) -> Refusal {
        Refusal::new(ErrorCode::Generic, message)
    }

    /// Reads the text of a peer's refusal or of an error reply.
    pub fn decode(text: impl AsRef<str>) -> Refusal {
        let text = text.as_ref();
        let Some((code, message)) = ErrorCode::split(text) else { return Refusal::Uncoded(text.into()) };
        match (code, message.strip_prefix(WRITE_TAKES)) {
            (ErrorCode::Generic, Some(sizes)) => Refusal::WriteTooLarge(sizes.into()),
            (ErrorCode::Generic, None) if message == TOKEN_EVICTED => Refusal::TokenEvicted,
            (ErrorCode::TryAgain, None) if message == NEEDS_OTHER_GROUPS => Refusal::NeedsOtherGroups,
            (ErrorCode::TryAgain, None) if message == OVERTAKEN => Refusal::Overtaken,
            (ErrorCode::TryAgain, None) if message == LOCKS_LOST => Refusal::LocksLost,
            _ => Refusal::new(code, message.to_owned()),
        }
    }

    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Refusal::TokenEvicted | Refusal::WriteTooLarge(_) => Some(ErrorCode::Generic),
            Refusal::NeedsOtherGroups | Refusal::Overtaken | Refusal::LocksLost => Some(ErrorCode::TryAgain),
            Refusal::Coded(code, _) => Some(*code),
            Refusal::Uncoded(_) => None,
        }
    }

    /// The text without its code.
    pub fn message(&self) -> Cow<'_, str> {
        match self {
            Refusal::TokenEvicted => TOKEN_EVICTED.into(),
            Refusal::WriteTooLarge(sizes) => format!("{WRITE_TAKES}{sizes}").into(),
            Refusal::NeedsOtherGroups => NEEDS_OTHER_GROUPS.into(),
            Refusal::Overtaken => OVERTAKEN.into(),
            Refusal::LocksLost => LOCKS_LOST.into(),
            Refusal::Coded(_, message) => Cow::Borrowed(message),
            Refusal::Uncoded(text) => text.into(),
        }
    }

    /// Whether the request met a change of leader or placement, so that a prompt retry is likely to succeed.
    /// Callers that can wait longer ask the [code](Refusal::code).
    pub fn invites_retry(&self) -> bool {
        self.code() == Some(ErrorCode::TryAgain)
    }

    /// Whether only a transaction across groups can run the request.
    pub fn needs_transaction(&self) -> bool {
        *self == Refusal::NeedsOtherGroups || self.code() == Some(ErrorCode::CrossSlot)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code() {
            Some(code) => write!(f, "{code} {}", self.message()),
            None => f.write_str(&self.message()),
        }
    }
}

/// The reason why a request has no definite reply. Its text does not include the code `UNKNOWN`.
#[derive(Clone, Debug, PartialEq)]
pub enum Uncertainty {
    /// The write with this idempotency token was done, but its reply is no longer stored.
    ReplyEvicted,
    /// The replies to a [run](super::run), some of whose reads hold whether or not its writes take effect.
    Run(Box<Value>),
    Other(String),
}

impl Uncertainty {
    /// Reads a peer's text.
    pub fn decode(text: &str) -> Uncertainty {
        match text {
            REPLY_EVICTED => Uncertainty::ReplyEvicted,
            _ => text.into(),
        }
    }

    pub fn as_str(&self) -> &str {
        match self {
            Uncertainty::ReplyEvicted => REPLY_EVICTED,
            Uncertainty::Run(_) => "the write was not confirmed in time: it may or may not take effect",
            Uncertainty::Other(reason) => reason,
        }
    }

    /// The error for a client. One that is relayed from another server already has its code.
    pub fn to_error(&self) -> String {
        match ErrorCode::of(self.as_str()) {
            Some(ErrorCode::Unknown) => self.to_string(),
            _ => format!("{} {self}", ErrorCode::Unknown),
        }
    }
}

impl From<String> for Uncertainty {
    fn from(reason: String) -> Uncertainty {
        Uncertainty::Other(reason)
    }
}

impl From<&str> for Uncertainty {
    fn from(reason: &str) -> Uncertainty {
        Uncertainty::Other(reason.into())
    }
}

impl fmt::Display for Uncertainty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variants_round_trip() {
        let coded = ErrorCode::ALL.iter().map(|code| Refusal::new(*code, "a message"));
        let others = [
            Refusal::TokenEvicted,
            Refusal::WriteTooLarge("9 bytes".into()),
            Refusal::try_again(TOKEN_EVICTED),
            Refusal::generic(""),
            Refusal::Uncoded("FUTURE a message".into()),
            Refusal::Uncoded(String::new()),
        ];
        for refusal in coded.chain(others) {
            assert_eq!(Refusal::decode(refusal.to_string()), refusal);
        }
        for uncertainty in [Uncertainty::ReplyEvicted, "the leader changed".into()] {
            assert_eq!(Uncertainty::decode(uncertainty.as_str()), uncertainty);
        }
    }

    #[test]
    fn released_texts_are_decoded_and_relayed_unchanged() {
        let decode = |text: &str| {
            let refusal = Refusal::decode(text);
            assert_eq!(refusal.to_string(), text);
            refusal
        };
        let evicted = decode("ERR the group cannot tell whether this batch has run before");
        assert_eq!((evicted.code(), evicted), (Some(ErrorCode::Generic), Refusal::TokenEvicted));
        for text in [
            "ERR the write takes 9 bytes in the log, but the limit is 8, nothing was done",
            "ERR the write takes 9 bytes in the log, but the limit is 8; nothing was done",
            "ERR the write takes 9 bytes in the log, and 8 is the most, nothing was done",
        ] {
            assert!(matches!(decode(text), Refusal::WriteTooLarge(_)), "{text}");
        }
        assert!(decode("TRYAGAIN a partition was split meanwhile, nothing was done in it").invites_retry());
        assert!(!decode("TIMEOUT too few replicas answered in time, nothing was done").invites_retry());

        let text = "the write with this token was done, but its reply is no longer stored";
        assert_eq!(Uncertainty::decode(text), Uncertainty::ReplyEvicted);
        assert_eq!(Uncertainty::ReplyEvicted.to_error(), format!("UNKNOWN {text}"));
    }
}
