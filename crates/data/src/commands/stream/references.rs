//! Entries that are deleted with regard to who has them: `XDELEX` and `XACKDEL`.

use bytes::Bytes;
use consort_resp::Value;

use super::group::release;
use super::{Result, Stream, id};
use crate::collection::Kind;
use crate::collection::stream::{self, Facts, Id, Numbers};
use crate::commands::edit::Edit;
use crate::commands::is_word;
use crate::context::Context;
use crate::errors;
use crate::number::parse_integer;

/// What is done about consumers that have an entry.
#[derive(Clone, Copy, PartialEq)]
enum Policy {
    /// Nothing: they are told that it was deleted.
    Keep,
    /// They have it no longer.
    Drop,
    /// It is deleted only if every group is done with it.
    WhenDone,
}

/// `[KEEPREF|DELREF|ACKED] IDS numids id ...`, in either order.
fn parse(mut rest: &[Bytes]) -> Result<(Policy, Vec<Id>)> {
    let (mut policy, mut ids) = (Policy::Keep, &rest[..0]);
    while let [word, after @ ..] = rest {
        rest = after;
        match () {
            () if is_word(word, "KEEPREF") => policy = Policy::Keep,
            () if is_word(word, "DELREF") => policy = Policy::Drop,
            () if is_word(word, "ACKED") => policy = Policy::WhenDone,
            () if is_word(word, "IDS") && !rest.is_empty() => {
                let count = parse_integer(&rest[0]).and_then(|count| usize::try_from(count).ok());
                let count = count.filter(|count| *count > 0).ok_or(errors::NUMIDS_POSITIVE)?;
                (ids, rest) = rest[1..].split_at_checked(count).ok_or(errors::NUMIDS_DIFFER)?;
            }
            () => return Err(errors::SYNTAX),
        }
    }
    if ids.is_empty() {
        return Err(errors::SYNTAX);
    }
    Ok((policy, ids.iter().map(|id| id::parse(id, 0)).collect::<Result<_>>()?))
}

/// What became of an entry.
const NONE: Value = Value::Integer(-1);
const DELETED: Value = Value::Integer(1);
const STAYS: Value = Value::Integer(2);

pub(crate) fn xdelex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (policy, ids) = parse(&arguments[2..])?;
    delete(context, &arguments[1], None, policy, &ids)
}

pub(crate) fn xackdel(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (policy, ids) = parse(&arguments[3..])?;
    delete(context, &arguments[1], Some(&arguments[2]), policy, &ids)
}

/// Deletes entries. If a group is named, only those that its consumers have, who are done with them.
fn delete(context: &mut Context<'_>, key: &Bytes, of: Option<&Bytes>, policy: Policy, ids: &[Id]) -> Result {
    let mut edit = Edit::open(context, key, Kind::Stream)?;
    let none = || Ok(Value::Array(ids.iter().map(|_| NONE).collect()));
    let Some(stream) = edit.found().map(Stream::of) else { return none() };
    let of = match of.map(|name| stream.group(name)) {
        Some(None) => return none(),
        group => group.flatten(),
    };
    let groups: Vec<_> = stream.groups().map(|(_, group)| group).collect();
    let mut facts = stream.facts;
    let mut delete = |&id: &Id| {
        if of.is_some_and(|group| !release(&mut edit, group.number, id)) {
            return NONE;
        }
        if policy == Policy::Drop {
            for group in &groups {
                release(&mut edit, group.number, id);
            }
        }
        let is_done = |group: &stream::Group| {
            group.last >= id && edit.get(&stream::pending(group.number, id)).is_none()
        };
        if edit.get(&stream::entry(id)).is_none() {
            return NONE;
        }
        if policy == Policy::WhenDone && !groups.iter().all(is_done) {
            return STAYS;
        }
        edit.remove(stream::entry(id).into());
        facts = Facts { length: facts.length.saturating_sub(1), deleted: facts.deleted.max(id), ..facts };
        DELETED
    };
    let became = ids.iter().map(&mut delete).collect();
    edit.set(Bytes::from_static(stream::FACTS), facts.pack());
    edit.finish(context)?;
    Ok(Value::Array(became))
}
