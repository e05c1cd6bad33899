//! The error replies that tools must tell apart although they share an [`ErrorCode`].
//!
//! Released nodes send nothing but the text. The server builds it from the constants here, and
//! [`KnownError::decode`] is the only code that reads it. A new distinction needs a code or a reply field.

use std::fmt::Display;

use crate::ErrorCode;

pub const TLS_REQUIRED: &str = "ERR this port requires TLS";
pub const LOGIN_REQUIRED: &str = "NOAUTH Authentication required.";
/// Ends the error for a missing keyspace whose prefix looks like a pattern.
pub const NO_LITERAL_PREFIX: &str = "; no keyspace has this literal prefix";
/// Starts the catalogue's message for a prefix that is taken.
pub const KEYSPACE_EXISTS: &str = "a keyspace with this prefix already exists";
/// Starts the catalogue's message for a missing keyspace.
pub const NOT_IN_CATALOGUE: &str = "there is no keyspace";

/// What follows differs between the versions of Redis.
const HELLO_BEFORE_LOGIN: &str = "NOAUTH HELLO";
const NO_KEYSPACE: &str = "no keyspace with prefix";
const ADOPT_ROLLED_BACK: &str = ": ADOPT was rolled back: ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KnownError {
    TlsRequired,
    /// The node has a password, and the connection has not logged in.
    LoginRequired,
    /// The same in reply to a `HELLO` without credentials.
    HelloBeforeLogin,
    KeyspaceExists,
    NoKeyspace,
    /// The keyspace does not exist because the move that would have created it failed.
    AdoptRolledBack,
}

impl KnownError {
    pub fn decode(text: &str) -> Option<KnownError> {
        Some(match ErrorCode::split(text)? {
            _ if text == TLS_REQUIRED => KnownError::TlsRequired,
            _ if text == LOGIN_REQUIRED => KnownError::LoginRequired,
            _ if text.starts_with(HELLO_BEFORE_LOGIN) => KnownError::HelloBeforeLogin,
            (ErrorCode::Generic, message) if message.starts_with(KEYSPACE_EXISTS) => {
                KnownError::KeyspaceExists
            }
            (ErrorCode::Generic, message) if message.starts_with(NO_KEYSPACE) => {
                match message.contains(ADOPT_ROLLED_BACK) {
                    true => KnownError::AdoptRolledBack,
                    false => KnownError::NoKeyspace,
                }
            }
            (ErrorCode::Generic, message)
                if message.starts_with(NOT_IN_CATALOGUE) || message.ends_with(NO_LITERAL_PREFIX) =>
            {
                KnownError::NoKeyspace
            }
            _ => return None,
        })
    }
}

pub fn hello_before_login() -> String {
    format!(
        "{HELLO_BEFORE_LOGIN} must be called with the client already authenticated, otherwise the HELLO \
         <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP \
         protocol version at the same time"
    )
}

pub fn no_keyspace(prefix: impl Display) -> String {
    format!("ERR {NO_KEYSPACE} '{prefix}'")
}

pub fn adopt_rolled_back(prefix: impl Display, reason: &str) -> String {
    format!("{}{ADOPT_ROLLED_BACK}{reason}", no_keyspace(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_errors_are_decoded() {
        for (text, error) in [
            (TLS_REQUIRED.to_owned(), KnownError::TlsRequired),
            (LOGIN_REQUIRED.to_owned(), KnownError::LoginRequired),
            (hello_before_login(), KnownError::HelloBeforeLogin),
            (format!("ERR {KEYSPACE_EXISTS}"), KnownError::KeyspaceExists),
            (format!("ERR {KEYSPACE_EXISTS}: a reason"), KnownError::KeyspaceExists),
            (no_keyspace("a:"), KnownError::NoKeyspace),
            (adopt_rolled_back("a:", "no keyspace is moving"), KnownError::AdoptRolledBack),
        ] {
            assert_eq!(KnownError::decode(&text), Some(error), "{text}");
        }
    }

    #[test]
    fn released_texts_are_decoded() {
        let hello = "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO \
                     <proto> AUTH <user> <pass> option can be used to authenticate the client and select the \
                     RESP protocol version at the same time";
        let rolled_back = "ERR no keyspace with prefix 'a:': ADOPT was rolled back: it is full";
        let pattern =
            "ERR a prefix is not a pattern: instead of 'a*', use 'a'; no keyspace has this literal prefix";
        assert_eq!([hello_before_login(), adopt_rolled_back("a:", "it is full")], [hello, rolled_back]);
        for (text, error) in [
            ("ERR this port requires TLS", Some(KnownError::TlsRequired)),
            ("NOAUTH Authentication required.", Some(KnownError::LoginRequired)),
            (hello, Some(KnownError::HelloBeforeLogin)),
            ("ERR a keyspace with this prefix already exists", Some(KnownError::KeyspaceExists)),
            ("ERR no keyspace with prefix 'a:'", Some(KnownError::NoKeyspace)),
            ("ERR there is no keyspace with the prefix 'a:'", Some(KnownError::NoKeyspace)),
            ("ERR there is no keyspace of the prefix 'a:'", Some(KnownError::NoKeyspace)),
            (pattern, Some(KnownError::NoKeyspace)),
            (rolled_back, Some(KnownError::AdoptRolledBack)),
            ("ERR no keyspace is moving", None),
            ("NOAUTH other members require a password and this node has none", None),
        ] {
            assert_eq!(KnownError::decode(text), error, "{text}");
        }
    }
}
