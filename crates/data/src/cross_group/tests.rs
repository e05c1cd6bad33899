//! Runs executions against tables, without replication.

use proptest::prelude::*;

use super::*;
use crate::database::Selection;
use crate::errors;
use crate::events::NotificationFilter;
use crate::location::SingleLocation;
use crate::slot::SLOTS;

const GROUPS: u16 = 4;
const WIDTH: u16 = SLOTS / GROUPS;
const NOW_MS: u64 = 1_000_000;

type Commands = Vec<(&'static Command, Vec<Bytes>)>;

impl Groups for SingleLocation {
    fn exact(&self) -> &dyn KeyLocator {
        &|slot: u16| u32::from(slot / WIDTH)
    }

    fn starts_under(&self, _: &[u8]) -> Vec<KeyLocation> {
        (0..GROUPS).map(|group| KeyLocation { keyspace: 0, slot: group * WIDTH }).collect()
    }
}

/// A tilde stands for a space within an argument.
fn parse(lines: &[impl AsRef<str>]) -> Commands {
    let parse = |line: &str| {
        let mut arguments = Vec::from_iter(line.split(' ').map(|word| Bytes::from(word.replace('~', " "))));
        let command = Command::lookup(&arguments[0]).unwrap();
        Selection { count: 2, ..Selection::default() }.qualify(command, &mut arguments);
        (command, arguments)
    };
    lines.iter().map(|line| parse(line.as_ref())).collect()
}

fn stamp(time_ms: u64) -> Stamp {
    Stamp { time_ms, notify: NotificationFilter::CHANGES, ..Stamp::default() }
}

struct Cluster {
    tables: Vec<Table>,
    max_entry_bytes: usize,
    /// Until a restart, steps run this long before the time of their transaction.
    lag_ms: u64,
    rounds: usize,
    events: Vec<(Bytes, &'static str)>,
}

impl Cluster {
    fn new() -> Cluster {
        let tables = (0..GROUPS).map(|group| Table::with_slots(group * WIDTH, (group + 1) * WIDTH - 1));
        Cluster {
            tables: tables.collect(),
            max_entry_bytes: usize::MAX,
            lag_ms: 0,
            rounds: 0,
            events: Vec::new(),
        }
    }

    fn run(&mut self, commands: &Commands, time_ms: u64) -> Value {
        let commands = Vec::from_iter(commands.iter().map(|(command, arguments)| (*command, &arguments[..])));
        let mut execution = Execution::new(&commands, &[], stamp(time_ms - self.lag_ms));
        let mut steps_ms = execution.time_ms();
        let mut shares: BTreeMap<u32, (Share, LockSet)> = BTreeMap::new();
        (self.rounds, self.events) = (0, Vec::new());
        let replies = loop {
            let valid_until_ms = Cell::new(u64::MAX);
            let run = |(group, (valid, steps)): (u32, (u32, Vec<Step>))| {
                let (share, locks) = shares.entry(group).or_default();
                let mut view = View::new(&self.tables[group as usize], None, steps_ms);
                view.valid_until_ms = Some(&valid_until_ms);
                view.max_entry_bytes = self.max_entry_bytes;
                steps.iter().for_each(|step| locks.add_step(step, &view));
                share.keep(valid);
                (group, share.run(&steps, (&view, 0), &|_| true).0)
            };
            match execution.advance(&SingleLocation) {
                Progress::Steps(steps) => execution.on_replies(steps.into_iter().map(run).collect()),
                Progress::Restarted => {
                    steps_ms = execution.time_ms();
                    continue;
                }
                Progress::Done(replies) => break replies,
                Progress::Failed(error) => return error,
            }
            execution.on_validity(Validity { from_ms: time_ms, until_ms: valid_until_ms.get() });
            self.rounds += 1;
        };
        for (group, used) in execution.uses() {
            let ((share, locks), table) = (shares.get_mut(&group).unwrap(), &mut self.tables[group as usize]);
            share.keep(used.steps);
            assert_eq!(used.has_written, !share.changes().is_empty());
            let prepared = replay(share.changes(), &View::new(table, None, time_ms), &stamp(time_ms));
            self.events.extend(prepared.events.into_iter().map(|event| (event.key, event.name)));
            let Some(mutation) = prepared.mutation else { continue };
            for key in mutation.operations().map(|operation| operation.unwrap().key()) {
                assert!(locks.is_whole || locks.keys.contains(&(lock_of(key.unwrap()), true)), "{key:?}");
            }
            table.apply(&mutation).unwrap();
        }
        Value::Array(replies)
    }
}

/// `@` stands for any key.
const TEMPLATES: &str = "SET @ 1|SET @ 2 PX 25|PEXPIRE @ 35|RPUSH @ a b c|RPUSH @ d|SADD @ a b|SADD @ b c|\
    ZADD @ 1 a 2 b|HSET @ f 1 g 2|HPEXPIRE @ 15 FIELDS 1 f|PFADD @ a b|XADD @ * f v|GEOADD @ 1 1 a|\
    XGROUP CREATE @ g 0 MKSTREAM|MSET @ 1 @ 2|MSETNX @ 1 @ 2|MSETEX 2 @ 1 @ 2 PX 25|MSETEX 2 @ 1 @ 2 KEEPTTL|\
    MGET @ @ @|DEL @ @|EXISTS @ @|RENAME @ @|RENAMENX @ @|COPY @ @|COPY @ @ DB 1|COPY @ @ REPLACE|MOVE @ 1|\
    LMOVE @ @ LEFT RIGHT|LMOVE @ @ UP RIGHT|RPOPLPUSH @ @|BLMOVE @ @ RIGHT LEFT 0|BRPOPLPUSH @ @ x|\
    BLPOP @ @ @ 0|LMPOP 2 @ @ RIGHT COUNT 2|BZPOPMIN @ @ 1|BZMPOP 0 2 @ @ MAX|SMOVE @ @ b|SINTERCARD 2 @ @|\
    SUNIONSTORE @ @ @|SDIFFSTORE @ @ @|ZUNIONSTORE @ 2 @ @|ZINTER 2 @ @ WITHSCORES|ZRANGESTORE @ @ 0 0|\
    BITOP OR @ @ @|LCS @ @|PFMERGE @ @|PFCOUNT @ @|SORT @ ALPHA GET * GET *->f|SORT @ BY * STORE @|\
    GEOSEARCHSTORE @ @ FROMLONLAT 1 1 BYRADIUS 1 km|XREAD STREAMS @ @ 0 0|\
    XREADGROUP GROUP g c STREAMS @ @ > >|PTTL @|HPTTL @ FIELDS 1 f|HLEN @|PERSIST @|PEXPIREAT @ 1000095|XINFO CONSUMERS @ g|\
    EVAL return~redis.call('set',KEYS[1],math.floor(redis.call('time')[2]/1000)) 1 @|DBSIZE|FLUSHDB|OBJECT HELP|\
    EVAL redis.call('set',KEYS[1],5)~return~redis.call('incr',ARGV[1]) 1 @ @|\
    EVAL local~k=redis.pcall('lpop',KEYS[1])~if~type(k)=='string'~then~return~redis.call('del',k)~end 1 @|\
    EVAL return~#redis.call('keys','*') 1 @";

fn command() -> impl Strategy<Value = String> {
    let keys = proptest::collection::vec(proptest::sample::select(vec!["a", "b", "c", "d", "e"]), 3);
    (proptest::sample::select(Vec::from_iter(TEMPLATES.split('|'))), keys)
        .prop_map(|(text, keys)| keys.iter().fold(text.to_owned(), |text, key| text.replacen('@', key, 1)))
}

proptest! {
    #[test]
    fn several_groups_behave_like_one(
        transactions in proptest::collection::vec(proptest::collection::vec(command(), 1..6), 1..40),
        lag_ms in 0..10u64,
    ) {
        let (mut cluster, mut table) = (Cluster { lag_ms, ..Cluster::new() }, Table::new());
        // Commands differ in when they delete expired keys that they do not need.
        let reads = parse(&["a", "b", "c", "d", "e"].map(|key| format!("DUMP {key}")));
        let expiries = parse(&["a", "b", "c", "d", "e"].map(|key| format!("PEXPIRETIME {key}")));
        for (time_ms, lines) in (NOW_MS..).step_by(10).zip(&transactions) {
            for commands in [&parse(lines), &reads, &expiries] {
                let mut view = View::new(&table, None, time_ms);
                view.locator = &SingleLocation;
                let expected = crate::prepare_transaction(commands, &[], &view, &stamp(time_ms));
                prop_assert_eq!(cluster.run(commands, time_ms), expected.reply, "{:?}", lines);
                let mut events = Vec::from_iter(expected.events.into_iter().map(|event| (event.key, event.name)));
                for events in [&mut events, &mut cluster.events] {
                    events.retain(|(_, name)| !name.ends_with("expired"));
                    events.sort_by_key(|(key, _)| key.clone());
                }
                prop_assert_eq!(&cluster.events, &events, "{:?}", lines);
                expected.mutation.iter().for_each(|mutation| table.apply(mutation).unwrap());
            }
        }
    }
}

fn script(cluster: &mut Cluster, source: &str) -> Value {
    match cluster.run(&parse(&[format!("EVAL {} 0", source.replace(' ', "~"))]), NOW_MS) {
        Value::Array(mut replies) => replies.remove(0),
        error => error,
    }
}

#[test]
fn loops_need_few_round_trips() {
    let mut cluster = Cluster::new();
    for body in [
        "redis.call('set', 'k' .. i, i)",
        "redis.call('set', 'copy' .. i, redis.call('get', 'k' .. i) or 0)",
        "if redis.call('exists', 'k' .. i) == 1 then redis.call('del', 'k' .. i) end",
    ] {
        assert_eq!(script(&mut cluster, &format!("for i = 1, 5000 do {body} end")), Value::Null);
        assert!(cluster.rounds < 40, "{body}: {}", cluster.rounds);
    }
    assert_eq!(script(&mut cluster, "return redis.call('get', 'copy4321')"), Value::bulk("4321"));
    let count = "local cursor, keys = '0', 0 repeat local page = redis.call('scan', cursor, 'count', 500) \
        cursor, keys = page[1], keys + #page[2] until cursor == '0' return keys";
    assert_eq!(script(&mut cluster, count), Value::Integer(5000));
}

#[test]
fn wrong_guesses_have_no_effect() {
    let mut cluster = Cluster::new();
    cluster.run(&parse(&["SET a 1", "SET b 1", "SET c 1"]), NOW_MS);
    assert_eq!(cluster.rounds, 1);
    for wrong in ["redis.call('del', 'b', 'a')", "redis.call('flushall')", "while true do end", "error('x')"]
    {
        let source = format!("if not redis.call('get', 'a') then {wrong} end return redis.call('dbsize')");
        assert_eq!(script(&mut cluster, &source), Value::Integer(3), "{wrong}");
    }
}

#[test]
fn only_commands_on_whole_values_have_a_size_limit() {
    let mut cluster = Cluster::new();
    script(&mut cluster, "for i = 1, 500 do redis.call('rpush', 'a', i) redis.call('sadd', 'c', i) end");
    cluster.max_entry_bytes = 1000;
    assert_eq!(cluster.run(&parse(&["LPOP a", "RENAME a b"]), NOW_MS), errors::TOO_LARGE_TO_SEND);
    let replies = cluster.run(&parse(&["LMOVE a b LEFT LEFT", "SMOVE c d 7"]), NOW_MS);
    assert_eq!(replies, Value::Array(vec![Value::bulk("1"), Value::Integer(1)]));
}

#[test]
fn restart_adds_few_round_trips_and_none_if_the_time_does_not_matter() {
    for (call, added) in [
        ("'mget', job, 'lasting'", 0),
        ("'set', job, 1, 'px', 50", 1),
        ("'set', job, redis.call('pttl', 'lasting')", 2),
        ("'set', job, redis.call('xadd', 's', '*', 'f', 'v')", 2),
    ] {
        let [prompt, late] = [0, 5].map(|lag_ms| {
            let mut cluster = Cluster { lag_ms, ..Cluster::new() };
            script(&mut cluster, "for i = 1, 50 do redis.call('rpush', 'due', i) end");
            cluster.run(&parse(&["SET lasting 1 PX 100"]), NOW_MS);
            // The first round trip must not use the time, or the restart would come before the loop.
            let start = "if not redis.call('get', 'lasting') then return end";
            let source = format!(
                "{start} for i = 1, 50 do local job = redis.call('lpop', 'due') redis.call({call}) end"
            );
            assert_eq!(script(&mut cluster, &source), Value::Null);
            cluster.rounds
        });
        assert!(late <= prompt + added, "{call}: {late} round trips instead of {prompt}");
    }
}
