//! Error replies for multi-part commands that took effect only in part.
//!
//! Every error but `UNKNOWN` promises that nothing changed. A partly applied command must therefore reply
//! `UNKNOWN`, and must not repeat that promise when it quotes the error of the failed part.

use consort_cluster::model::refusal::Uncertainty;
use consort_data::route::Gather;
use consort_resp::{ErrorCode, Value};

use crate::replies::Outcome;

/// Strips the claim that nothing happened from a part's error, so that it can be quoted.
pub fn cause(error: &str) -> String {
    let error = match ErrorCode::split(error) {
        Some((ErrorCode::Unknown, message)) => message,
        _ => error,
    };
    let error = error.strip_suffix(": it did not happen and never will").unwrap_or(error);
    let claims = ["nothing was done in it", "nothing was done", "nothing was written"];
    let without =
        |text: String, claim| text.replace(&format!(", {claim}"), "").replace(&format!("; {claim}"), "");
    claims.into_iter().fold(error.to_owned(), without)
}

/// The outcome of a command that has done `effect` and then failed with `error`.
pub fn failed_after(effect: &str, error: &str) -> Uncertainty {
    format!("{effect}: {}", cause(error)).into()
}

pub fn join(gather: &Gather, replies: Vec<(Value, Outcome)>, is_write: bool) -> Value {
    let error_of = |(value, _): &(Value, Outcome)| match value {
        Value::Error(text) => Some(text.clone()),
        _ => None,
    };
    let Some(error) = replies.iter().find_map(error_of) else {
        return gather.join(replies.into_iter().map(|(value, _)| value).collect());
    };
    let applied = replies.iter().filter(|(value, _)| !value.is_error()).count();
    let unknown = replies.iter().filter(|(_, outcome)| *outcome == Outcome::Unknown).count();
    if !is_write || applied + unknown == 0 {
        return Value::Error(error);
    }
    let summary = match (applied, unknown) {
        (_, 0) => "some keys were written and some not",
        (0, _) => "some keys may have been written",
        _ => "some keys were written and others may have been",
    };
    let refused = replies.len() - applied - unknown;
    let effect = format!("{summary} (partitions: {applied} applied, {refused} refused, {unknown} unknown)");
    Value::error(failed_after(&effect, &error).to_error())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partly_applied_write_is_unknown() {
        let applied = || (Value::OK, Outcome::Done);
        let refused = || (Value::error("CLUSTERDOWN no leader, nothing was done"), Outcome::Refused);
        let invalid = || (Value::error("ERR too large, nothing was written: do less"), Outcome::Done);
        let unknown = || (Value::error("UNKNOWN timeout"), Outcome::Unknown);
        let cases = [
            (
                [applied(), refused()],
                "UNKNOWN some keys were written and some not (partitions: 1 applied, 1 refused, 0 unknown): \
                 CLUSTERDOWN no leader",
            ),
            (
                [invalid(), applied()],
                "UNKNOWN some keys were written and some not (partitions: 1 applied, 1 refused, 0 unknown): \
                 ERR too large: do less",
            ),
            (
                [refused(), unknown()],
                "UNKNOWN some keys may have been written (partitions: 0 applied, 1 refused, 1 unknown): \
                 CLUSTERDOWN no leader",
            ),
            (
                [applied(), unknown()],
                "UNKNOWN some keys were written and others may have been (partitions: 1 applied, 0 refused, \
                 1 unknown): timeout",
            ),
            ([refused(), invalid()], "CLUSTERDOWN no leader, nothing was done"),
        ];
        for (replies, expected) in cases {
            assert_eq!(join(&Gather::AllOk, replies.to_vec(), true), Value::error(expected));
        }
        assert_eq!(cause("TRYAGAIN deposed: it did not happen and never will"), "TRYAGAIN deposed");
        assert_eq!(join(&Gather::Sum, vec![applied(), refused()], false), refused().0);
    }
}
