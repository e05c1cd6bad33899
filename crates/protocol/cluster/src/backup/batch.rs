//! The unit in which a stream is delivered, and its form as the reply to `BACKUP NEXT`.

use bytes::Bytes;
use consort_resp::Value;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// Encoded [`Record`](super::Record)s. There may be none.
    pub records: Vec<Bytes>,
    /// Set if the last record is a cut. No other record of a batch is one.
    pub cut: Option<CutSummary>,
    pub progress: Progress,
    /// In a resumable stream: the encoded [`Checkpoint`](super::Checkpoint) after the records.
    pub checkpoint: Option<Bytes>,
    /// The names of the groups whose copy starts again.
    pub copied_again: Vec<String>,
}

/// The fields of a [`Cut`](super::Cut) that concern users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CutSummary {
    pub began_ms: u64,
    pub time_ms: u64,
    pub missing: Vec<String>,
}

/// The size of the cluster's data, as far as it is known, and how much of it has been copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub keys: u64,
    pub total_bytes: u64,
    pub copied_bytes: u64,
}

impl Batch {
    pub fn into_value(self) -> Value {
        let number = |number: u64| Value::Integer(number.try_into().unwrap_or(i64::MAX));
        let (began, time, missing) = match self.cut {
            Some(cut) => (number(cut.began_ms), number(cut.time_ms), cut.missing),
            None => (Value::Null, Value::Null, Vec::new()),
        };
        let names = |names: Vec<String>| {
            Value::Array(names.into_iter().map(|name| Value::Bulk(name.into())).collect())
        };
        let fields = [
            ("records", Value::Array(self.records.into_iter().map(Value::Bulk).collect())),
            ("cut_began_ms", began),
            ("cut_time_ms", time),
            ("missing_nodes", names(missing)),
            ("keys", number(self.progress.keys)),
            ("total_bytes", number(self.progress.total_bytes)),
            ("copied_bytes", number(self.progress.copied_bytes)),
            ("checkpoint", self.checkpoint.map_or(Value::Null, Value::Bulk)),
            ("copied_again", names(self.copied_again)),
        ];
        Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
    }

    /// Reads a reply in RESP2 or RESP3; `None` if it is not a batch. Unknown fields are ignored.
    pub fn from_value(reply: Value) -> Option<Batch> {
        let fields = match reply {
            Value::Map(fields) => fields,
            Value::Array(flat) => {
                let mut flat = flat.into_iter();
                std::iter::from_fn(|| Some((flat.next()?, flat.next()?))).collect()
            }
            _ => return None,
        };
        let field = |name: &'static str| {
            fields.iter().find(|(found, _)| *found == Value::bulk(name)).map(|(_, value)| value)
        };
        let number = |name| match field(name)? {
            Value::Integer(number) => u64::try_from(*number).ok(),
            _ => None,
        };
        let strings = |name| -> Option<Vec<Bytes>> {
            let Value::Array(values) = field(name)? else { return None };
            values
                .iter()
                .map(|value| if let Value::Bulk(bytes) = value { Some(bytes.clone()) } else { None })
                .collect()
        };
        let names = |name| -> Option<Vec<String>> {
            Some(strings(name)?.iter().map(|name| String::from_utf8_lossy(name).into()).collect())
        };
        let missing = names("missing_nodes")?;
        let times = number("cut_began_ms").zip(number("cut_time_ms"));
        Some(Batch {
            records: strings("records")?,
            checkpoint: if let Some(Value::Bulk(bytes)) = field("checkpoint") {
                Some(bytes.clone())
            } else {
                None
            },
            copied_again: names("copied_again").unwrap_or_default(),
            cut: times.map(|(began_ms, time_ms)| CutSummary { began_ms, time_ms, missing }),
            progress: Progress {
                keys: number("keys")?,
                total_bytes: number("total_bytes")?,
                copied_bytes: number("copied_bytes")?,
            },
        })
    }
}
