//! The gate and the turns, with models of a resource and of a worker.

use std::collections::VecDeque;

use consort_types::{PartitionId, Time};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(4);
const GROUP: PartitionId = PartitionId(0);

fn at(ms: u64) -> Time {
    Time(ms * 1_000_000)
}

/// It has room for one request.
fn narrow_gate() -> Gate<u64> {
    let span = Duration::from_millis(250);
    Gate::new(
        Limits {
            long_wait: LONG_WAIT,
            is_congested: true,
            is_disk_saturated: false,
            span,
            min_bytes: 1,
            calm_bytes: (1, 1),
            distant_bytes: 0,
        },
        None,
    )
}

fn enter(gate: &mut Gate<u64>, id: u64, connection: u64, now: Time) {
    gate.enter(
        Ticket {
            id,
            connection,
            fingerprint: id % 10_000,
            class: Some(((GROUP, Kind::LargeWrite, 0), 1000)),
        },
        id,
        now + TIMEOUT,
        now,
    );
}

fn refused(gate: &mut Gate<u64>, now: Time) -> Vec<u64> {
    gate.review(now);
    let decided = std::iter::from_fn(|| gate.next_decided(now));
    decided.filter(|(_, verdict)| !matches!(verdict, Verdict::Run { .. })).map(|(id, _)| id).collect()
}

#[test]
fn pipeline_keeps_a_resource_busy_and_its_queue_short() {
    let (mut gate, mut resource) = (narrow_gate(), VecDeque::new());
    (0..1000).for_each(|id| enter(&mut gate, id, 1, at(0)));
    for turn in 0..1000 {
        let now = at(turn * 15);
        gate.review(now);
        while let Some((id, verdict)) = gate.next_decided(now) {
            assert_eq!(verdict, Verdict::Run { deadline: now + TIMEOUT });
            resource.push_back(id);
        }
        assert!(resource.len() < 25, "{resource:?}");
        assert_eq!(resource.pop_front(), Some(turn));
        gate.leave(turn, || Some(0), at(turn * 15 + 15));
    }
}

#[test]
fn small_requests_that_fill_a_link_go_one_at_a_time() {
    let mut gate = narrow_gate();
    gate.limits.min_bytes = 32 << 10;
    let mut admitted = |ids: std::ops::Range<u64>, now: Time| {
        gate.review(now);
        (0..ids.start).for_each(|id| gate.leave(id, || None, now));
        for id in ids {
            let class = Some(((GROUP, Kind::SmallWrite, 0), 100));
            gate.enter(Ticket { id, connection: id, fingerprint: id, class }, id, now + TIMEOUT, now);
        }
        std::iter::from_fn(|| gate.next_decided(now)).count()
    };
    assert_eq!(admitted(0..100, at(0)), 100);
    assert_eq!(admitted(100..200, at(0) + TIMEOUT), 1, "after all have timed out");
}

#[test]
fn windows_start_small_behind_requests_that_ran_uncounted() {
    let mut gate = narrow_gate();
    (gate.limits.is_congested, gate.limits.min_bytes) = (false, 8000);
    (100..200).for_each(|id| gate.on_uncounted(id, at(0)));
    let (now, class) = (at(0) + LONG_WAIT, Some(((GROUP, Kind::SmallWrite, 0), 1000)));
    for id in 0..20 {
        gate.enter(Ticket { id, connection: id, fingerprint: id, class }, id, now + TIMEOUT, now);
    }
    let admitted = [80, 990, 1000].map(|ms| {
        gate.review(at(ms));
        std::iter::from_fn(|| gate.next_decided(at(ms))).count()
    });
    assert_eq!(admitted, [2, 0, 6]);
}

#[test]
fn clients_that_pause_after_each_reply_are_served_in_turn() {
    // One round takes 3.6 s.
    const CLIENTS: u64 = 180;
    let (mut gate, mut resource, mut pausing) = (narrow_gate(), VecDeque::new(), VecDeque::new());
    (0..CLIENTS).for_each(|id| enter(&mut gate, id, id, at(0)));
    for turn in 0..1000 {
        let now = at(turn * 20);
        gate.review(now);
        while let Some((id, verdict)) = gate.next_decided(now) {
            assert!(matches!(verdict, Verdict::Run { .. }), "in turn {turn}");
            resource.push_back(id);
        }
        assert_eq!(resource.pop_front(), Some(turn));
        gate.leave(turn, || Some(0), at(turn * 20 + 20));
        pausing.push_back(turn);
        if let Some(id) = pausing.pop_front_if(|id| *id + 5 <= turn) {
            enter(&mut gate, id + CLIENTS, id % CLIENTS, at(turn * 20 + 20));
        }
    }
}

#[test]
fn only_a_client_that_has_waited_gives_up_by_closing() {
    let mut gate = narrow_gate();
    (0..4).for_each(|id| enter(&mut gate, id, id, at(0)));
    gate.on_closed(1, true, at(5));
    gate.on_closed(2, true, at(1000));
    assert_eq!(refused(&mut gate, at(1000)), [2]);
    assert_eq!(refused(&mut gate, at(3600)), [1, 3], "before their deadlines");
}

#[test]
fn lost_requests_free_their_room() {
    let mut gate = narrow_gate();
    (0..2).for_each(|id| enter(&mut gate, id, id, at(0)));
    assert!(refused(&mut gate, at(300)).is_empty() && gate.has_waiting());
    gate.write_off(|_, group| group == GROUP);
    assert!(refused(&mut gate, at(400)).is_empty() && !gate.has_waiting());
    gate.leave(0, || None, at(500));
}

/// A resource that needs 20 ms for each request. `on_turn` sees the one that is done. Returns those that were
/// refused, with the time.
fn serve(
    gate: &mut Gate<u64>,
    until_ms: u64,
    mut on_turn: impl FnMut(&mut Gate<u64>, Option<u64>, u64),
) -> Vec<(u64, u64)> {
    let (mut resource, mut refused) = (VecDeque::new(), Vec::new());
    for ms in (0..until_ms).step_by(20) {
        let done = resource.pop_front().inspect(|id| gate.leave(*id, || Some(0), at(ms)));
        on_turn(gate, done, ms);
        if ms % 200 == 0 {
            gate.review(at(ms));
        }
        while let Some((id, verdict)) = gate.next_decided(at(ms)) {
            match verdict {
                Verdict::Run { .. } => resource.push_back(id),
                _ => refused.push((id, ms)),
            }
        }
    }
    refused
}

#[test]
fn refusal_comes_late_and_covers_the_connection() {
    let mut gate = narrow_gate();
    (0..2000).for_each(|id| enter(&mut gate, id, id, at(0)));
    let refused = serve(&mut gate, 31_000, |gate, _, ms| {
        if ms == 30_100 {
            enter(gate, 2000, 1999, at(ms));
        }
    });
    assert_eq!((refused[0].1, refused.last()), (30_200, Some(&(2000, 30_200))));
}

#[test]
fn abandoned_pipeline_waits_only_for_its_timeout() {
    let mut gate = narrow_gate();
    (0..1004).for_each(|id| enter(&mut gate, id, id.min(500 + id / 2), at(0)));
    let refused = serve(&mut gate, 25_000, |gate, _, ms| match ms {
        20 => gate.on_closed(1000, false, at(ms)),
        1000 => gate.on_closed(1001, false, at(ms)),
        _ => {}
    });
    assert_eq!(refused, [(1002, 4200), (1003, 4200)]);
}

#[test]
fn clients_that_reconnect_for_each_request_do_not_starve() {
    let mut gate = narrow_gate();
    (0..700).for_each(|id| enter(&mut gate, id, id, at(0)));
    let refused = serve(&mut gate, 90_000, |gate, done, ms| {
        done.into_iter().for_each(|id| enter(gate, id + 700, id + 700, at(ms)));
    });
    assert_eq!(refused, []);
}

#[test]
fn a_few_clients_that_give_up_starve_no_others() {
    let mut gate = narrow_gate();
    (0..500).for_each(|id| enter(&mut gate, id, id, at(0)));
    let quitter = |ms| 1_000_000 + ms;
    let refused = serve(&mut gate, 90_000, |gate, done, ms| {
        done.filter(|id| *id < quitter(0)).into_iter().for_each(|id| enter(gate, id + 500, id % 500, at(ms)));
        if ms % 400 == 0 {
            enter(gate, quitter(ms + 800), quitter(ms + 800), at(ms));
            gate.on_closed(quitter(ms), true, at(ms));
        }
    });
    assert!(!refused.is_empty() && refused.iter().all(|(id, _)| *id >= quitter(0)), "{refused:?}");
}

#[test]
fn slow_queue_with_a_changing_window_starves_no_client() {
    use super::order::{Arrival, Order};
    let (mut order, mut window, mut joined_ms) = (Order::default(), VecDeque::new(), [0; 36]);
    (0..36).for_each(|client| order.join((client, None), Arrival::New, TIMEOUT, at(0)));
    order.has_overflowed = true;
    for ms in (0..60_000).step_by(300) {
        if let Some(client) = window.pop_front() {
            order.join((client, None), Arrival::Continuing, TIMEOUT, at(ms));
            joined_ms[client as usize] = ms;
        }
        while window.len() < [1, 6][ms as usize / 4000 % 2] {
            window.extend(order.take_next(false, at(ms)));
        }
        assert!(joined_ms.iter().all(|since| at(ms) < at(*since) + MAX_WAIT), "at {ms} ms");
    }
}

#[test]
fn fresh_requests_pass_a_backlog_and_its_retries() {
    for closes_first in [true, false] {
        let (mut gate, mut fresh) = (narrow_gate(), 0);
        (0..1000).for_each(|id| enter(&mut gate, id, id, at(0)));
        serve(&mut gate, 8000, |gate, done, ms| {
            if ms >= 2000 {
                if ms % 40 == 0 {
                    enter(gate, ms, ms, at(ms));
                }
                for closes in [closes_first, !closes_first] {
                    match closes {
                        true => gate.on_closed(1000 - ms / 20, true, at(ms)),
                        false => enter(gate, 11_000 - ms / 20, 11_000 - ms / 20, at(ms)),
                    }
                }
                fresh += u64::from(done.is_some_and(|id| (ms - 500..ms).contains(&id)));
            }
        });
        assert!(fresh >= 140, "{fresh} of 150");
    }
}

#[test]
fn retries_leave_a_slow_resource_to_fresh_requests() {
    // From the close to the retry: a pooled connection, a new one, and a back-off.
    for delay_ms in [-20, 20, 1000] {
        let (mut gate, mut admitted, mut retries, mut fresh) = (narrow_gate(), Vec::new(), 0, 0);
        gate.limits.min_bytes = 8000;
        for ms in (0..7000).step_by(10) {
            let now = at(ms);
            if ms < 4000 || ms % 500 == 0 {
                enter(&mut gate, ms, ms, now);
            }
            let waits = |gate: &mut Gate<u64>, id: u64| gate.waiting().any(|(it, _)| *it == id);
            if let Some(id) = ms.checked_sub(3000).filter(|id| waits(&mut gate, *id)) {
                gate.on_closed(id, true, now);
            }
            let first = ms.checked_add_signed(-3000 - delay_ms).filter(|id| *id < 4000);
            if let Some(id) = first.filter(|id| !admitted.iter().any(|(it, _)| it == id)) {
                enter(&mut gate, 10_000 + id, 10_000 + id, now);
            }
            admitted.iter().filter(|it| it.1 == ms).for_each(|(id, _)| gate.leave(*id, || Some(0), now));
            gate.review(now);
            while let Some((id, verdict)) = gate.next_decided(now) {
                if matches!(verdict, Verdict::Run { .. }) {
                    admitted.push((id, ms + if id == 0 { 10 } else { 600 }));
                    retries += u32::from(ms >= 6000 && id >= 10_000);
                    fresh += u32::from(ms >= 6000 && id == ms);
                }
            }
        }
        assert_eq!((fresh, retries), (2, 0), "{delay_ms}");
    }
}

/// Each item is its cost in milliseconds. Returns those that have run.
fn run_batch(turns: &mut Turns<u64>, now: &mut Time) -> Vec<u64> {
    let mut ran = Vec::new();
    turns.begin_batch(*now);
    assert_eq!(turns.take_late(*now), [0; 0]);
    while turns.select().is_some() {
        let (cost, verdict) = turns.take().expect("it is selected");
        assert!(matches!(verdict, Verdict::Run { .. }));
        *now = *now + Duration::from_millis(cost);
        turns.end_step(*now);
        ran.push(cost);
    }
    ran
}

#[test]
fn requests_that_run_again_keep_their_order_before_the_later_ones() {
    let (mut turns, mut now) = (Turns::new(None), at(0));
    [3, 4, 1, 2].into_iter().for_each(|cost| turns.push(0, ((GROUP, 0), 0, cost), now + TIMEOUT, now));
    turns.move_to_front(0, 2);
    assert_eq!(Vec::from_iter((0..4).flat_map(|_| run_batch(&mut turns, &mut now))), [1, 2, 3, 4]);
}

#[test]
fn light_requests_pass_a_heavy_pipeline() {
    let (mut turns, mut now) = (Turns::new(None), at(0));
    (0..1000).for_each(|_| turns.push(0, ((GROUP, 0), 0, 15), now + TIMEOUT, now));
    while now < at(6000) {
        assert!(run_batch(&mut turns, &mut now).len() <= 1);
    }
    (1..=6).for_each(|client| {
        turns.push(client, ((PartitionId(client as u32 % 2), 0), 0, 1), now + TIMEOUT, now)
    });
    let ran = (0..2).flat_map(|_| run_batch(&mut turns, &mut now));
    assert_eq!(Vec::from_iter(ran.take(6)), [1; 6]);
    while turns.has_waiting() {
        run_batch(&mut turns, &mut now);
    }
    assert_eq!(now, at(15_006));
}

#[test]
fn light_requests_pass_a_flood_in_their_group() {
    let (mut turns, mut now) = (Turns::new(None), at(0));
    (0..500).for_each(|id| turns.push(id, ((GROUP, 0), 0, if id == 0 { 1 } else { 20 }), now + TIMEOUT, now));
    while now < at(1000) {
        run_batch(&mut turns, &mut now);
    }
    // A connection that has cost little, and a new one with another operation.
    for (id, operation, cost) in [(0, 0, 1), (500, 1, 2), (501, 0, 20), (502, 0, 20)] {
        turns.push(id, ((GROUP, operation), 0, cost), now + TIMEOUT, now);
    }
    let ran = std::iter::repeat_with(|| run_batch(&mut turns, &mut now)).flatten();
    assert_eq!(ran.take(2).sum::<u64>(), 3);
    while turns.has_waiting() {
        run_batch(&mut turns, &mut now);
    }
}

#[test]
fn large_request_fills_a_batch() {
    let mut turns = Turns::<u64>::new(None);
    turns.begin_batch(at(0));
    assert!(turns.try_run(15 << 20));
    turns.end_step(at(0));
    assert!(!turns.try_run(15 << 20));
}

#[test]
fn requests_queue_after_one_that_has_ended_its_batch() {
    let mut turns = Turns::<u64>::new(None);
    turns.begin_batch(at(0));
    assert!(turns.try_run(0));
    turns.end_step(at(60));
    turns.begin_batch(at(60));
    assert!(!turns.try_run(0));
    turns.begin_batch(at(61));
    assert!(turns.try_run(0));
}
