//! What the checks of transactions and change feeds can find.

use std::fmt;

/// Each kind holds its evidence in words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// A value or reply that no request explains.
    Unexplained(String),
    /// A change is missing, partial or repeated.
    NotExactlyOnce(String),
    /// No order of the changes explains what was seen.
    Order(String),
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Unexplained(text) | Self::NotExactlyOnce(text) | Self::Order(text)) = self;
        f.write_str(text)
    }
}

impl std::error::Error for Anomaly {}

impl From<Anomaly> for String {
    fn from(error: Anomaly) -> String {
        error.to_string()
    }
}
