//! The result of a check.

use std::fmt;

use crate::linearizable::Verdict;

/// Operations that together violate a guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counterexample {
    /// The anomaly's standard name, such as "stale read", "write co read" or "monotonic reads".
    pub pattern: &'static str,
    /// Indexes into [`History::operations`](crate::History::operations), in explanatory order. Empty if the
    /// check is not about operations.
    pub operations: Vec<usize>,
    pub text: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    Valid,
    Invalid(Box<Counterexample>),
    Unknown(String),
}

impl Finding {
    pub(crate) fn invalid(pattern: &'static str, operations: Vec<usize>, text: String) -> Finding {
        Finding::Invalid(Box::new(Counterexample { pattern, operations, text }))
    }

    pub fn is_valid(&self) -> bool {
        matches!(self, Finding::Valid)
    }

    pub fn is_invalid(&self) -> bool {
        matches!(self, Finding::Invalid(_))
    }

    pub fn name(&self) -> &'static str {
        match self {
            Finding::Valid => "valid",
            Finding::Invalid(_) => "invalid",
            Finding::Unknown(_) => "unknown",
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Finding::Valid => f.write_str("valid"),
            Finding::Invalid(example) => write!(f, "invalid: {}: {}", example.pattern, example.text),
            Finding::Unknown(reason) => write!(f, "unknown: {reason}"),
        }
    }
}

impl From<Verdict> for Finding {
    fn from(verdict: Verdict) -> Finding {
        match verdict {
            Verdict::Valid => Finding::Valid,
            Verdict::Unknown { .. } => Finding::Unknown(verdict.to_string()),
            Verdict::Invalid(failure) => {
                // The operation that cannot be linearized comes last.
                let mut operations = failure.window;
                operations.retain(|index| *index != failure.blocked);
                operations.push(failure.blocked);
                Finding::invalid("not linearizable", operations, failure.text)
            }
        }
    }
}
