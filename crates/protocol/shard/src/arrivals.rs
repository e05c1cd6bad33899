//! Tells new forwards from duplicates, with a sliding window over one sending shard's sequence numbers.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    InOrder,
    /// The first copy, but a later forward has arrived before it. Running it could reorder a pipeline.
    Overtaken,
    /// A duplicate, or too old to tell. It gets no reply, because another copy may have run.
    Repeated,
}

#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    highest: u64,
    /// Bit `n` is set if the number `highest - n` has arrived.
    seen: u128,
}

impl Arrivals {
    pub fn record(&mut self, sequence: u64) -> Arrival {
        // The low byte names the shard.
        let number = sequence >> 8;
        let distance = u32::try_from(number.abs_diff(self.highest)).unwrap_or(u32::MAX);
        if number > self.highest {
            (self.highest, self.seen) = (number, self.seen.unbounded_shl(distance) | 1);
            return Arrival::InOrder;
        }
        let unseen = 1u128.unbounded_shl(distance) & !self.seen;
        self.seen |= unseen;
        if unseen == 0 { Arrival::Repeated } else { Arrival::Overtaken }
    }
}

#[cfg(test)]
mod tests {
    use super::Arrival::{InOrder, Overtaken, Repeated};
    use super::*;

    #[test]
    fn only_the_first_copy_within_the_window_is_answered() {
        let mut arrivals = Arrivals::default();
        let early = [(1, InOrder), (4, InOrder), (1, Repeated), (2, Overtaken), (2, Repeated), (4, Repeated)];
        let late = [(132, InOrder), (5, Overtaken), (4, Repeated), (3, Repeated), (1 << 40, InOrder)];
        for (number, expected) in early.into_iter().chain(late).chain([(132, Repeated)]) {
            assert_eq!(arrivals.record(number << 8), expected, "{number}");
        }
    }
}
