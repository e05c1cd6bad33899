//! When keys end while an import runs: only once the source says so.
//!
//! A replica lets no key expire. The source tells it which ones do (by `DEL`); until then it may prolong them, and that may come here
//! long after the time at which they were to end before: after a long snapshot, or when the cluster was slow for a while. A key that had ended here by
//! itself would be lost. So each expiry is written a thousand years later than it is ([`later`]), and when the import ends all keys get their own
//! ([`settle`]). An expiry shows by itself whether it was written so: it does no harm if that is begun anew, or a key is met twice.

use std::time::Duration;

use bytes::Bytes;
use consort_resp::Value;

use super::Import;
use super::target::Target;
use crate::ops::prefix_scan;

/// What is added. No expiry from before the year 2969 is as late as this by itself, and later ones are cut to that.
const LATER_MS: u64 = 1000 * 365 * 24 * 3600 * 1000;
/// Keys that a step looks at.
const KEYS: &str = "1000";
/// How long after a step that was refused it is tried again.
const PAUSE: Duration = Duration::from_millis(500);

/// What is written for a key that ends at this time.
pub fn later(at_ms: u64) -> Bytes {
    Bytes::from((at_ms.min(LATER_MS - 1) + LATER_MS).to_string())
}

/// When a key ends for which this was written; `None`: it was not written by an import.
fn own(written_ms: i64) -> Option<u64> {
    (written_ms as u64).checked_sub(LATER_MS).filter(|_| written_ms > 0)
}

/// Gives all keys with the prefix their own expiry. Goes on until that is done.
pub async fn settle(import: &Import, target: &mut Target) {
    let mut ask = async |commands: &[Vec<Bytes>]| {
        let answers = target.ask(commands).await?;
        match answers.iter().find(|answer| answer.is_error()) {
            Some(Value::Error(text)) => Err(text.clone().into_owned()),
            _ => Ok(answers),
        }
    };
    let mut cursor = Bytes::from_static(b"0");
    loop {
        match step(&import.prefix, cursor.clone(), &mut ask).await {
            Ok(next) if &next[..] == b"0" => return,
            Ok(next) => cursor = next,
            Err(reason) => {
                import.update(|progress| progress.waiting = Some(reason));
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// Does so for some keys; returns where to go on.
async fn step(
    prefix: &[u8],
    cursor: Bytes,
    ask: &mut impl AsyncFnMut(&[Vec<Bytes>]) -> Result<Vec<Value>, String>,
) -> Result<Bytes, String> {
    let word = |word: &'static str| Bytes::from_static(word.as_bytes());
    let pattern = prefix_scan::pattern(prefix);
    let scan = vec![word("SCAN"), cursor, word("MATCH"), pattern, word("COUNT"), word(KEYS)];
    let page = ask(&[scan]).await?.pop();
    let Some(Value::Array(page)) = page else { return Err(format!("the keys are no page: {page:?}")) };
    let [Value::Bulk(next), Value::Array(keys)] = &page[..] else {
        return Err(format!("the keys are no page: {page:?}"));
    };
    let question = |key: &Value| match key {
        Value::Bulk(key) => Some(vec![word("PEXPIRETIME"), key.clone()]),
        _ => None,
    };
    let questions: Vec<_> = keys.iter().filter_map(question).collect();
    let mut changes = Vec::new();
    for (question, answer) in questions.iter().zip(ask(&questions).await?) {
        let Value::Integer(written_ms) = answer else { continue };
        if let Some(at_ms) = own(written_ms) {
            let (key, at_ms) = (question[1].clone(), Bytes::from(at_ms.to_string()));
            // Unless a client has given it another one just now.
            changes.push(vec![word("PEXPIREAT"), key, at_ms, word("XX"), word("LT")]);
        }
    }
    ask(&changes).await?;
    Ok(next.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expiry_is_found_again_and_no_other_is_taken_for_one() {
        let now_ms = 1_800_000_000_000;
        for at_ms in [0, 1, now_ms, LATER_MS - 1] {
            let written: i64 = std::str::from_utf8(&later(at_ms)).unwrap().parse().unwrap();
            assert!(written as u64 > now_ms, "it does not end by itself");
            assert_eq!(own(written), Some(at_ms));
            assert_eq!(own(at_ms as i64), None, "it is taken off once");
        }
        assert_eq!(own(std::str::from_utf8(&later(u64::MAX)).unwrap().parse().unwrap()), Some(LATER_MS - 1));
        assert_eq!((own(-1), own(-2)), (None, None), "no expiry, no key");
    }

    #[test]
    fn keys_get_their_own_expiry_and_others_keep_theirs() {
        let mut asked = Vec::new();
        let mut ask = async |commands: &[Vec<Bytes>]| {
            asked.extend(commands.iter().map(|command| String::from_utf8(command.join(&b' ')).unwrap()));
            let answer = |command: &Vec<Bytes>| match &command[command.len().min(2) - 1][..] {
                b"a:imported" => Value::Integer((LATER_MS + 5) as i64),
                b"a:written" => Value::Integer(4_000_000_000_000),
                b"a:lasting" => Value::Integer(-1),
                _ => {
                    let keys = ["a:imported", "a:written", "a:lasting"].map(Value::bulk);
                    Value::Array(vec![Value::bulk("7"), Value::Array(keys.to_vec())])
                }
            };
            Ok(commands.iter().map(answer).collect())
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let next = runtime.block_on(step(b"a:", Bytes::from_static(b"0"), &mut ask));
        assert_eq!(next.unwrap(), "7");
        let expected = [
            "SCAN 0 MATCH a:* COUNT 1000",
            "PEXPIRETIME a:imported",
            "PEXPIRETIME a:written",
            "PEXPIRETIME a:lasting",
            "PEXPIREAT a:imported 5 XX LT",
        ];
        assert_eq!(asked, expected);
    }
}
