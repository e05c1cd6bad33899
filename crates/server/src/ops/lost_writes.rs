//! `KEYSPACE LOST`: the writes that failovers of a keyspace lost, wherever they are kept.
//!
//! Every node is asked, since it is the deposed primary that keeps what its successor has not. A node that cannot be reached
//! shows in the list as such. Writes of one group that have keys in common are done again together, in their order, and only
//! if each of those keys still is what it was before the first of them: nobody has changed it since.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use consort_core::{NodeId, PartitionId, Watch};
use consort_data::{Command, Homes};
use consort_replication::model::request::{Admin, Call, Reply};
use consort_resp::Value;

use crate::ops::partial;
use crate::worker::Worker;

/// So many that were done again are taken off the list at once: whoever keeps it writes all that are left anew each time.
const FORGOTTEN_AT_ONCE: usize = 1000;

/// What is to become of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// They are shown.
    List,
    /// They are done again where that is right.
    Replay,
    /// They are kept no longer.
    Discard,
}

impl Verb {
    /// The one that is spelled so.
    pub fn parse(word: &[u8]) -> Option<Verb> {
        [(&b"replay"[..], Verb::Replay), (&b"discard"[..], Verb::Discard)]
            .into_iter()
            .find_map(|(name, verb)| word.eq_ignore_ascii_case(name).then_some(verb))
    }
}

/// A write that was lost, as its keeper tells.
#[derive(Clone, Debug, PartialEq)]
struct Write {
    partition: PartitionId,
    node: NodeId,
    index: u64,
    term: u64,
    acknowledged: Value,
    found_ms: i64,
    keys: Vec<Bytes>,
    commands: Vec<Vec<Bytes>>,
    before: Option<Vec<Watch>>,
}

/// Runs the command.
pub async fn run(worker: &Rc<Worker>, keyspace: u16, key: Option<Bytes>, verb: Verb) -> Reply {
    let (mut writes, silent) = match collect(worker, keyspace).await {
        Ok(found) => found,
        Err(reply) => return reply,
    };
    writes.retain(|write| key.as_ref().is_none_or(|key| write.keys.contains(key)));
    match verb {
        Verb::List => Reply::Done(list(worker, &writes, &silent)),
        Verb::Discard => match forget(worker, &writes).await {
            Ok(number) => Reply::Done(Value::Integer(number)),
            Err(reply) => reply,
        },
        Verb::Replay => replay(worker, writes, &silent).await,
    }
}

/// What all nodes keep, and which of them do not answer.
async fn collect(worker: &Rc<Worker>, keyspace: u16) -> Result<(Vec<Write>, Vec<NodeId>), Reply> {
    let state = worker.node.context.cluster.state();
    let groups: Vec<PartitionId> =
        state.placement.groups_of(keyspace).map(|(partition, _)| partition).collect();
    let (mut writes, mut silent) = (Vec::new(), Vec::new());
    for node in &state.nodes {
        if !state.is_alive(node.id) {
            silent.push(node.id);
            continue;
        }
        for &partition in &groups {
            let call = Call::Admin(Admin::Lost { node: node.id });
            match worker.ask_and_wait(partition, call, worker.deadline()).await {
                Reply::Done(Value::Array(told)) => {
                    writes.extend(told.into_iter().filter_map(|value| understood(partition, node.id, value)));
                }
                Reply::Done(_) | Reply::Unknown(_) | Reply::Refused(_) => {
                    silent.push(node.id);
                    break;
                }
            }
        }
    }
    // The same entry may be kept by several: one that was ahead of the new primary, too, has dropped it.
    writes.sort_by_key(|write| {
        let known = matches!(write.acknowledged, Value::Integer(_)) as u8;
        (write.partition, write.term, write.index, std::cmp::Reverse((known, write.before.is_some())))
    });
    Ok((writes, silent))
}

fn understood(partition: PartitionId, node: NodeId, value: Value) -> Option<Write> {
    let Value::Array(fields) = value else { return None };
    let [index, term, acknowledged, found, keys, commands, before] = <[Value; 7]>::try_from(fields).ok()?;
    let strings = |value: Value| match value {
        Value::Array(strings) => strings
            .into_iter()
            .map(|string| match string {
                Value::Bulk(bytes) => Some(bytes),
                _ => None,
            })
            .collect::<Option<Vec<Bytes>>>(),
        _ => None,
    };
    let Value::Array(commands) = commands else { return None };
    let before = strings(before).and_then(|parts| {
        let watch = |pair: &[Bytes]| {
            let fingerprint = u128::from_le_bytes(pair[1][..].try_into().ok()?);
            Some(Watch { key: pair[0].clone(), fingerprint })
        };
        parts.chunks_exact(2).map(watch).collect()
    });
    Some(Write {
        partition,
        node,
        index: number(&index)? as u64,
        term: number(&term)? as u64,
        acknowledged,
        found_ms: number(&found)?,
        keys: strings(keys)?,
        commands: commands.into_iter().map(strings).collect::<Option<_>>()?,
        before,
    })
}

fn number(value: &Value) -> Option<i64> {
    match value {
        Value::Integer(number) => Some(*number),
        _ => None,
    }
}

fn list(worker: &Rc<Worker>, writes: &[Write], silent: &[NodeId]) -> Value {
    let state = worker.node.context.cluster.state();
    let name = |id: NodeId| match state.node(id) {
        Some(node) => Value::bulk(node.name.clone()),
        None => Value::bulk(format!("{:016x}", id.0)),
    };
    let map = |fields: Vec<(&'static str, Value)>| {
        Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
    };
    let mut shown: Vec<Value> = Vec::new();
    let mut last = None;
    for write in writes {
        let place = (write.partition, write.term, write.index);
        if last.replace(place) == Some(place) {
            continue;
        }
        let acknowledged = match write.acknowledged {
            Value::Integer(0) => "no",
            Value::Integer(_) => "yes",
            _ => "unknown",
        };
        let strings = |strings: &[Bytes]| Value::Array(strings.iter().cloned().map(Value::Bulk).collect());
        shown.push(map(vec![
            ("group", Value::bulk(format!("{:08x}", write.partition.0))),
            ("term", Value::Integer(write.term as i64)),
            ("index", Value::Integer(write.index as i64)),
            ("kept_by", name(write.node)),
            ("acknowledged", Value::bulk(acknowledged)),
            ("found_ms", Value::Integer(write.found_ms)),
            ("keys", strings(&write.keys)),
            ("commands", Value::Array(write.commands.iter().map(|command| strings(command)).collect())),
        ]));
    }
    shown.extend(silent.iter().map(|&node| map(vec![("unreachable", name(node))])));
    Value::Array(shown)
}

/// They are kept no longer. Returns how many writes that were.
async fn forget(worker: &Rc<Worker>, writes: &[Write]) -> Result<i64, Reply> {
    let mut kept: BTreeMap<(PartitionId, NodeId), Vec<(u64, u64)>> = BTreeMap::new();
    for write in writes {
        kept.entry((write.partition, write.node)).or_default().push((write.index, write.term));
    }
    for (lists_changed, ((partition, node), entries)) in kept.into_iter().enumerate() {
        let call = Call::Admin(Admin::ForgetLost { node, entries });
        match worker.ask_and_wait(partition, call, worker.deadline()).await {
            Reply::Done(_) => {}
            Reply::Refused(text) if lists_changed > 0 => {
                return Err(Reply::Unknown(partial::failed_after("only some writes were discarded", &text)));
            }
            other => return Err(other),
        }
    }
    let places = writes.iter().map(|write| (write.partition, write.term, write.index));
    Ok(places.collect::<BTreeSet<_>>().len() as i64)
}

/// What was done again is not listed any more. Returns what went wrong with that.
async fn strike_off(worker: &Rc<Worker>, done: &mut Vec<Write>) -> Option<String> {
    match forget(worker, &std::mem::take(done)).await {
        Err(Reply::Refused(text) | Reply::Unknown(text)) => {
            Some(format!("done again, but still listed: {}", partial::cause(&text)))
        }
        _ => None,
    }
}

/// Writes that have keys in common, and the keys.
type Together = (BTreeSet<Bytes>, Vec<Write>);

/// All that have keys in common with one another, or with others that have, by partition and in their order.
fn together(writes: Vec<Write>) -> Vec<(PartitionId, Together)> {
    let mut groups: Vec<(PartitionId, Together)> = Vec::new();
    let mut group_of: BTreeMap<(PartitionId, Bytes), usize> = BTreeMap::new();
    for write in writes {
        let partition = write.partition;
        let known = write.keys.iter().filter_map(|key| group_of.get(&(partition, key.clone())));
        let mut met: BTreeSet<usize> = known.copied().collect();
        // The others go to the largest one: so each write moves seldom.
        let into = met.iter().copied().max_by_key(|&group| groups[group].1.1.len()).unwrap_or(groups.len());
        if into == groups.len() {
            groups.push((partition, Together::default()));
        }
        met.remove(&into);
        let mut more: Together = (write.keys.iter().cloned().collect(), vec![write]);
        for group in met {
            let (keys, earlier) = std::mem::take(&mut groups[group].1);
            more.0.extend(keys);
            more.1.extend(earlier);
        }
        group_of.extend(more.0.iter().map(|key| ((partition, key.clone()), into)));
        groups[into].1.0.extend(more.0);
        groups[into].1.1.extend(more.1);
    }
    groups.retain(|(_, (_, writes))| !writes.is_empty());
    groups.iter_mut().for_each(|(_, (_, writes))| writes.sort_by_key(|write| (write.term, write.index)));
    groups
}

async fn replay(worker: &Rc<Worker>, mut writes: Vec<Write>, silent: &[NodeId]) -> Reply {
    // Their clients were told that they did not happen and never will. They are the last of their term, so nothing else builds upon them.
    let refused = writes.extract_if(.., |write| write.acknowledged == Value::Integer(0));
    let refused: BTreeSet<_> = refused.map(|write| (write.partition, write.term, write.index)).collect();
    // Another node may keep the same one, and not know what its client was told.
    writes.retain(|write| !refused.contains(&(write.partition, write.term, write.index)));
    let (mut replayed, mut changed, mut unclear, mut failed) = (0i64, 0i64, 0i64, Vec::new());
    let mut done = Vec::new();
    for (partition, (keys, writes)) in together(writes) {
        let mut once = writes.clone();
        once.dedup_by_key(|write| (write.term, write.index));
        let number = once.len() as i64;
        // What each key was before the first of them.
        let known = |key: &Bytes| {
            let first = once.iter().find(|write| write.keys.contains(key));
            let all = writes.iter().filter(|write| {
                first.is_some_and(|first| (first.term, first.index) == (write.term, write.index))
            });
            let mut prints = all.filter_map(|write| write.before.as_ref());
            prints.find_map(|before| before.iter().find(|watch| watch.key == *key).cloned())
        };
        let watches: Option<Vec<Watch>> = keys.iter().map(known).collect();
        let Some(watches) = watches.filter(|watches| !watches.is_empty()) else {
            unclear += number;
            continue;
        };
        let parsed = once.iter().flat_map(|write| &write.commands).map(|arguments| {
            let command = Command::lookup(arguments.first()?)?;
            Some((command, arguments.clone()))
        });
        let Some(commands) = parsed.collect::<Option<Vec<_>>>() else {
            unclear += number;
            continue;
        };
        let placement = worker.placement();
        if keys.iter().any(|key| placement.at(placement.home_of(key)) != partition) {
            failed.push("a keyspace was made that some of its keys belong to: it stays listed".to_owned());
            continue;
        }
        let call = Call::Transaction { commands, watches };
        match worker.ask_and_wait(partition, call, worker.deadline()).await {
            Reply::Done(Value::NullArray) => changed += number,
            Reply::Done(answer) => {
                if let Some(error) = error_in(&answer) {
                    // If others of them are done, the next time the keys have changed: none is done twice.
                    failed.push(error.to_owned());
                    continue;
                }
                replayed += number;
                done.extend(writes);
                if done.len() >= FORGOTTEN_AT_ONCE {
                    failed.extend(strike_off(worker, &mut done).await);
                }
            }
            Reply::Refused(text) => failed.push(text),
            Reply::Unknown(text) => failed.push(format!("UNKNOWN {text}")),
        }
    }
    failed.extend(strike_off(worker, &mut done).await);
    let failed = failed.into_iter().map(Value::bulk).collect();
    let fields = [
        ("replayed", Value::Integer(replayed)),
        ("changed_since", Value::Integer(changed)),
        ("cannot_tell", Value::Integer(unclear)),
        ("refused", Value::Integer(refused.len() as i64)),
        ("failed", Value::Array(failed)),
        ("unreachable_nodes", Value::Integer(silent.len() as i64)),
    ];
    Reply::Done(Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect()))
}

/// What went wrong with commands of a transaction, by the answer to `EXEC`: that is done, whatever became of them.
fn error_in(answer: &Value) -> Option<&str> {
    match answer {
        Value::Error(text) => Some(text),
        Value::Array(answers) => answers.iter().find_map(error_in),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It stays on the list.
    #[test]
    fn a_write_whose_command_fails_is_not_done_again() {
        let failed = Value::error("ERR the changes of the transaction are too large");
        for answer in [failed.clone(), Value::Array(vec![Value::OK, failed])] {
            assert!(error_in(&answer).is_some_and(|text| text.contains("too large")), "{answer:?}");
        }
        assert_eq!(error_in(&Value::Array(vec![Value::OK, Value::Null, Value::bulk("ERR")])), None);
    }

    fn write(partition: u32, index: u64, keys: &[&'static str]) -> Write {
        Write {
            partition: PartitionId(partition),
            node: NodeId(1),
            index,
            term: 1,
            acknowledged: Value::Integer(1),
            found_ms: 0,
            keys: keys.iter().map(|key| Bytes::from_static(key.as_bytes())).collect(),
            commands: Vec::new(),
            before: None,
        }
    }

    #[test]
    fn writes_that_have_keys_in_common_by_way_of_others_are_done_again_together_and_in_order() {
        let writes = vec![
            write(1, 1, &["a"]),
            write(1, 2, &["b"]),
            write(1, 3, &["c"]),
            write(1, 4, &["b", "a"]),
            write(1, 5, &["a"]),
            write(2, 6, &["a"]),
        ];
        let groups = together(writes).into_iter().map(|(partition, (keys, writes))| {
            let indices: Vec<u64> = writes.iter().map(|write| write.index).collect();
            (partition.0, keys.len(), indices)
        });
        let expected = [(1, 2, vec![1, 2, 4, 5]), (1, 1, vec![3]), (2, 1, vec![6])];
        assert_eq!(groups.collect::<BTreeSet<_>>(), BTreeSet::from(expected));
    }

    /// There may be as many as a primary took while it was alone.
    #[test]
    fn a_long_list_is_parted_soon() {
        const KEYS: [&str; 4] = ["a", "b", "c", "d"];
        let name = |index: u64| Bytes::from(format!("{}{index}", KEYS[(index % 4) as usize]));
        let writes = (0..100_000).map(|index| Write { keys: vec![name(index)], ..write(1, index, &[]) });
        assert_eq!(together(writes.collect()).len(), 100_000);
    }
}
