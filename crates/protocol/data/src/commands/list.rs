//! List commands. Blocking commands such as `BLPOP` make a single attempt here, as they do inside a
//! transaction; the server retries them (see `blocking`).

use bytes::Bytes;
use consort_resp::Value;

use super::edit::{Edit, try_rewrite};
use super::{decode_hex, element_range, integer, is_word};
use crate::collection::{Criterion, Element, End, Kind, Selector, position};
use crate::context::Context;
use crate::database::shared_name_of;
use crate::errors;
use crate::mutation::encode_hex;
use crate::number::parse_integer;

type Result<T = Value> = std::result::Result<T, Value>;

/// The least size of a position.
const POSITION_BYTES: usize = size_of::<u64>();

fn parse_end(word: &Bytes) -> Result<End> {
    match () {
        () if is_word(word, "LEFT") => Ok(End::First),
        () if is_word(word, "RIGHT") => Ok(End::Last),
        () => Err(errors::SYNTAX),
    }
}

struct List<'a, 'k> {
    edit: Edit<'a, 'k>,
    /// The current positions of both ends, looked up lazily.
    ends: [Option<Vec<u8>>; 2],
}

impl<'a, 'k> List<'a, 'k> {
    fn open(context: &mut Context<'a>, key: &'k Bytes) -> Result<Self> {
        Ok(List { edit: Edit::open(context, key, Kind::List)?, ends: [None, None] })
    }

    fn push(&mut self, context: &Context<'_>, end: End, value: &Bytes) {
        if self.ends[end as usize].is_none() {
            self.ends[end as usize] = self.first_from(end).map(|element| element.name.to_vec());
        }
        let position = context.pushed_position(self.ends[end as usize].as_deref(), end);
        if self.ends[end as usize].is_none() {
            self.ends = [Some(position.clone()), Some(position.clone())];
        }
        self.ends[end as usize] = Some(position.clone());
        self.edit.add(Bytes::from(position), value.clone());
    }

    /// Pops up to `count` of the elements that existed before the command.
    fn pop(&mut self, context: &Context<'_>, end: End, count: usize) -> Result<Vec<Bytes>> {
        let popped: Vec<_> =
            self.iter_from(end).take(count).take_while(|one| context.has_room(one.value.len())).collect();
        context.reserve([0])?;
        self.remove(end, popped.len(), popped.iter().copied());
        Ok(popped.iter().map(|element| copy(element.value)).collect())
    }

    /// Removes the first `count` of `elements`, which start at `end`.
    fn remove(&mut self, end: End, count: usize, elements: impl Iterator<Item = Element<'a>>) {
        let elements = elements.take(count);
        match self.edit.is_large_removal(count, count * POSITION_BYTES) {
            true => self.edit.remove_selected(count, &spanning(elements)),
            false => {
                elements.for_each(|element| self.edit.remove_existing(element.name, element.value, Some(end)))
            }
        }
    }

    fn first_from(&self, end: End) -> Option<Element<'a>> {
        self.iter_from(end).next()
    }

    /// Iterates from one end over the elements that existed before the command.
    fn iter_from(&self, end: End) -> impl Iterator<Item = Element<'a>> + use<'a> {
        let elements = self.edit.found().map(|found| match end {
            End::First => found.elements(),
            End::Last => found.elements_reversed(),
        });
        elements.into_iter().flatten()
    }
}

/// Selects the positions from the first to the last of `elements`, which may be in either order.
fn spanning<'a>(elements: impl Iterator<Item = Element<'a>>) -> Selector<'a> {
    let mut names = elements.map(|element| element.name);
    let first = names.next().unwrap_or_default();
    let last = names.last().unwrap_or(first);
    Selector::new(Kind::List, Criterion::Name, [first.min(last), first.max(last)])
}

pub(super) fn positions(context: &Context<'_>) -> impl Iterator<Item = Vec<u8>> {
    let first = context.pushed_position(None, End::Last);
    std::iter::successors(Some(first), |last| Some(context.pushed_position(Some(last), End::Last)))
}

pub(crate) fn lpush(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    push(context, arguments, End::First, false)
}

pub(crate) fn rpush(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    push(context, arguments, End::Last, false)
}

pub(crate) fn lpushx(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    push(context, arguments, End::First, true)
}

pub(crate) fn rpushx(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    push(context, arguments, End::Last, true)
}

fn push(context: &mut Context<'_>, arguments: &[Bytes], end: End, only_if_exists: bool) -> Result {
    let mut list = List::open(context, &arguments[1])?;
    if only_if_exists && list.edit.found().is_none() {
        return Ok(Value::Integer(0));
    }
    arguments[2..].iter().for_each(|value| list.push(context, end, value));
    let length = list.edit.len();
    list.edit.finish(context)?;
    Ok(Value::Integer(length as i64))
}

pub(crate) fn lpop(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    pop(context, arguments, End::First)
}

pub(crate) fn rpop(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    pop(context, arguments, End::Last)
}

fn pop(context: &mut Context<'_>, arguments: &[Bytes], end: End) -> Result {
    let count = match &arguments[2..] {
        [] => None,
        [count] => match parse_integer(count).map(usize::try_from) {
            Some(Ok(count)) => Some(count),
            _ => return Err(errors::MUST_BE_POSITIVE),
        },
        _ => return Err(errors::wrong_arity(context.name)),
    };
    let mut list = List::open(context, &arguments[1])?;
    if list.edit.found().is_none() {
        return Ok(if count.is_some() { Value::NullArray } else { Value::Null });
    }
    let mut popped = list.pop(context, end, count.unwrap_or(1))?.into_iter().map(Value::Bulk);
    Ok(match count {
        Some(0) => Value::Array(Vec::new()),
        Some(_) => {
            list.edit.finish(context)?;
            Value::Array(popped.collect())
        }
        None => {
            list.edit.finish(context)?;
            popped.next().unwrap_or(Value::Null)
        }
    })
}

pub(crate) fn llen(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::List)?;
    Ok(Value::Integer(found.map_or(0, |found| found.len()) as i64))
}

pub(crate) fn lindex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let found = context.collection(&arguments[1], Kind::List)?;
    let Some(found) = found else { return Ok(Value::Null) };
    let index = integer(&arguments[2])?;
    let element = resolve_index(index, found.len()).and_then(|index| found.element_at(index));
    Ok(element.map_or(Value::Null, |element| Value::Bulk(copy(element.value))))
}

pub(crate) fn lrange(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (start, end) = (integer(&arguments[2])?, integer(&arguments[3])?);
    let Some(found) = context.collection(&arguments[1], Kind::List)? else {
        return Ok(Value::Array(Vec::new()));
    };
    let Some((start, end)) = element_range(start, end, found.len()) else {
        return Ok(Value::Array(Vec::new()));
    };
    let elements = || found.elements_from(start).take(end - start + 1);
    context.reserve_from(&found, || elements().map(|element| element.value.len()))?;
    Ok(Value::Array(elements().map(|element| Value::Bulk(copy(element.value))).collect()))
}

/// `LSCAN key cursor [COUNT count]`. The cursor is a position, so writes between two pages shift nothing.
pub(crate) fn lscan(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    const DEFAULT_COUNT: usize = 10;
    let from = match &arguments[2][..] {
        b"0" => Bytes::new(),
        cursor => {
            decode_hex(cursor).filter(|from| position::is_position(from)).ok_or(errors::INVALID_CURSOR)?
        }
    };
    let count = match &arguments[3..] {
        [] => DEFAULT_COUNT,
        [word, count] if is_word(word, "COUNT") => {
            usize::try_from(integer(count)?).ok().filter(|count| *count > 0).ok_or(errors::SYNTAX)?
        }
        _ => return Err(errors::SYNTAX),
    };
    let found = context.collection(&arguments[1], Kind::List)?;
    let elements = || found.iter().flat_map(|found| found.elements_at(&from));
    context.reserve(elements().take(count).flat_map(|one| [2 * one.name.len(), one.value.len()]))?;
    let mut rest = elements();
    let page = rest.by_ref().take(count).flat_map(|one| [encode_hex(one.name), copy(one.value)]);
    let page = Value::Array(page.map(Value::Bulk).collect());
    let next = rest.next().map_or(Bytes::from_static(b"0"), |one| encode_hex(one.name));
    Ok(Value::Array(vec![Value::Bulk(next), page]))
}

pub(crate) fn lset(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let mut list = Edit::open(context, &arguments[1], Kind::List)?;
    let Some(found) = list.found() else { return Err(errors::NO_SUCH_KEY) };
    let index = integer(&arguments[2])?;
    let element = resolve_index(index, found.len()).and_then(|index| found.element_at(index));
    let name = copy(element.ok_or(errors::INDEX_RANGE)?.name);
    list.set(name, arguments[3].clone());
    list.finish(context)?;
    Ok(Value::OK)
}

pub(crate) fn lrem(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let count = integer(&arguments[2])?;
    let mut list = Edit::open(context, &arguments[1], Kind::List)?;
    let Some(found) = list.found() else { return Ok(Value::Integer(0)) };
    let elements = if count < 0 { found.elements_reversed() } else { found.elements() };
    let limit =
        if count == 0 { usize::MAX } else { usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX) };
    let equal: Vec<_> = elements.filter(|element| element.value == arguments[3]).take(limit).collect();
    if list.is_large_removal(equal.len(), equal.len() * POSITION_BYTES) {
        let (criterion, operand) = (Criterion::NameAndValue, &arguments[3][..]);
        list.remove_selected(
            equal.len(),
            &Selector { criterion, operand, ..spanning(equal.iter().copied()) },
        );
    } else {
        equal.iter().for_each(|element| list.remove_existing(element.name, element.value, None));
    }
    if !equal.is_empty() {
        list.finish(context)?;
    }
    Ok(Value::Integer(equal.len() as i64))
}

pub(crate) fn ltrim(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (start, end) = (integer(&arguments[2])?, integer(&arguments[3])?);
    let mut list = List::open(context, &arguments[1])?;
    let Some(found) = list.edit.found() else { return Ok(Value::OK) };
    let length = found.len();
    let Some((start, end)) = element_range(start, end, length) else {
        context.delete(&arguments[1]);
        return Ok(Value::OK);
    };
    let (before, after, left) = (start, length - 1 - end, end - start + 1);
    let removed = before + after;
    if removed > left
        && try_rewrite(context, &arguments[1], found, removed, found.elements_from(start).take(left))
    {
        return Ok(Value::OK);
    }
    if removed > 0 {
        list.remove(End::First, before, list.iter_from(End::First));
        list.remove(End::Last, after, list.iter_from(End::Last));
        list.edit.finish(context)?;
    }
    Ok(Value::OK)
}

pub(crate) fn linsert(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let is_after = match &arguments[2] {
        word if is_word(word, "AFTER") => true,
        word if is_word(word, "BEFORE") => false,
        _ => return Err(errors::SYNTAX),
    };
    let mut list = Edit::open(context, &arguments[1], Kind::List)?;
    let Some(found) = list.found() else { return Ok(Value::Integer(0)) };
    let mut before: Option<&[u8]> = None;
    let mut elements = found.elements();
    let new_position = loop {
        let Some(element) = elements.next() else { return Ok(Value::Integer(-1)) };
        if element.value == arguments[3] {
            let (low, high) = match is_after {
                true => (Some(element.name), elements.next().map(|next| next.name)),
                false => (before, Some(element.name)),
            };
            break match (low, high) {
                (Some(low), Some(high)) => position::between(low, high),
                (Some(low), None) => position::after(low),
                (None, high) => position::before(high.unwrap_or_default()),
            };
        }
        before = Some(element.name);
    };
    drop(elements);
    let insertion = if is_after { position::Insertion::AfterPivot } else { position::Insertion::BeforePivot };
    list.add(Bytes::from(context.unique_position(new_position, insertion)), arguments[4].clone());
    let length = list.len();
    list.finish(context)?;
    Ok(Value::Integer(length as i64))
}

pub(crate) fn lpos(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (mut rank, mut count, mut max_len) = (1, None, usize::MAX);
    for option in arguments[3..].chunks(2) {
        let [word, number] = option else { return Err(errors::SYNTAX) };
        match () {
            () if is_word(word, "RANK") => {
                rank = integer(number)?;
                if rank == 0 {
                    return Err(errors::RANK_ZERO);
                }
                if rank == i64::MIN {
                    return Err(errors::OUT_OF_RANGE);
                }
            }
            () if is_word(word, "COUNT") => {
                let number = parse_integer(number).and_then(|number| usize::try_from(number).ok());
                count = Some(number.ok_or(errors::COUNT_NEGATIVE)?);
            }
            () if is_word(word, "MAXLEN") => {
                let number = parse_integer(number).and_then(|number| usize::try_from(number).ok());
                max_len = match number.ok_or(errors::MAXLEN_NEGATIVE)? {
                    0 => usize::MAX,
                    number => number,
                };
            }
            () => return Err(errors::SYNTAX),
        }
    }
    let nothing = if count.is_some() { Value::Array(Vec::new()) } else { Value::Null };
    let Some(found) = context.collection(&arguments[1], Kind::List)? else { return Ok(nothing) };
    let length = found.len();
    let elements = if rank < 0 { found.elements_reversed() } else { found.elements() };
    let skipped = usize::try_from(rank.unsigned_abs() - 1).unwrap_or(usize::MAX);
    let equal = elements.take(max_len).enumerate().filter(|(_, element)| element.value == arguments[2]);
    let mut indexes = equal
        .skip(skipped)
        .map(|(index, _)| Value::Integer(if rank < 0 { length - 1 - index } else { index } as i64));
    Ok(match count {
        None => indexes.next().unwrap_or(Value::Null),
        Some(0) => Value::Array(indexes.collect()),
        Some(count) => Value::Array(indexes.take(count).collect()),
    })
}

pub(crate) fn rpoplpush(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    transfer(context, &arguments[1], &arguments[2], End::Last, End::First)
}

pub(crate) fn lmove(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (from, to) = (parse_end(&arguments[3])?, parse_end(&arguments[4])?);
    transfer(context, &arguments[1], &arguments[2], from, to)
}

fn transfer(context: &mut Context<'_>, source: &Bytes, target: &Bytes, from: End, to: End) -> Result {
    let mut list = List::open(context, source)?;
    if list.edit.found().is_none() {
        return Ok(Value::Null);
    }
    if source == target {
        // The push uses the ends from before the pop, so it never reuses the popped position.
        let popped = list.pop(context, from, 1)?;
        let Some(value) = popped.first() else { return Ok(Value::Null) };
        if list.edit.len() == 0 || from == to {
            return Ok(Value::Bulk(value.clone()));
        }
        list.push(context, to, value);
        list.edit.finish(context)?;
        return Ok(Value::Bulk(value.clone()));
    }
    let mut other = List::open(context, target)?;
    let popped = list.pop(context, from, 1)?;
    let Some(value) = popped.first() else { return Ok(Value::Null) };
    list.edit.finish(context)?;
    other.push(context, to, value);
    other.edit.finish(context)?;
    Ok(Value::Bulk(value.clone()))
}

pub(crate) fn lmpop(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    pop_first_of(context, &arguments[1..])
}

/// `numkeys key ... LEFT|RIGHT [COUNT count]`.
fn pop_first_of(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (keys, rest) = super::counted_keys(arguments)?;
    let [end, options @ ..] = rest else { return Err(errors::SYNTAX) };
    let end = parse_end(end)?;
    let count = super::pop_count(options)?;
    for key in keys {
        let mut list = List::open(context, key)?;
        let popped = list.pop(context, end, count)?;
        if !popped.is_empty() {
            list.edit.finish(context)?;
            let popped = popped.into_iter().map(Value::Bulk).collect();
            return Ok(Value::Array(vec![Value::Bulk(shared_name_of(key)), Value::Array(popped)]));
        }
    }
    Ok(Value::NullArray)
}

pub(crate) fn blpop(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    pop_or_wait(context, arguments, End::First)
}

pub(crate) fn brpop(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    pop_or_wait(context, arguments, End::Last)
}

fn pop_or_wait(context: &mut Context<'_>, arguments: &[Bytes], end: End) -> Result {
    let (timeout, keys) = arguments[1..].split_last().ok_or(errors::SYNTAX)?;
    super::blocking::timeout(timeout)?;
    for key in keys {
        let mut list = List::open(context, key)?;
        if let Some(value) = list.pop(context, end, 1)?.pop() {
            list.edit.finish(context)?;
            return Ok(Value::Array(vec![Value::Bulk(shared_name_of(key)), Value::Bulk(value)]));
        }
    }
    Ok(Value::NullArray)
}

pub(crate) fn blmove(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let (from, to) = (parse_end(&arguments[3])?, parse_end(&arguments[4])?);
    super::blocking::timeout(&arguments[5])?;
    transfer(context, &arguments[1], &arguments[2], from, to)
}

pub(crate) fn brpoplpush(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    super::blocking::timeout(&arguments[3])?;
    transfer(context, &arguments[1], &arguments[2], End::Last, End::First)
}

pub(crate) fn blmpop(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    super::blocking::timeout(&arguments[1])?;
    pop_first_of(context, &arguments[2..])
}

/// `LPUT key position value ...`: replays lost writes (`KEYSPACE LOST`), which identify elements by position.
pub(crate) fn lput(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let pairs = arguments[2..].chunks_exact(2);
    if !pairs.remainder().is_empty() {
        return Err(errors::wrong_arity(context.name));
    }
    let mut list = Edit::open(context, &arguments[1], Kind::List)?;
    for pair in pairs {
        list.set(parse_position(&pair[0])?, pair[1].clone());
    }
    let length = list.len();
    list.finish(context)?;
    Ok(Value::Integer(length as i64))
}

/// `LTAKE key position ...`: the removing counterpart of `LPUT`.
pub(crate) fn ltake(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let positions: Vec<_> = arguments[2..].iter().map(parse_position).collect::<Result<_>>()?;
    let mut list = Edit::open(context, &arguments[1], Kind::List)?;
    let taken = positions.into_iter().filter(|position| list.remove(position.clone())).count();
    if taken > 0 {
        list.finish(context)?;
    }
    Ok(Value::Integer(taken as i64))
}

fn parse_position(argument: &Bytes) -> Result<Bytes> {
    decode_hex(argument).filter(|position| position::is_assignable(position)).ok_or(errors::NOT_A_POSITION)
}

/// Negative values count from the end.
fn resolve_index(index: i64, length: usize) -> Option<usize> {
    let index = if index < 0 { index.checked_add(length as i64)? } else { index };
    usize::try_from(index).ok().filter(|&index| index < length)
}

fn copy(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}
