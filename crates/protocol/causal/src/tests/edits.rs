//! Edits of a large string whose base a concurrent write has replaced.

use bytes::Bytes;
use consort_data::crdt::Dot;
use consort_data::prepare::merged::{self, Prepared};
use consort_data::{Command, Stamp, View};
use consort_types::{NodeId, Now};

use super::super::{Bug, Causal, Message};
use super::{clock, exchange, group, write};

/// Appends one byte to the large string `k`.
pub(super) fn edit(replica: &mut Causal, now: Now) -> Dot {
    let (arguments, dot) = (["APPEND", "k", "x"].map(Bytes::from), replica.next_dot());
    let command = Command::lookup(&arguments[0]).expect("a command");
    let stamp = Stamp { time_ms: now.wall_ms, ..Stamp::default() };
    let prepared = consort_data::prepare(
        command,
        &arguments,
        &View::from_merged(replica.table(), dot, now.wall_ms),
        &stamp,
    );
    let edits = replica.plan_edits(prepared.mutation.as_ref().expect("a write"), now.wall_ms, usize::MAX);
    let changes = Prepared::with_options(
        prepared,
        merged::Options { edits, ..Default::default() },
        replica.table(),
        dot,
        now.wall_ms,
    )
    .changes;
    replica.write(changes, 100, now).expect("an edit is short");
    dot
}

fn with_large_string(now: &mut impl FnMut() -> Now) -> [Causal; 2] {
    let mut replicas = group([1, 2]);
    write(&mut replicas[0], &format!("SET k {}", "v".repeat(5000)), now());
    (0..20).for_each(|_| drop(exchange(&mut replicas, now(), |_, _, _| true)));
    replicas
}

/// The first replica edits twice, and its disk stalls in between. The second has deleted the string.
fn is_exact_while_the_donor_syncs(planted: Option<Bug>) -> bool {
    let mut now = clock();
    let mut replicas = with_large_string(&mut now);
    replicas.iter_mut().for_each(|replica| replica.options.planted = planted);
    write(&mut replicas[1], "DEL k", now());
    let first = edit(&mut replicas[0], now());
    replicas[0].persisted(replicas[0].last_index());
    let second = edit(&mut replicas[0], now());
    for _ in 0..40 {
        for (from, to) in [(0, 1), (1, 0)] {
            for (_, message) in replicas[from].finish(now()).send {
                replicas[to].receive(NodeId(from as u64 + 1), message, now());
            }
        }
        replicas[1].persisted(replicas[1].last_index());
        assert!(!replicas[1].vector().covers(second), "only durable mutations are sent");
        if replicas[1].vector().covers(first) && replicas[1].table().version_of(b"k", first).is_none() {
            return false;
        }
    }
    (0..40).for_each(|_| drop(exchange(&mut replicas, now(), |_, _, _| true)));
    assert_eq!(replicas[1].table().version_of(b"k", second).map(<[u8]>::len), Some(5002));
    replicas[0].table().digest() == replicas[1].table().digest()
}

#[test]
fn edit_without_its_base_arrives_in_a_delta() {
    assert!(is_exact_while_the_donor_syncs(None));
    for bug in [Bug::EditAppliedWithoutBase, Bug::DeltaEndsBeforeReplacement] {
        assert!(!is_exact_while_the_donor_syncs(Some(bug)), "{bug:?} is detected");
    }
}

#[test]
fn fallback_node_gets_no_hints_until_all_members_hold_the_edits() {
    let (mut now, fallback) = (clock(), NodeId(3));
    let mut replicas = with_large_string(&mut now);
    edit(&mut replicas[0], now());
    replicas[0].persisted(replicas[0].last_index());
    replicas[0].set_fallbacks(&[fallback], now());
    let vector = replicas[0].retained.base.clone();
    replicas[0].receive(fallback, Message::HintAck { vector, accepts_more: true }, now());
    let is_hint =
        |message: &Message| matches!(message, Message::Hint { mutations, .. } if !mutations.is_empty());
    assert!(!replicas[0].finish(now()).send.iter().any(|(_, message)| is_hint(message)));
    assert!(!replicas[0].can_hold_writes(fallback));
    (0..40).for_each(|_| drop(exchange(&mut replicas, now(), |_, to, _| to < 2)));
    assert!(replicas[0].can_hold_writes(fallback));
}
