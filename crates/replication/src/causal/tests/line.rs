//! Two replicas at the ends of a slow line: what one says waits until all that it has said before has arrived.

use std::collections::VecDeque;
use std::time::Duration;

use consort_core::{NodeId, Now, Time};

use super::super::{Body, Causal, Message, Options, Recovered};
use super::write;

const VALUES: usize = 300;
const VALUE_BYTES: usize = 10_000;
const STEP: Duration = Duration::from_millis(10);

/// From the first replica to the second. The way back is fast.
struct Line {
    bytes_per_second: u64,
    on_way: VecDeque<(Time, Message)>,
    free_at: Time,
    /// How long something took that was said, at the most.
    longest: Duration,
    bytes: usize,
}

fn bytes_of(message: &Message) -> usize {
    let content = match message {
        Message::Mutations(mutations) => mutations.iter().map(|mutation| mutation.len()).sum(),
        Message::Piece { body: Body::Slice { bytes, .. } | Body::Steps { bytes, .. }, .. } => bytes.len(),
        _ => 0,
    };
    100 + content
}

impl Line {
    fn new(bytes_per_second: u64) -> Line {
        let (longest, on_way) = (Duration::ZERO, VecDeque::new());
        Line { bytes_per_second, on_way, free_at: Time(0), longest, bytes: 0 }
    }

    fn say(&mut self, message: Message, now: Time) {
        let bytes = bytes_of(&message);
        self.bytes += bytes;
        let takes = Duration::from_secs(1) * bytes as u32 / self.bytes_per_second as u32;
        self.free_at = self.free_at.max(now) + takes;
        self.longest = self.longest.max(self.free_at.since(now));
        self.on_way.push_back((self.free_at, message));
    }
}

struct World {
    replicas: [Causal; 2],
    line: Line,
    now: Now,
}

const ONE: (NodeId, u64) = (NodeId(1), 1);
const OTHER: (NodeId, u64) = (NodeId(2), 2);

impl World {
    fn new(recent_bytes: usize, first_knows: &[(NodeId, u64)], bytes_per_second: u64) -> World {
        let now = Now { time: Time(1_000_000_000), wall_ms: 1_000_000 };
        let replica = |(_, origin), members: &[(NodeId, u64)]| {
            let options = Options { recent_bytes, ..Options::new(origin) };
            Causal::new(options, members, Recovered::default(), now).expect("nothing is wrong")
        };
        let replicas = [replica(ONE, first_knows), replica(OTHER, &[ONE, OTHER])];
        World { replicas, line: Line::new(bytes_per_second), now }
    }

    fn step(&mut self, is_cut: bool) {
        self.now = Now { time: self.now.time + STEP, wall_ms: self.now.wall_ms + STEP.as_millis() as u64 };
        let (now, [one, other]) = (self.now, &mut self.replicas);
        while let Some((_, message)) = self.line.on_way.pop_front_if(|(at, _)| *at <= now.time) {
            other.receive(ONE.0, message, now);
        }
        for (_, message) in one.finish(now).send.into_iter().filter(|_| !is_cut) {
            self.line.say(message, now.time);
        }
        one.persisted(one.last_index());
        let effects = other.finish(now);
        other.persisted(other.last_index());
        if effects.state.is_some() {
            other.state_is_durable();
        }
        for (_, message) in effects.send.into_iter().filter(|_| !is_cut) {
            one.receive(OTHER.0, message, now);
        }
    }

    /// The first one writes much that the other one does not hear of.
    fn write_much(&mut self) {
        let value = "x".repeat(VALUE_BYTES);
        for number in 0..VALUES {
            write(&mut self.replicas[0], &format!("SET k{number} {value}"), self.now);
            self.step(true);
        }
    }

    /// And goes on writing a little. Says how long it takes until the other one has all that there was.
    fn heal(&mut self) -> Duration {
        let (begun_at, all) = (self.now.time, self.replicas[0].vector().clone());
        let fastest =
            Duration::from_secs(1) * (VALUES * VALUE_BYTES) as u32 / self.line.bytes_per_second as u32;
        while !self.replicas[1].vector().includes(&all) {
            if self.now.wall_ms.is_multiple_of(100) {
                write(&mut self.replicas[0], "INCR c", self.now);
            }
            self.step(false);
            let took = self.now.time.since(begun_at);
            assert!(
                took <= fastest * 3 + Duration::from_secs(5),
                "it takes {took:?}, and {fastest:?} would do"
            );
        }
        self.now.time.since(begun_at)
    }
}

const LINES: [u64; 4] = [100_000, 400_000, 3_000_000, 100_000_000];

/// So long all else waits at the most, while something is taken.
fn patience(bytes_per_second: u64) -> Duration {
    Duration::from_secs(1) + Duration::from_secs(1) * (6 << 17) / bytes_per_second as u32
}

#[test]
fn a_state_comes_over_a_slow_line_and_little_waits_behind_it() {
    for bytes_per_second in LINES {
        let mut world = World::new(4 << 20, &[ONE], bytes_per_second);
        world.write_much();
        world.replicas[0].set_members(&[ONE, OTHER]);
        let took = world.heal();
        let longest = world.line.longest;
        assert!(world.replicas[1].repairs() > 0, "it is taken as a state");
        assert!(longest <= patience(bytes_per_second), "{bytes_per_second}: {longest:?} of {took:?}");
    }
}

#[test]
fn what_was_missed_comes_over_a_slow_line_and_little_waits_behind_it() {
    for bytes_per_second in LINES {
        let mut world = World::new(0, &[ONE, OTHER], bytes_per_second);
        (0..100).for_each(|_| world.step(false));
        world.write_much();
        let took = world.heal();
        let longest = world.line.longest;
        assert!(world.replicas[1].repairs() > 0, "it is taken as steps");
        assert!(longest <= patience(bytes_per_second), "{bytes_per_second}: {longest:?} of {took:?}");
    }
}

#[test]
fn mutations_are_seldom_sent_again_while_they_are_on_a_slow_line() {
    // A message of them takes ten seconds on the slowest.
    for &bytes_per_second in &LINES[1..] {
        let mut world = World::new(4 << 20, &[ONE, OTHER], bytes_per_second);
        (0..100).for_each(|_| world.step(false));
        world.write_much();
        world.heal();
        assert!(world.line.bytes <= 4 * VALUES * VALUE_BYTES, "{bytes_per_second}: {}", world.line.bytes);
    }
}
