//! Two replicas connected by a slow link, on which each message queues behind all earlier ones.

use std::collections::VecDeque;
use std::time::Duration;

use consort_types::{NodeId, Now, Time};

use super::super::{Causal, Message, Options, PieceBody, Recovered};
use super::write;

const VALUES: usize = 300;
const VALUE_BYTES: usize = 10_000;
const STEP: Duration = Duration::from_millis(10);

/// The link from the first replica to the second. The reverse direction is instant.
struct SlowLink {
    bytes_per_second: u64,
    in_flight: VecDeque<(Time, Message)>,
    free_at: Time,
    longest_delay: Duration,
    bytes: usize,
}

fn bytes_of(message: &Message) -> usize {
    let content = match message {
        Message::Mutations(mutations) => mutations.iter().map(|mutation| mutation.len()).sum(),
        Message::Piece { body: PieceBody::Slice { bytes, .. } | PieceBody::Delta { bytes, .. }, .. } => {
            bytes.len()
        }
        _ => 0,
    };
    100 + content
}

impl SlowLink {
    fn new(bytes_per_second: u64) -> SlowLink {
        let (longest_delay, in_flight) = (Duration::ZERO, VecDeque::new());
        SlowLink { bytes_per_second, in_flight, free_at: Time(0), longest_delay, bytes: 0 }
    }

    fn send(&mut self, message: Message, now: Time) {
        let bytes = bytes_of(&message);
        self.bytes += bytes;
        let transmit_time = Duration::from_secs(1) * bytes as u32 / self.bytes_per_second as u32;
        self.free_at = self.free_at.max(now) + transmit_time;
        self.longest_delay = self.longest_delay.max(self.free_at.since(now));
        self.in_flight.push_back((self.free_at, message));
    }
}

struct World {
    replicas: [Causal; 2],
    link: SlowLink,
    now: Now,
}

const FIRST: (NodeId, u64) = (NodeId(1), 1);
const SECOND: (NodeId, u64) = (NodeId(2), 2);

impl World {
    fn new(recent_bytes: usize, first_members: &[(NodeId, u64)], bytes_per_second: u64) -> World {
        let now = Now { time: Time(1_000_000_000), wall_ms: 1_000_000 };
        let replica = |(_, origin), members: &[(NodeId, u64)]| {
            let options = Options { recent_bytes, ..Options::new(origin) };
            Causal::new(options, members, Recovered::default(), now).expect("an empty replica starts")
        };
        let replicas = [replica(FIRST, first_members), replica(SECOND, &[FIRST, SECOND])];
        World { replicas, link: SlowLink::new(bytes_per_second), now }
    }

    fn step(&mut self, is_cut: bool) {
        self.now = Now { time: self.now.time + STEP, wall_ms: self.now.wall_ms + STEP.as_millis() as u64 };
        let (now, [one, other]) = (self.now, &mut self.replicas);
        while let Some((_, message)) = self.link.in_flight.pop_front_if(|(at, _)| *at <= now.time) {
            other.receive(FIRST.0, message, now);
        }
        for (_, message) in one.finish(now).send.into_iter().filter(|_| !is_cut) {
            self.link.send(message, now.time);
        }
        one.persisted(one.last_index());
        let effects = other.finish(now);
        other.persisted(other.last_index());
        if effects.state.is_some() {
            other.state_is_durable();
        }
        for (_, message) in effects.send.into_iter().filter(|_| !is_cut) {
            one.receive(SECOND.0, message, now);
        }
    }

    fn write_backlog(&mut self) {
        let value = "x".repeat(VALUE_BYTES);
        for number in 0..VALUES {
            write(&mut self.replicas[0], &format!("SET k{number} {value}"), self.now);
            self.step(true);
        }
    }

    /// Returns the time until the second replica has all earlier writes, while light writes continue.
    fn heal(&mut self) -> Duration {
        let (begun_at, all) = (self.now.time, self.replicas[0].vector().clone());
        let fastest =
            Duration::from_secs(1) * (VALUES * VALUE_BYTES) as u32 / self.link.bytes_per_second as u32;
        while !self.replicas[1].vector().includes(&all) {
            if self.now.wall_ms.is_multiple_of(100) {
                write(&mut self.replicas[0], "INCR c", self.now);
            }
            self.step(false);
            let took = self.now.time.since(begun_at);
            assert!(
                took <= fastest * 3 + Duration::from_secs(5),
                "the repair took {took:?}, but {fastest:?} would suffice"
            );
        }
        self.now.time.since(begun_at)
    }
}

const LINK_SPEEDS: [u64; 4] = [100_000, 400_000, 3_000_000, 100_000_000];

/// The longest acceptable delay of other messages during a repair.
fn max_delay(bytes_per_second: u64) -> Duration {
    Duration::from_secs(1) + Duration::from_secs(1) * (6 << 17) / bytes_per_second as u32
}

#[test]
fn state_transfer_on_slow_link_barely_delays_other_messages() {
    for bytes_per_second in LINK_SPEEDS {
        let mut world = World::new(4 << 20, &[FIRST], bytes_per_second);
        world.write_backlog();
        world.replicas[0].set_members(&[FIRST, SECOND]);
        let took = world.heal();
        let longest = world.link.longest_delay;
        assert!(world.replicas[1].repairs() > 0, "the repair uses a full state");
        assert!(longest <= max_delay(bytes_per_second), "{bytes_per_second}: {longest:?} of {took:?}");
    }
}

#[test]
fn delta_on_slow_link_barely_delays_other_messages() {
    for bytes_per_second in LINK_SPEEDS {
        let mut world = World::new(0, &[FIRST, SECOND], bytes_per_second);
        (0..100).for_each(|_| world.step(false));
        world.write_backlog();
        let took = world.heal();
        let longest = world.link.longest_delay;
        assert!(world.replicas[1].repairs() > 0, "the repair uses a delta");
        assert!(longest <= max_delay(bytes_per_second), "{bytes_per_second}: {longest:?} of {took:?}");
    }
}

#[test]
fn in_flight_mutations_are_rarely_resent_on_slow_link() {
    // Skip the slowest link, on which one batch takes ten seconds.
    for &bytes_per_second in &LINK_SPEEDS[1..] {
        let mut world = World::new(4 << 20, &[FIRST, SECOND], bytes_per_second);
        (0..100).for_each(|_| world.step(false));
        world.write_backlog();
        world.heal();
        assert!(world.link.bytes <= 4 * VALUES * VALUE_BYTES, "{bytes_per_second}: {}", world.link.bytes);
    }
}
