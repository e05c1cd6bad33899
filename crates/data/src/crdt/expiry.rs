//! Keys that end, and are made anew by somebody who has not heard yet what others did to them before that: what was written after an end outlives it.

use proptest::prelude::*;

use super::examples::Replica;
use super::*;

const REPLICAS: usize = 3;

/// What both hold; then what a replica does that is cut off, and another one after the end. A question, and the answer that both give once they have heard each other.
const CUT_OFF: [(&str, &str, &str, &str, &str); 9] = [
    ("SET k 5 EX 4", "INCR k", "SET k new", "GET k", "new"),
    ("SET k 5 EX 4", "APPEND k 6", "SET k new", "GET k", "new"),
    ("SET k 5 EX 4", "INCR k", "INCR k", "GET k", "2"),
    ("INCRBY k 5,EXPIRE k 4", "INCR k", "INCR k", "GET k", "2"),
    ("HSET k a 1,EXPIRE k 4", "HSET k b 2", "HSET k c 3", "HLEN k", "2"),
    ("HINCRBY k a 1,EXPIRE k 4", "HINCRBY k a 2", "HINCRBY k a 4", "HGET k a", "6"),
    ("SADD k a,EXPIRE k 4", "SADD k b", "SADD k c", "SCARD k", "2"),
    ("ZADD k 1 a,EXPIRE k 4", "ZINCRBY k 2 b", "RPUSH k c", "LRANGE k 0 -1", "c"),
    // Who has the key does not even know that it ends.
    ("HSET k a 1", "EXPIRE k 2", "HSET k b 2", "HLEN k", "2"),
];

#[test]
fn what_is_written_after_an_end_outlives_an_expiry_that_comes_late() {
    for (before, there, anew, question, answer) in CUT_OFF {
        for was_taken_away in [true, false] {
            let mut one = Replica { origin: 1, ..Replica::default() };
            let mut other = Replica { origin: 2, ..Replica::default() };
            for command in before.split(',') {
                other.apply(&one.run(command, 1_000).1.unwrap());
            }
            let mut of_one = Vec::new();
            let of_other = other.run(there, 3_000).1;
            if was_taken_away {
                of_one.push(one.take_away_ended(6_000));
            }
            of_one.extend(one.run(anew, 9_000).1);
            of_other.iter().for_each(|merge| one.apply(merge));
            of_one.iter().for_each(|merge| other.apply(merge));
            let what = format!("{before}; {there} | {anew}; taken away: {was_taken_away}");
            assert_eq!([one.ask(question, 10_000), other.ask(question, 10_000)], [answer; 2], "{what}");
            // And it stays, and nothing is looked at again.
            other.apply(&one.take_away_ended(20_000));
            for replica in [&one, &other] {
                assert_eq!(replica.ask(question, 30_000), answer, "{what}");
                assert_eq!(
                    (replica.ask("TTL k", 30_000), replica.table.next_expiry_ms()),
                    ("-1".into(), None)
                );
            }
            assert_eq!(one.table.digest(), other.table.digest(), "{what}");
        }
    }
}

/// One changes the key just before it ends, and by its clock that is later than what another one puts just after.
#[test]
fn what_is_written_just_after_an_end_outlives_a_change_just_before_it() {
    // Of two strings the later one is shown, whatever ends.
    let keeps_the_end = |there: &str| !there.starts_with("APPEND") && !there.starts_with("EXPIRE");
    for (before, there, anew, question, answer) in CUT_OFF.into_iter().filter(|case| keeps_the_end(case.1)) {
        let mut one = Replica { origin: 1, ..Replica::default() };
        let mut other = Replica { origin: 2, ahead_ms: 50, ..Replica::default() };
        for command in before.split(',') {
            other.apply(&one.run(command, 1_000).1.unwrap());
        }
        let of_other = other.run(there, 4_990).1;
        let of_one = one.run(anew, 5_010).1.unwrap();
        of_other.iter().for_each(|merge| one.apply(merge));
        other.apply(&of_one);
        other.apply(&one.take_away_ended(7_000));
        let answers = [one.ask(question, 8_000), other.ask(question, 8_000)];
        assert_eq!(answers, [answer; 2], "{before}; {there} | {anew}");
    }
}

/// Until it is taken away every command asks whether it has.
#[test]
fn a_large_collection_that_has_ended_is_looked_through_once() {
    const MANY: usize = 10_000;
    let mut one = Replica { origin: 1, ..Replica::default() };
    let mut other = Replica { origin: 2, ..Replica::default() };
    let members = (0..MANY).map(|number| format!(" {number} m{number}")).collect::<String>();
    other.apply(&one.run(&format!("ZADD z{members}"), 1_000).1.unwrap());
    one.run("EXPIRE z 4", 1_000);
    let count = crate::collection::looked_at::by(|| {
        (0..100).for_each(|_| assert_eq!(one.ask("ZSCORE z m1", 6_000), "nothing"));
    });
    assert!((MANY..2 * MANY).contains(&count), "{count} elements were looked at");
    // What comes from who has not heard of the end is seen at once.
    one.apply(&other.run("ZADD z 5 late", 7_000).1.unwrap());
    assert_eq!(one.ask("ZSCORE z late", 8_000), "Double(5.0)");
}

/// Hybrid times run with the fastest clock, and when a key ends is for those of most to say.
#[test]
fn a_key_ends_though_a_clock_is_ahead_by_more_than_it_lives() {
    for write in
        ["SET k 1 EX 2", "HSET k a 1,EXPIRE k 2", "INCR k,EXPIRE k 2,INCR k", "SADD k a,EXPIRE k 2,SADD k b"]
    {
        let mut one = Replica { origin: 1, ahead_ms: 30_000, ..Replica::default() };
        write.split(',').for_each(|command| drop(one.run(command, 1_000)));
        assert_eq!(
            (one.ask("TTL k", 1_000), one.ask("EXISTS k", 3_000)),
            ("2".into(), "0".into()),
            "{write}"
        );
        one.take_away_ended(4_000);
        assert!(one.table.is_empty(), "{write}");
    }
}

/// No key ends later than this.
const LAST_END_MS: u64 = 1_000;
/// By so much clocks are ahead at the most.
const MOST_AHEAD_MS: u64 = 50;
/// Nothing is taken away earlier than this after its end.
const MARGIN_MS: u64 = 1_000;

#[derive(Clone, Debug)]
enum Step {
    /// A replica does one of the commands of that time, with these numbers.
    Run(usize, usize, u8, u64),
    /// The next mutation of one replica comes to another, if that has what it depends on.
    Deliver(usize, usize),
    /// A replica takes away what has ended.
    TakeAway(usize),
}

/// A write that was made after all ends.
struct Late {
    question: String,
    value: String,
    time: (HybridTime, Dot),
}

#[derive(Default)]
struct World {
    replicas: [Replica; REPLICAS],
    made: [Vec<Merge>; REPLICAS],
    late: Vec<Late>,
    /// What was removed after all ends: the answer to which question, or to all about the hash, by who had seen that much.
    removed: Vec<(Option<String>, VersionVector)>,
    /// So often something was added to the two counters after all ends.
    added: [i64; 2],
}

impl World {
    /// All know of two counters that they end.
    fn new(ahead_ms: [u64; REPLICAS]) -> World {
        let mut world = World::default();
        for (at, replica) in world.replicas.iter_mut().enumerate() {
            (replica.origin, replica.ahead_ms) = (at as u64 + 1, ahead_ms[at]);
        }
        for (create, key) in [("INCRBY c 1", "c"), ("ZINCRBY z 1 a", "z")] {
            for write in [create, &format!("PEXPIREAT {key} {LAST_END_MS}")] {
                world.made[0].extend(world.replicas[0].run(write, 0).1);
            }
        }
        world.deliver_all();
        world
    }

    fn run(&mut self, at: usize, kind: usize, name: u8, number: u64, now_ms: u64) {
        let ends_ms = (now_ms + 1 + number % 400).min(LAST_END_MS);
        let is_late = now_ms > LAST_END_MS;
        let early = [
            format!("SET s {number} PXAT {ends_ms}"),
            format!("INCRBY s {number}"),
            format!("HSET h f{name} {number}"),
            format!("PEXPIREAT h {ends_ms}"),
            format!("HDEL h f{name}"),
            format!("INCRBY c {number}"),
            format!("ZINCRBY z {number} a"),
            "DEL h s".into(),
        ];
        let late = [
            format!("SET s {number}"),
            format!("HSET h f{name} {number}"),
            format!("HSET h f{name} {number}"),
            format!("HDEL h f{name}"),
            "DEL h".into(),
            "INCR c".into(),
            "ZINCRBY z 1 a".into(),
        ];
        let text = if is_late { &late[kind % late.len()] } else { &early[kind % early.len()] };
        let Some(merge) = self.replicas[at].run(text, now_ms).1 else { return };
        if is_late {
            let question = if text.starts_with("SET") { "GET s".into() } else { format!("HGET h f{name}") };
            match kind % late.len() {
                0..3 => {
                    let time = (merge.time, merge.dot);
                    self.late.push(Late { question, value: number.to_string(), time });
                }
                3 => self.removed.push((Some(question), merge.vector.clone())),
                4 => self.removed.push((None, merge.vector.clone())),
                counter => self.added[counter - 5] += 1,
            }
        }
        self.made[at].push(merge);
    }

    fn deliver(&mut self, from: usize, to: usize) -> bool {
        let known = self.replicas[to].vector.get(from as u64 + 1) as usize;
        let next = self.made[from].get(known).filter(|next| self.replicas[to].vector.includes(&next.vector));
        next.is_some_and(|next| {
            self.replicas[to].apply(next);
            true
        })
    }

    fn deliver_all(&mut self) {
        let pairs = || (0..REPLICAS).flat_map(|from| (0..REPLICAS).map(move |to| (from, to)));
        while pairs().filter(|(from, to)| self.deliver(*from, *to)).count() > 0 {}
    }

    fn take_away(&mut self, at: usize, now_ms: u64) {
        let merge = self.replicas[at].take_away_ended(now_ms.saturating_sub(MARGIN_MS));
        self.made[at].push(merge);
    }

    fn check(&self) {
        const FOR_EVER_MS: u64 = 1 << 40;
        for replica in &self.replicas {
            assert_eq!(replica.table.digest(), self.replicas[0].table.digest());
            for Late { question, value, time } in &self.late {
                let is_latest = |other: &Late| other.question != *question || other.time <= *time;
                let is_about = |of: &Option<String>| match of {
                    Some(of) => of == question,
                    None => question.starts_with("HGET"),
                };
                let was_removed =
                    self.removed.iter().any(|(of, vector)| is_about(of) && vector.covers(time.1));
                if self.late.iter().all(is_latest) && !was_removed {
                    // What was added before the end may count on top of it.
                    let found = replica.ask(question, FOR_EVER_MS);
                    let number = |text: &str| text.parse::<u64>().unwrap_or(0);
                    assert!(number(&found) >= number(value), "{question} is {found}, and {value} was put");
                }
            }
            for (question, added) in ["GET c", "ZSCORE z a"].into_iter().zip(self.added) {
                let found = replica.ask(question, FOR_EVER_MS).replace("Double(", "").replace(')', "");
                let found = found.parse::<f64>().unwrap_or(0.0);
                assert!(found >= added as f64, "{question} is {found}, and {added} were added");
            }
        }
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        5 => (0..REPLICAS, any::<usize>(), 0..2u8, 1..1000u64)
            .prop_map(|(at, kind, name, number)| Step::Run(at, kind, name, number)),
        4 => (0..REPLICAS, 0..REPLICAS).prop_map(|(from, to)| Step::Deliver(from, to)),
        1 => (0..REPLICAS).prop_map(Step::TakeAway),
    ];
    proptest::collection::vec(step, 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, ..ProptestConfig::default() })]

    /// Whoever has heard of what, whatever was taken away, and though clocks differ.
    #[test]
    fn what_was_written_after_an_end_is_there_unless_it_was_removed(
        early in steps(),
        late in steps(),
        ahead_ms in proptest::array::uniform3(0..MOST_AHEAD_MS),
    ) {
        let mut world = World::new(ahead_ms);
        let times = (0..).map(|step| 1 + step * LAST_END_MS / 70);
        let late_times = (0..).map(|step| LAST_END_MS + MOST_AHEAD_MS + 1 + step * 50);
        for (step, now_ms) in early.iter().zip(times).chain(late.iter().zip(late_times)) {
            match *step {
                Step::Run(at, kind, name, number) => world.run(at, kind, name, number, now_ms),
                Step::Deliver(from, to) => drop(world.deliver(from, to)),
                Step::TakeAway(at) => world.take_away(at, now_ms),
            }
        }
        world.deliver_all();
        world.check();
        for at in 0..REPLICAS {
            world.take_away(at, 1 << 30);
            world.deliver_all();
        }
        world.check();
    }
}
