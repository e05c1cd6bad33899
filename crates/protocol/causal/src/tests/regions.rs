//! Relays and donors between regions.

use std::cell::Cell;

use consort_types::NodeId;

use super::{clock, exchange, group, write};
use crate::{Causal, Message};

/// The first replica is alone in its region.
fn place(replicas: &mut [Causal]) {
    for (number, replica) in (1..).zip(replicas) {
        replica.set_regions(NodeId(number), |node| Some(u16::from(node.0 > 1)), true);
    }
}

#[test]
fn a_write_crosses_once_and_a_failed_relay_costs_under_a_second() {
    // The relay is dead, or cannot reach the last replica.
    for is_cut in
        [|from, to| from == 1 || to == 1, |from, to| (from, to) == (1, 3)] as [fn(usize, usize) -> bool; 2]
    {
        let (mut replicas, mut now, crossings) = (group([1, 2, 3, 4]), clock(), Cell::new(0));
        place(&mut replicas);
        for round in 0..40 {
            if (10..30).contains(&round) {
                write(&mut replicas[0], &format!("SET k{round} v"), now());
            }
            exchange(&mut replicas, now(), |from, _, message| {
                if let (0, Message::Mutations(mutations) | Message::Relay { mutations, .. }) = (from, message)
                {
                    crossings.set(crossings.get() + mutations.len());
                }
                true
            });
        }
        assert!(replicas.iter().all(|replica| replica.vector().get(1) == 20));
        assert_eq!(crossings.get(), 20);
        write(&mut replicas[0], "SET last v", now());
        (0..10).for_each(|_| drop(exchange(&mut replicas, now(), |from, to, _| !is_cut(from, to))));
        assert!(replicas[2..].iter().all(|replica| replica.vector().get(1) == 21));
    }
}

#[test]
fn a_state_comes_from_the_own_region_unless_that_is_silent() {
    for (silent_rounds, donor) in [(10, 1), (100, 0)] {
        let ([first, second], [.., third], mut now) = (group([1, 2]), group([1, 2, 3]), clock());
        let mut replicas = [first, second, third];
        write(&mut replicas[0], "SET k v", now());
        (0..20).for_each(|_| drop(exchange(&mut replicas[..2], now(), |_, _, _| true)));
        replicas.iter_mut().for_each(|it| it.set_members(&[1, 2, 3].map(|number| (NodeId(number), number))));
        place(&mut replicas);
        let asked = Cell::new(None);
        for round in 0..60 {
            exchange(&mut replicas, now(), |from, to, message| {
                if matches!(message, Message::RepairRequest(_)) {
                    asked.set(asked.get().or(Some(to)));
                }
                (from, to) != (1, 2) || round >= silent_rounds
            });
        }
        assert_eq!(asked.get(), Some(donor));
    }
}
