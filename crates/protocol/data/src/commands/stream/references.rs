//! `XDELEX` and `XACKDEL`: deletion with a policy for consumer group references.

use bytes::Bytes;
use consort_resp::Value;

use super::group::release;
use super::{Result, Stream, id};
use crate::collection::Kind;
use crate::collection::stream::{self, Id, StreamMetadata, VarintFields};
use crate::commands::edit::Edit;
use crate::commands::is_word;
use crate::context::Context;
use crate::errors;
use crate::number::parse_integer;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Policy {
    /// `KEEPREF`: references remain and are reported as deleted.
    KeepRef,
    DelRef,
    /// `ACKED`: delete only if every group has acknowledged the entry.
    Acked,
}

impl Policy {
    pub fn parse(word: &Bytes) -> Option<Policy> {
        let names = [("KEEPREF", Policy::KeepRef), ("DELREF", Policy::DelRef), ("ACKED", Policy::Acked)];
        names.into_iter().find(|(name, _)| is_word(word, name)).map(|(_, policy)| policy)
    }
}

/// `[KEEPREF|DELREF|ACKED] IDS numids id ...`, in either order.
fn parse(mut rest: &[Bytes]) -> Result<(Policy, Vec<Id>)> {
    let (mut policy, mut ids) = (None, &rest[..0]);
    while let [word, after @ ..] = rest {
        rest = after;
        match Policy::parse(word) {
            Some(_) if policy.is_some() => return Err(errors::SYNTAX),
            Some(named) => policy = Some(named),
            None if is_word(word, "IDS") && !rest.is_empty() => {
                let count = parse_integer(&rest[0]).and_then(|count| usize::try_from(count).ok());
                let count = count.filter(|count| *count > 0).ok_or(errors::NUMIDS_POSITIVE)?;
                (ids, rest) = rest[1..].split_at_checked(count).ok_or(errors::NUMIDS_DIFFER)?;
            }
            None => return Err(errors::SYNTAX),
        }
    }
    if ids.is_empty() {
        return Err(errors::SYNTAX);
    }
    Ok((policy.unwrap_or(Policy::KeepRef), ids.iter().map(|id| id::parse(id, 0)).collect::<Result<_>>()?))
}

const NOT_FOUND: Value = Value::Integer(-1);
const DELETED: Value = Value::Integer(1);
const STILL_REFERENCED: Value = Value::Integer(2);

pub(crate) fn xdelex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (policy, ids) = parse(&arguments[2..])?;
    delete(context, &arguments[1], None, policy, &ids)
}

pub(crate) fn xackdel(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (policy, ids) = parse(&arguments[3..])?;
    delete(context, &arguments[1], Some(&arguments[2]), policy, &ids)
}

/// With `ack_group`, only that group's pending entries are considered, and they are acknowledged.
fn delete(
    context: &mut Context<'_>,
    key: &Bytes,
    ack_group: Option<&Bytes>,
    policy: Policy,
    ids: &[Id],
) -> Result {
    let mut edit = Edit::open(context, key, Kind::Stream)?;
    let none = || Ok(Value::Array(ids.iter().map(|_| NOT_FOUND).collect()));
    let Some(stream) = edit.found().map(Stream::new) else { return none() };
    let ack_group = match ack_group.map(|name| stream.group(name)) {
        Some(None) => return none(),
        group => group.flatten(),
    };
    let groups: Vec<_> = stream.groups().map(|(_, group)| group).collect();
    let mut metadata = stream.metadata;
    let mut delete = |&id: &Id| {
        if ack_group.is_some_and(|group| !release(&mut edit, group.number, id)) {
            return NOT_FOUND;
        }
        if policy == Policy::DelRef {
            for group in &groups {
                release(&mut edit, group.number, id);
            }
        }
        let is_acked = |group: &stream::Group| {
            group.last >= id && edit.get(&stream::pending(group.number, id)).is_none()
        };
        if policy == Policy::Acked && !groups.iter().all(is_acked) {
            return STILL_REFERENCED;
        }
        if !edit.remove(stream::entry(id).into()) {
            // As in Redis, acknowledging an entry that is already gone counts as a deletion.
            return if ack_group.is_some() { DELETED } else { NOT_FOUND };
        }
        metadata = StreamMetadata {
            length: metadata.length.saturating_sub(1),
            deleted: metadata.deleted.max(id),
            ..metadata
        };
        DELETED
    };
    let results = ids.iter().map(&mut delete).collect();
    edit.set(Bytes::from_static(stream::METADATA), metadata.pack());
    edit.finish(context)?;
    Ok(Value::Array(results))
}
