//! The event queue, ordered by virtual time. Ties are broken by insertion order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::clock::TrueTime;

/// The heap holds only keys, so events are never moved while they wait.
#[derive(Debug)]
pub struct Queue<E> {
    heap: BinaryHeap<Reverse<(TrueTime, u64, u32)>>,
    sequence: u64,
    events: Vec<Option<E>>,
    free: Vec<u32>,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Queue { heap: BinaryHeap::new(), sequence: 0, events: Vec::new(), free: Vec::new() }
    }
}

impl<E> Queue<E> {
    pub fn push(&mut self, at: TrueTime, event: E) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() as u32 - 1
        });
        self.events[slot as usize] = Some(event);
        self.sequence += 1;
        self.heap.push(Reverse((at, self.sequence, slot)));
    }

    pub fn pop(&mut self) -> Option<(TrueTime, E)> {
        let Reverse((at, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        Some((at, self.events[slot as usize].take()?))
    }
}

#[cfg(test)]
mod tests {
    use super::Queue;

    #[test]
    fn events_are_ordered_by_time_then_insertion() {
        let mut queue = Queue::default();
        for (at, event) in [(5, 'c'), (1, 'a'), (5, 'd'), (2, 'b')] {
            queue.push(at, event);
        }
        let order: String = std::iter::from_fn(|| queue.pop()).map(|(_, event)| event).collect();
        assert_eq!(order, "abcd");
    }
}
