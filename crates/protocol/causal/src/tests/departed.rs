//! Members omit departed replicas from their messages, although late writes of those still arrive.

use std::cell::Cell;

use consort_data::crdt::CrdtKind;
use consort_types::NodeId;

use super::super::{Departed, Message};
use super::{clock, exchange, group, write};

#[test]
fn members_converge_when_each_gets_another_late_write() {
    let (mut replicas, mut now) = (group([1, 2, 3, 4, 5]), clock());
    replicas.iter_mut().for_each(|replica| write(replica, "INCR k", now()));
    (0..40).for_each(|_| _ = exchange(&mut replicas, now(), |_, _, _| true));
    for (index, replica) in replicas[..2].iter_mut().enumerate() {
        replica.set_members(&[(NodeId(1), 1), (NodeId(2), 2)]);
        replica.set_departed(Departed { last_origin: 5, members: vec![1, 2] }, index == 0);
    }
    let abridged = Cell::new(0);
    let among_members = |from: usize, to: usize, message: &Message| {
        abridged.set(abridged.get() + usize::from(matches!(message, Message::Abridged(_))));
        from < 2 && to < 2
    };
    write(&mut replicas[1], "INCR k", now());
    (0..40).for_each(|_| _ = exchange(&mut replicas, now(), among_members));
    assert!(abridged.take() > 0);
    assert_eq!(replicas[0].position_of(replicas[0].durable()).iter().count(), 2);
    let stable = replicas[0].stable();
    assert!(replicas[0].write_carries(&stable, usize::MAX, now()));

    // The members' next messages, with the carry, cross the late writes.
    [1, 3, 4].into_iter().for_each(|at| write(&mut replicas[at], "INCR k", now()));
    let is_late = |from, to, _: &Message| [(3, 0), (4, 1)].contains(&(from, to));
    (0..4).for_each(|_| _ = exchange(&mut replicas, now(), is_late));
    assert_eq!([0, 1].map(|at| [4, 5].map(|origin| replicas[at].vector().get(origin))), [[2, 1], [1, 2]]);
    assert_eq!(replicas[0].position_of(replicas[0].durable()).get(4), 2, "nothing implies the late write");
    (0..200).for_each(|_| _ = exchange(&mut replicas, now(), among_members));
    let [one, other] = [0, 1].map(|at| replicas[at].table().element(b"k", CrdtKind::String, b""));
    assert_eq!((replicas[0].vector(), &one), (replicas[1].vector(), &other));
    assert_eq!(consort_data::crdt::bounded::print(one.sum()), "9");

    abridged.take();
    write(&mut replicas[0], "INCR k", now());
    (0..40).for_each(|_| _ = exchange(&mut replicas, now(), among_members));
    assert!(abridged.get() > 0, "the omissions resume");
}
