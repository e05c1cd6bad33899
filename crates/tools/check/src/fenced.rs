//! Fencing check: a deposed primary acknowledges no write after its successor has acknowledged one.
//!
//! Asynchronous replication may lose a deposed primary's acknowledged writes if it lists them. That rule
//! alone would let an isolated primary continue indefinitely. Three acknowledged writes to one log prove a
//! violation:
//! - *First* is lost, along with the rest of its term.
//! - *Kept* was sent after *first* was acknowledged, and survives. It cannot follow *first* in the log, so a
//!   successor accepted it.
//! - *Late* was sent after *kept* was acknowledged, and is lost with the same term as *first*. The deposed
//!   primary therefore acknowledged it while a successor existed.
//!
//! The recorder takes times before sending and after the reply, so delays cannot cause a false positive.

use std::collections::BTreeMap;

use crate::finding::Finding;

#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// Identifies the write's log: a partition, or a subset of one.
    pub log: &'a str,
    pub key: &'a str,
    pub sent_at: u64,
    pub acknowledged_at: u64,
    /// The term with which the write was lost, or `None` if it survived.
    pub lost: Option<&'a str>,
}

pub fn fenced(writes: &[Write<'_>]) -> Finding {
    // For each log and term: the lost write acknowledged first, and the one sent last.
    let mut terms: BTreeMap<(&str, &str), (usize, usize)> = BTreeMap::new();
    let mut kept: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (index, write) in writes.iter().enumerate() {
        match write.lost {
            None => kept.entry(write.log).or_default().push(index),
            Some(term) => {
                let (first, last) = terms.entry((write.log, term)).or_insert((index, index));
                if write.acknowledged_at < writes[*first].acknowledged_at {
                    *first = index;
                }
                if write.sent_at > writes[*last].sent_at {
                    *last = index;
                }
            }
        }
    }
    for ((log, term), (first, late)) in terms {
        let later = kept
            .get(log)
            .into_iter()
            .flatten()
            .filter(|kept| writes[**kept].sent_at > writes[first].acknowledged_at);
        let earliest = later.min_by_key(|kept| writes[**kept].acknowledged_at);
        if let Some(&kept) = earliest.filter(|kept| writes[**kept].acknowledged_at < writes[late].sent_at) {
            let [first_key, kept_key, late_key] = [first, kept, late].map(|index| writes[index].key);
            let text = format!(
                "{first_key:?} was acknowledged and lost with term {term} of its log; {kept_key:?} was \
                 sent after that and survived, so a successor acknowledged it; {late_key:?} was sent {} us \
                 after that reply, acknowledged, and also lost with term {term}",
                writes[late].sent_at - writes[kept].acknowledged_at
            );
            return Finding::invalid("acknowledged after fencing", vec![first, kept, late], text);
        }
    }
    Finding::Valid
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(log: &'static str, from: u64, to: u64, lost: Option<&'static str>) -> Write<'static> {
        Write { log, key: log, sent_at: from, acknowledged_at: to, lost }
    }

    #[test]
    fn deposed_primary_that_keeps_acknowledging_is_detected() {
        let (first, kept, late) =
            (write("a", 1, 2, Some("7")), write("a", 3, 4, None), write("a", 5, 6, Some("7")));
        for writes in [[first, kept, late], [late, first, kept], [kept, late, first]] {
            assert!(fenced(&writes).is_invalid(), "{writes:?}");
        }
        let Finding::Invalid(example) = fenced(&[late, write("a", 0, 9, None), first, kept]) else {
            panic!("expected a violation");
        };
        assert_eq!(example.operations, [2, 3, 0]);
    }

    #[test]
    fn writes_that_may_precede_the_failover_are_valid() {
        let (first, late) = (write("a", 1, 2, Some("7")), write("a", 5, 6, Some("7")));
        // The surviving write may precede the lost ones in the log.
        assert!(fenced(&[first, write("a", 2, 4, None), late]).is_valid());
        // The late write may have been accepted before the surviving one.
        assert!(fenced(&[first, write("a", 3, 5, None), late]).is_valid());
        // Two terms, each with its own failover.
        assert!(fenced(&[first, write("a", 3, 4, None), write("a", 5, 6, Some("8"))]).is_valid());
        assert!(fenced(&[first, write("b", 3, 4, None), late]).is_valid());
        // Nothing was lost earlier, so the surviving writes may precede all lost ones.
        assert!(fenced(&[write("a", 1, 2, None), write("a", 3, 4, None), late]).is_valid());
        assert!(fenced(&[]).is_valid());
    }
}
