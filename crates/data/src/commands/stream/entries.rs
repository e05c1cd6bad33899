//! What a stream holds: `XADD`, `XRANGE`, `XDEL`, `XTRIM` and their like.

use bytes::Bytes;
use consort_resp::Value;

use super::id::{self, Wanted};
use super::{Entry, Result, Stream, entry_values, id_value};
use crate::collection::stream::{self, Facts, Id, Numbers};
use crate::collection::{Element, End, Kind};
use crate::commands::edit::Edit;
use crate::commands::{hexadecimal, integer, is_word};
use crate::context::Context;
use crate::errors;

/// Where `~` trims, entries go by so many.
const LOT: usize = 100;
/// And no more than this at once, unless `LIMIT` says otherwise.
const MOST_TRIMMED: usize = 100 * LOT;

/// Which entries a stream keeps.
#[derive(Clone, Copy, Debug)]
enum Keeps {
    /// So many.
    Last(u64),
    /// Those from this id on.
    From(Id),
}

/// `MAXLEN` or `MINID`.
#[derive(Clone, Copy, Debug)]
struct Trim {
    keeps: Keeps,
    /// `~`: it may keep some more.
    is_near: bool,
    /// No more go at once.
    most: usize,
}

impl Trim {
    /// The entries that go, of these, which are all.
    fn surplus<'a>(&self, entries: impl Iterator<Item = Entry<'a>>, length: u64) -> Vec<Entry<'a>> {
        let in_lots = |count: usize| match self.is_near && (count as u64) < length {
            true => count - count % LOT,
            false => count,
        };
        match self.keeps {
            Keeps::Last(most) => {
                let surplus = length.saturating_sub(most).min(self.most as u64) as usize;
                entries.take(in_lots(surplus)).collect()
            }
            Keeps::From(least) => {
                let mut surplus: Vec<_> = entries.take_while(|(id, _)| *id < least).take(self.most).collect();
                surplus.truncate(in_lots(surplus.len()));
                surplus
            }
        }
    }
}

/// What `XADD` and `XTRIM` are told before the fields.
struct Options {
    /// Of `XADD`.
    id: Option<Wanted>,
    only_present: bool,
    trim: Option<Trim>,
}

impl Options {
    /// With what comes behind the id.
    fn parse(mut rest: &[Bytes], is_add: bool) -> Result<(Options, &[Bytes])> {
        let mut options = Options { id: None, only_present: false, trim: None };
        let mut limit = None;
        while let (None, Some((word, after))) = (options.id, rest.split_first()) {
            rest = after;
            match () {
                () if is_add && word == "*" => options.id = Some(Wanted::Now),
                () if !rest.is_empty() && (is_word(word, "MAXLEN") || is_word(word, "MINID")) => {
                    if options.trim.is_some() {
                        return Err(errors::TRIM_TWICE);
                    }
                    let how = rest.first().filter(|how| rest.len() > 1 && (*how == "~" || *how == "="));
                    let bound = &rest[usize::from(how.is_some())];
                    rest = &rest[1 + usize::from(how.is_some())..];
                    let keeps = match is_word(word, "MINID") {
                        true => Keeps::From(id::parse(bound, 0)?),
                        false => Keeps::Last(integer(bound)?.try_into().map_err(|_| errors::TRIM_MAXLEN)?),
                    };
                    let is_near = how.is_some_and(|how| how == "~");
                    options.trim = Some(Trim { keeps, is_near, most: usize::MAX });
                }
                () if !rest.is_empty() && is_word(word, "LIMIT") => {
                    limit = Some(usize::try_from(integer(&rest[0])?).map_err(|_| errors::TRIM_LIMIT)?);
                    rest = &rest[1..];
                }
                () if is_add && is_word(word, "NOMKSTREAM") => options.only_present = true,
                () if is_add => options.id = Some(Wanted::parse(word)?),
                () => return Err(errors::SYNTAX),
            }
        }
        match &mut options.trim {
            None if limit.is_some_and(|limit| limit > 0) => return Err(errors::LIMIT_ALONE),
            None if !is_add => return Err(errors::TRIM_MISSING),
            Some(Trim { is_near: true, most, .. }) => {
                *most = limit.map_or(MOST_TRIMMED, |limit| if limit == 0 { usize::MAX } else { limit });
            }
            _ if limit.is_some() => return Err(errors::LIMIT_EXACT),
            _ => {}
        }
        Ok((options, rest))
    }
}

pub(crate) fn xadd(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (options, fields) = Options::parse(&arguments[2..], true)?;
    let Some(wanted) = options.id.filter(|_| fields.len() >= 2 && fields.len().is_multiple_of(2)) else {
        return Err(errors::wrong_arity(context.name));
    };
    if wanted == Wanted::This(Id::FIRST) {
        return Err(errors::ID_ZERO);
    }
    let mut edit = Edit::open(context, &arguments[1], Kind::Stream)?;
    let stream = edit.found().map(Stream::of);
    if stream.is_none() && options.only_present {
        return Ok(Value::Null);
    }
    let mut facts = stream.as_ref().map_or_else(Facts::default, |stream| stream.facts);
    let id = wanted.after(facts.last, context.wall_clock_ms())?;
    facts = Facts {
        last: id,
        length: facts.length.saturating_add(1),
        added: facts.added.saturating_add(1),
        ..facts
    };
    edit.add(stream::entry(id).into(), stream::fields(fields));
    if let Some(trim) = options.trim {
        let before = stream.iter().flat_map(|stream| stream.entries(Id::FIRST, Id::LAST));
        // The new one goes, too, if all others do and none may stay.
        let surplus = trim.surplus(before.chain([(id, &[][..])]), facts.length);
        remove_first(&mut edit, &mut facts, &surplus, Some(id));
    }
    edit.set(Bytes::from_static(stream::FACTS), facts.pack());
    edit.finish(context)?;
    Ok(id_value(id))
}

/// Removes entries before which there are none; the `new` one was not there before the command.
fn remove_first<'a>(edit: &mut Edit<'a, '_>, facts: &mut Facts, entries: &[Entry<'a>], new: Option<Id>) {
    for &(id, packed) in entries {
        if new == Some(id) {
            edit.remove(stream::entry(id).into());
        } else {
            edit.remove_found(&stream::entry(id), packed, Some(End::First));
        }
    }
    facts.length = facts.length.saturating_sub(entries.len() as u64);
}

pub(crate) fn xtrim(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (options, _) = Options::parse(&arguments[2..], false)?;
    let mut edit = Edit::open(context, &arguments[1], Kind::Stream)?;
    let (Some(stream), Some(trim)) = (edit.found().map(Stream::of), options.trim) else {
        return Ok(Value::Integer(0));
    };
    let mut facts = stream.facts;
    let surplus = trim.surplus(stream.entries(Id::FIRST, Id::LAST), facts.length);
    if !surplus.is_empty() {
        remove_first(&mut edit, &mut facts, &surplus, None);
        edit.set(Bytes::from_static(stream::FACTS), facts.pack());
        edit.finish(context)?;
    }
    Ok(Value::Integer(surplus.len() as i64))
}

pub(crate) fn xdel(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let mut edit = Edit::open(context, &arguments[1], Kind::Stream)?;
    let Some(stream) = edit.found().map(Stream::of) else { return Ok(Value::Integer(0)) };
    let ids: Vec<Id> = arguments[2..].iter().map(|id| id::parse(id, 0)).collect::<Result<_>>()?;
    let mut facts = stream.facts;
    let mut deleted = 0;
    for id in ids {
        if edit.remove(stream::entry(id).into()) {
            facts.deleted = facts.deleted.max(id);
            deleted += 1;
        }
    }
    if deleted > 0 {
        facts.length = facts.length.saturating_sub(deleted);
        edit.set(Bytes::from_static(stream::FACTS), facts.pack());
        edit.finish(context)?;
    }
    Ok(Value::Integer(deleted as i64))
}

pub(crate) fn xlen(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let stream = Stream::find(context, &arguments[1])?;
    Ok(Value::Integer(stream.map_or(0, |stream| stream.facts.length) as i64))
}

pub(crate) fn xrange(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    range(context, arguments, [&arguments[2], &arguments[3]], false)
}

pub(crate) fn xrevrange(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    range(context, arguments, [&arguments[3], &arguments[2]], true)
}

fn range(
    context: &mut Context<'_>,
    arguments: &[Bytes],
    [start, end]: [&Bytes; 2],
    backwards: bool,
) -> Result {
    let (start, end) = (id::start(start)?, id::end(end)?);
    let mut most = None;
    for option in arguments[4..].chunks(2) {
        match option {
            [word, count] if is_word(word, "COUNT") => most = Some(integer(count)?),
            _ => return Err(errors::SYNTAX),
        }
    }
    let Some(stream) = Stream::find(context, &arguments[1])? else { return Ok(Value::Array(Vec::new())) };
    let most = match most {
        None => usize::MAX,
        Some(..=0) => return Ok(Value::NullArray),
        Some(most) => most as usize,
    };
    Ok(Value::Array(match backwards {
        false => entry_values(context, stream.entries(start, end).take(most)),
        true => entry_values(context, stream.entries_back(start, end).take(most)),
    }))
}

pub(crate) fn xsetid(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let last = id::parse(&arguments[2], 0)?;
    let (mut added, mut deleted) = (None, None);
    for option in arguments[3..].chunks(2) {
        match option {
            [word, count] if is_word(word, "ENTRIESADDED") => {
                added = Some(u64::try_from(integer(count)?).map_err(|_| errors::SETID_ADDED)?);
            }
            [word, id] if is_word(word, "MAXDELETEDID") => {
                deleted = Some(id::parse(id, 0)?);
                if deleted > Some(last) {
                    return Err(errors::SETID_DELETED);
                }
            }
            _ => return Err(errors::SYNTAX),
        }
    }
    let mut edit = Edit::open(context, &arguments[1], Kind::Stream)?;
    let Some(stream) = edit.found().map(Stream::of) else { return Err(errors::NO_SUCH_KEY) };
    let facts = stream.facts;
    if stream.entries_back(Id::FIRST, Id::LAST).next().is_some_and(|(top, _)| last < top) {
        return Err(errors::SETID_TOP);
    }
    if added.is_some_and(|added| added < facts.length) {
        return Err(errors::SETID_LENGTH);
    }
    // No id at all is none that was deleted.
    let deleted = deleted.filter(|id| *id > Id::FIRST).unwrap_or(facts.deleted);
    let facts = Facts { last, deleted, added: added.unwrap_or(facts.added), ..facts };
    edit.set(Bytes::from_static(stream::FACTS), facts.pack());
    edit.finish(context)?;
    Ok(Value::OK)
}

/// `XLAST key ...`: for which ids `$` stands now.
pub(crate) fn xlast(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let last = arguments[1..].iter().map(|key| {
        let stream = Stream::find(context, key)?;
        Ok(id_value(stream.map_or(Id::FIRST, |stream| stream.facts.last)))
    });
    last.collect::<Result<_>>().map(Value::Array)
}

/// `XPUT key element value ...`: for doing lost writes again (`KEYSPACE LOST`), which are about elements.
pub(crate) fn xput(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let pairs = arguments[2..].chunks_exact(2);
    if !pairs.remainder().is_empty() {
        return Err(errors::wrong_arity(context.name));
    }
    let mut edit = Edit::open(context, &arguments[1], Kind::Stream)?;
    for pair in pairs {
        let parts = hexadecimal(&pair[0]).zip(hexadecimal(&pair[1]));
        let (name, value) = parts.ok_or(errors::NOT_OF_STREAM)?;
        stream::check(&Element { name: &name, value: &value }).map_err(|_| errors::NOT_OF_STREAM)?;
        edit.set(name, value);
    }
    let length = edit.len();
    edit.finish(context)?;
    Ok(Value::Integer(length as i64))
}

/// `XTAKE key element ...`: its counterpart.
pub(crate) fn xtake(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let names = arguments[2..].iter().map(|name| hexadecimal(name).ok_or(errors::NOT_OF_STREAM));
    let names: Vec<Bytes> = names.collect::<Result<_>>()?;
    let mut edit = Edit::open(context, &arguments[1], Kind::Stream)?;
    let taken = names.into_iter().filter(|name| edit.remove(name.clone())).count();
    if taken > 0 {
        edit.finish(context)?;
    }
    Ok(Value::Integer(taken as i64))
}
