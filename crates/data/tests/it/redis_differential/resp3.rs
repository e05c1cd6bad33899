//! The types of replies in RESP3: maps, sets, doubles and nulls where Redis sends them.

use std::collections::{BTreeMap, BTreeSet};

use consort_resp::{Protocol, Value};

use crate::redis_differential::agree::sent_in;
use crate::redis_differential::generator::{Random, generate, name_of};
use crate::redis_differential::ours::Ours;
use crate::redis_differential::redis::Redis;
use crate::redis_differential::{settle, show};

const COMMANDS: usize = 10_000;

/// The types in a reply, without values, lengths and order; those are compared in RESP2.
fn types(reply: &Value) -> String {
    let distinct = |values: &mut dyn Iterator<Item = &Value>| values.map(types).collect::<BTreeSet<_>>();
    match reply {
        Value::Array(values) => format!("array{:?}", distinct(&mut values.iter())),
        Value::Set(values) => format!("set{:?}", distinct(&mut values.iter())),
        Value::Map(pairs) => format!("map{:?}", distinct(&mut pairs.iter().map(|(_, value)| value))),
        other => format!("{:?}", std::mem::discriminant(other)),
    }
}

#[test]
fn replies_have_the_types_that_redis_gives_them() {
    let Some(mut redis) = Redis::start() else {
        println!("skipped: there is no redis-server on the PATH");
        return;
    };
    redis.ask_words("HELLO 3");
    let (mut random, mut ours, mut differences) = (Random::new(3), Ours::new(false), BTreeMap::new());
    for _ in 0..COMMANDS {
        let arguments = generate(&mut random);
        let (mine, theirs) = (sent_in(&ours.run(&arguments), Protocol::Resp3), redis.ask(&arguments));
        // Redis 7.0 does not always know the lag of a group, and sends null for it.
        let is_excused = name_of(&arguments) == "xinfo";
        let is_same = match is_excused {
            true => std::mem::discriminant(&mine) == std::mem::discriminant(&theirs),
            false => types(&mine) == types(&theirs) || theirs.is_error(),
        };
        if !is_same {
            let difference = format!("{}: ours {mine:?}, Redis {theirs:?}", show(&arguments));
            differences.entry(name_of(&arguments)).or_insert(difference);
        }
        settle(&mut redis, &arguments, &mine, &theirs);
        ours.apply_but(0);
    }
    assert!(differences.is_empty(), "{differences:#?}");
}
