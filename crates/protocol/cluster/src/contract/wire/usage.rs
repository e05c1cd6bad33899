//! Encoding of the messages about keyspaces with a memory limit. A list is its length, then its items.

use bytes::{BufMut, BytesMut};
use consort_data::table::Usage;

use super::Malformed;
use super::fields::{Reader, put_bytes, put_flag, put_number};
use crate::model::memory::MemoryUsage;
use crate::model::memory_limit::{Share, UsageReport};

/// Keeps the sums over all groups of a keyspace from overflowing.
const MAX_SHARE_BYTES: u64 = 1 << 46;

pub(super) fn put_words(out: &mut BytesMut, words: &[u64]) {
    put_number(out, words.len() as u64);
    words.iter().for_each(|word| out.put_u64_le(*word));
}

pub(super) fn words(reader: &mut Reader) -> Result<Vec<u64>, Malformed> {
    (0..reader.number()?).map(|_| reader.word()).collect()
}

pub(super) fn put_report(out: &mut BytesMut, report: &UsageReport) {
    put_number(out, report.epoch);
    put_flag(out, report.wants_reports);
    put_number(out, report.memory.used_bytes);
    put_number(out, report.memory.limit_bytes);
    put_number(out, report.shares.len() as u64);
    for Share { prefix, partition, term, slots, usage, is_paused, samples } in &report.shares {
        put_bytes(out, prefix);
        for number in [u64::from(partition.0), *term, slots.0.into(), slots.1.into()] {
            put_number(out, number);
        }
        for size in [usage.bytes, usage.keys, usage.evictable_bytes] {
            put_number(out, size.min(MAX_SHARE_BYTES));
        }
        put_flag(out, *is_paused);
        put_words(out, samples);
    }
}

pub(super) fn report(reader: &mut Reader) -> Result<UsageReport, Malformed> {
    Ok(UsageReport {
        epoch: reader.number()?,
        wants_reports: reader.flag()?,
        memory: MemoryUsage { used_bytes: reader.number()?, limit_bytes: reader.number()? },
        shares: (0..reader.number()?).map(|_| share(reader)).collect::<Result<_, _>>()?,
    })
}

fn share(reader: &mut Reader) -> Result<Share, Malformed> {
    let slot = |reader: &mut Reader| u16::try_from(reader.number()?).map_err(|_| Malformed("slot too large"));
    let size = |reader: &mut Reader| {
        Some(reader.number()?).filter(|size| *size <= MAX_SHARE_BYTES).ok_or(Malformed("size too large"))
    };
    Ok(Share {
        prefix: reader.bytes()?,
        partition: reader.partition()?,
        term: reader.number()?,
        slots: (slot(reader)?, slot(reader)?),
        usage: Usage { bytes: size(reader)?, keys: size(reader)?, evictable_bytes: size(reader)? },
        is_paused: reader.flag()?,
        samples: words(reader)?,
    })
}
