//! The error of decoders.

/// What is wrong with stored or received bytes: a bug or corruption, never a client error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);
