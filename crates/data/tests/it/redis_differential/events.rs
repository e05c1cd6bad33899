//! What is told of changed keys, against a real Redis.

use bytes::Bytes;
use consort_data::events::Wanted;
use consort_resp::Value;

use crate::redis_differential::agree::agree;
use crate::redis_differential::generator::{Random, generate};
use crate::redis_differential::ours::{Ours, command};
use crate::redis_differential::redis::Redis;
use crate::redis_differential::{settle, show};

const COMMANDS: usize = 20_000;

/// The differences that `docs/commands.md` lists.
fn is_meant(
    arguments: &[Bytes],
    has_changed: bool,
    ours: &[(Bytes, Bytes)],
    theirs: &[(Bytes, Bytes)],
) -> bool {
    let name = command(arguments).name;
    let without = |told: &[(Bytes, Bytes)], event: &str| -> Vec<(Bytes, Bytes)> {
        told.iter().filter(|(_, name)| name != event).cloned().collect()
    };
    match name {
        _ if !has_changed => ours.is_empty(),
        // With an expiry in the past it deletes the key at once.
        "set" => without(ours, "del").is_empty() && !ours.is_empty(),
        // An entry that is trimmed at once was never there.
        "xadd" => ours == without(theirs, "xtrim"),
        // Only XGROUP tells of a new consumer.
        "xreadgroup" | "xclaim" | "xautoclaim" => ours == without(theirs, "xgroup-createconsumer"),
        _ => false,
    }
}

/// The messages up to the end of a command, as `name key`, by key.
fn told(listener: &mut Redis) -> Vec<(Bytes, Bytes)> {
    let mut told = Vec::new();
    loop {
        let Value::Array(words) = listener.read() else { panic!("a message") };
        let [_, _, Value::Bulk(channel), Value::Bulk(key)] = &words[..] else {
            panic!("a message of a pattern")
        };
        match channel.strip_prefix(b"__keyevent@0__:") {
            Some(name) => told.push((key.clone(), Bytes::copy_from_slice(name))),
            None => break,
        }
    }
    // Those ends that lie in the past; and `MSET` tells of a key as often as it is named.
    told.retain(|(_, name)| name != "expired");
    told.dedup();
    told.sort_by(|(one, _), (other, _)| one.cmp(other));
    told
}

#[test]
fn the_same_is_told_of_changed_keys() {
    let Some(mut redis) = Redis::start() else {
        println!("skipped: there is no redis-server on the PATH");
        return;
    };
    let mut listener = redis.connect();
    redis.ask_words("CONFIG SET notify-keyspace-events EAn");
    listener.ask_words("PSUBSCRIBE *");
    let (mut random, mut ours, mut compared, mut untold) = (Random::new(7), Ours::new(false), 0, 0);
    ours.tells = Wanted::parse("EAn").expect("letters");
    for _ in 0..COMMANDS {
        let arguments = generate(&mut random);
        // Sums of decimals may differ in the last place.
        if command(&arguments).name.ends_with("incrbyfloat") {
            continue;
        }
        let position = ours.position;
        let replies = (ours.run(&arguments), redis.ask(&arguments));
        assert!(agree(&arguments, &replies.0, &replies.1), "{}: {replies:?}", show(&arguments));
        redis.ask_words("PUBLISH end x");
        let theirs = told(&mut listener);
        if command(&arguments).name.starts_with('x') {
            settle(&mut redis, &arguments, &replies.0, &replies.1);
            redis.ask_words("PUBLISH end x");
            told(&mut listener);
        }
        let mut mine: Vec<_> =
            ours.happened.drain(..).map(|of| (of.key, Bytes::from_static(of.name.as_bytes()))).collect();
        mine.sort_by(|(one, _), (other, _)| one.cmp(other));
        compared += usize::from(mine == theirs && !mine.is_empty());
        untold += usize::from(mine.is_empty() && !theirs.is_empty());
        assert!(
            mine == theirs || is_meant(&arguments, ours.position > position, &mine, &theirs),
            "{}\n  ours:  {mine:?}\n  Redis: {theirs:?}",
            show(&arguments)
        );
        ours.apply_but(random.below(30));
    }
    assert!(
        compared > COMMANDS / 5 && untold < COMMANDS / 50,
        "{compared} told the same, {untold} only in Redis"
    );
}
