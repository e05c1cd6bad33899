//! Defers expiry during an import, so that keys expire only when the source deletes them.
//!
//! A Redis replica does not expire keys itself; the source sends `DEL`. Until then the source may extend a
//! key's lifetime, and after a long snapshot or a slow period that update may arrive well past the original
//! expiry. A key that had already expired here would be lost. Each expiry is therefore written a thousand
//! years late ([`deferred`]) and restored when the import ends ([`restore_all`]). A deferred expiry is
//! recognisable by its value, so restoring is idempotent.

use std::time::Duration;

use bytes::Bytes;
use consort_resp::Value;

use super::Import;
use super::target::Target;
use crate::ops::prefix_scan;

/// The offset added to an expiry. Real times before the year 2969 are smaller than this, and later ones are
/// clamped.
const DEFERRAL_MS: u64 = 1000 * 365 * 24 * 3600 * 1000;
const SCAN_COUNT: &str = "1000";
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub fn deferred(at_ms: u64) -> Bytes {
    Bytes::from((at_ms.min(DEFERRAL_MS - 1) + DEFERRAL_MS).to_string())
}

/// `None` if the expiry was not written by an import.
fn real_expiry(written_ms: i64) -> Option<u64> {
    (written_ms as u64).checked_sub(DEFERRAL_MS).filter(|_| written_ms > 0)
}

/// Restores the real expiry of all keys with the prefix, retrying until done.
pub async fn restore_all(import: &Import, target: &mut Target) {
    let mut send = async |commands: &[Vec<Bytes>]| {
        let answers = target.request(commands).await?;
        match answers.iter().find(|answer| answer.is_error()) {
            Some(Value::Error(text)) => Err(text.clone().into_owned()),
            _ => Ok(answers),
        }
    };
    let mut cursor = Bytes::from_static(b"0");
    loop {
        match restore_page(&import.prefix, cursor.clone(), &mut send).await {
            Ok(next) if &next[..] == b"0" => return,
            Ok(next) => cursor = next,
            Err(reason) => {
                import.update(|progress| progress.stall_reason = Some(reason));
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Restores one `SCAN` page of keys and returns the next cursor.
async fn restore_page(
    prefix: &[u8],
    cursor: Bytes,
    send: &mut impl AsyncFnMut(&[Vec<Bytes>]) -> Result<Vec<Value>, String>,
) -> Result<Bytes, String> {
    let word = |word: &'static str| Bytes::from_static(word.as_bytes());
    let pattern = prefix_scan::pattern(prefix);
    let scan = vec![word("SCAN"), cursor, word("MATCH"), pattern, word("COUNT"), word(SCAN_COUNT)];
    let page = send(&[scan]).await?.pop();
    let Some(Value::Array(page)) = page else { return Err(format!("unexpected SCAN reply: {page:?}")) };
    let [Value::Bulk(next), Value::Array(keys)] = &page[..] else {
        return Err(format!("unexpected SCAN reply: {page:?}"));
    };
    let query = |key: &Value| match key {
        Value::Bulk(key) => Some(vec![word("PEXPIRETIME"), key.clone()]),
        _ => None,
    };
    let queries: Vec<_> = keys.iter().filter_map(query).collect();
    let mut changes = Vec::new();
    for (query, answer) in queries.iter().zip(send(&queries).await?) {
        let Value::Integer(written_ms) = answer else { continue };
        if let Some(at_ms) = real_expiry(written_ms) {
            let (key, at_ms) = (query[1].clone(), Bytes::from(at_ms.to_string()));
            // `XX LT` preserves an earlier expiry, or its removal, that a client has just set.
            changes.push(vec![word("PEXPIREAT"), key, at_ms, word("XX"), word("LT")]);
        }
    }
    send(&changes).await?;
    Ok(next.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deferred_expiry_round_trips_and_is_distinguishable() {
        let now_ms = 1_800_000_000_000;
        for at_ms in [0, 1, now_ms, DEFERRAL_MS - 1] {
            let written: i64 = std::str::from_utf8(&deferred(at_ms)).unwrap().parse().unwrap();
            assert!(written as u64 > now_ms, "the key does not expire during the import");
            assert_eq!(real_expiry(written), Some(at_ms));
            assert_eq!(real_expiry(at_ms as i64), None, "the offset is removed only once");
        }
        assert_eq!(
            real_expiry(std::str::from_utf8(&deferred(u64::MAX)).unwrap().parse().unwrap()),
            Some(DEFERRAL_MS - 1)
        );
        assert_eq!((real_expiry(-1), real_expiry(-2)), (None, None), "no expiry, no key");
    }

    #[test]
    fn only_deferred_expiries_are_restored() {
        let mut sent = Vec::new();
        let mut send = async |commands: &[Vec<Bytes>]| {
            sent.extend(commands.iter().map(|command| String::from_utf8(command.join(&b' ')).unwrap()));
            let answer = |command: &Vec<Bytes>| match &command[command.len().min(2) - 1][..] {
                b"a:imported" => Value::Integer((DEFERRAL_MS + 5) as i64),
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
        let next = runtime.block_on(restore_page(b"a:", Bytes::from_static(b"0"), &mut send));
        assert_eq!(next.unwrap(), "7");
        let expected = [
            "SCAN 0 MATCH a:* COUNT 1000",
            "PEXPIRETIME a:imported",
            "PEXPIRETIME a:written",
            "PEXPIRETIME a:lasting",
            "PEXPIREAT a:imported 5 XX LT",
        ];
        assert_eq!(sent, expected);
    }
}
