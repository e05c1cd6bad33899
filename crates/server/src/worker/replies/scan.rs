//! Joins the replies of consecutive partitions to one `SCAN`, so that a small database takes one call.

use bytes::Bytes;
use consort_resp::Value;

/// The keys that one call of `SCAN` has collected so far.
#[derive(Debug)]
pub struct ScanProgress {
    pub keys: Vec<Value>,
    /// The cursor at which the call continues.
    pub cursor: Bytes,
    /// The `COUNT` of the call.
    pub count: usize,
    /// The number of partitions that the call has finished.
    pub partitions: usize,
}

/// One call visits this many partitions, or `COUNT` if that is more.
const MAX_PARTITIONS: usize = 128;

impl ScanProgress {
    /// Adds a partition's reply. `next` is the first cursor of the next partition, if there is one. Returns
    /// the client's reply, or the progress if the call continues there.
    pub fn add(
        mut self,
        reply: Value,
        next: Option<Bytes>,
        may_continue: bool,
    ) -> Result<Value, ScanProgress> {
        let Value::Array(mut parts) = reply else {
            // The next call reports the error, if it persists.
            return Ok(if self.partitions == 0 { reply } else { self.into_reply() });
        };
        let [Value::Bulk(cursor), Value::Array(keys)] = &mut parts[..] else {
            return Ok(Value::Array(parts));
        };
        self.keys.append(keys);
        let next = next.filter(|next| cursor == "0" || cursor == next);
        self.partitions += 1;
        let has_room = self.keys.len() < self.count && self.partitions < self.count.max(MAX_PARTITIONS);
        let continues = may_continue && has_room && next.is_some();
        self.cursor = next.unwrap_or_else(|| cursor.clone());
        if continues { Err(self) } else { Ok(self.into_reply()) }
    }

    fn into_reply(self) -> Value {
        Value::Array(vec![Value::Bulk(self.cursor), Value::Array(self.keys)])
    }
}
