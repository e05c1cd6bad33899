//! Sorted set ranges by rank, score or member: `ZRANGE`, `ZCOUNT`, `ZREMRANGEBYRANK` and related commands.

use bytes::Bytes;
use consort_resp::Value;

use super::{Result, members, parse_score, remove_members, reserve_members};
use crate::collection::{Criterion, Element, End, Kind, score};
use crate::commands::edit::{Edit, store};
use crate::commands::{element_range, integer, is_word};
use crate::context::Context;
use crate::errors;
use crate::view::{FoundCollection, Scored};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RangeKind {
    Rank,
    Score,
    Member,
}

#[derive(Clone, Copy, Debug)]
enum LexBound<'a> {
    Lowest,
    Highest,
    Inclusive(&'a [u8]),
    Exclusive(&'a [u8]),
}

#[derive(Clone, Copy, Debug)]
enum Selection<'a> {
    /// Inclusive ranks; negative ones count from the end.
    Ranks(i64, i64),
    /// A half-open range of scores in their order-preserving encoding.
    Scores(u64, u64),
    Members(LexBound<'a>, LexBound<'a>),
}

impl<'a> Selection<'a> {
    /// With `backwards` the upper bound comes first.
    fn parse(by: RangeKind, first: &'a Bytes, second: &'a Bytes, backwards: bool) -> Result<Selection<'a>> {
        let (low, high) = if backwards { (second, first) } else { (first, second) };
        match by {
            RangeKind::Rank => Ok(Selection::Ranks(integer(first)?, integer(second)?)),
            RangeKind::Score => {
                let (low, low_exclusive) = parse_score_bound(low)?;
                let (high, high_exclusive) = parse_score_bound(high)?;
                Ok(Selection::Scores(low + u64::from(low_exclusive), high + u64::from(!high_exclusive)))
            }
            RangeKind::Member => Ok(Selection::Members(parse_lex_bound(low)?, parse_lex_bound(high)?)),
        }
    }

    fn members_in(
        self,
        found: &FoundCollection<'a>,
        backwards: bool,
    ) -> Box<dyn Iterator<Item = Scored<'a>> + 'a> {
        let (low, high) = match self {
            Selection::Ranks(start, end) => {
                let length = found.len();
                let Some((start, end)) = element_range(start, end, length) else {
                    return Box::new(std::iter::empty());
                };
                let first = if backwards { length - 1 - start } else { start };
                return Box::new(found.scored_at_rank(first, backwards).take(end - start + 1));
            }
            Selection::Scores(low, high) => (low.to_be_bytes().to_vec(), high.to_be_bytes().to_vec()),
            Selection::Members(low, high) => match common_score(found) {
                Some(score) => (low.bound(score, false), high.bound(score, true)),
                // Redis leaves the result unspecified if scores differ, since members are then unordered.
                _ => {
                    let is_inside = move |scored: &Scored<'a>| {
                        low.allows(scored.member, false) && high.allows(scored.member, true)
                    };
                    return Box::new(found.scored(backwards).filter(is_inside));
                }
            },
        };
        if low >= high {
            return Box::new(std::iter::empty());
        }
        let rank_name = |scored: &Scored<'a>| score::rank_name(&score::encode(scored.score), scored.member);
        match backwards {
            false => {
                Box::new(found.scored_at(&low, false).take_while(move |scored| rank_name(scored) < high))
            }
            true => Box::new(found.scored_at(&high, true).take_while(move |scored| rank_name(scored) >= low)),
        }
    }

    fn count(self, found: &FoundCollection<'a>) -> usize {
        let (low, high) = match self {
            Selection::Scores(low, high) => (low.to_be_bytes().to_vec(), high.to_be_bytes().to_vec()),
            Selection::Members(low, high) => match common_score(found) {
                Some(score) => (low.bound(score, false), high.bound(score, true)),
                None => return self.members_in(found, false).count(),
            },
            Selection::Ranks(..) => return self.members_in(found, false).count(),
        };
        found.rank_of(&high).saturating_sub(found.rank_of(&low))
    }
}

/// The encoded score, if all members have the same.
fn common_score(found: &FoundCollection<'_>) -> Option<[u8; score::SCORE_BYTES]> {
    let (first, last) = (found.scored(false).next()?, found.scored(true).next()?);
    (first.score == last.score).then(|| score::encode(first.score))
}

/// Parses `1.5` or `(1.5` into the encoded score and whether it is exclusive.
fn parse_score_bound(argument: &Bytes) -> Result<(u64, bool)> {
    let (number, exclusive) = match argument.strip_prefix(b"(") {
        Some(rest) => (argument.slice_ref(rest), true),
        None => (argument.clone(), false),
    };
    let score = parse_score(&number).map_err(|_| errors::MIN_MAX_NOT_FLOAT)?;
    Ok((u64::from_be_bytes(score::encode(score)), exclusive))
}

fn parse_lex_bound(argument: &Bytes) -> Result<LexBound<'_>> {
    match &argument[..] {
        b"-" => Ok(LexBound::Lowest),
        b"+" => Ok(LexBound::Highest),
        [b'[', member @ ..] => Ok(LexBound::Inclusive(member)),
        [b'(', member @ ..] => Ok(LexBound::Exclusive(member)),
        _ => Err(errors::MIN_MAX_NOT_LEX),
    }
}

impl LexBound<'_> {
    fn allows(self, member: &[u8], is_upper: bool) -> bool {
        match (self, is_upper) {
            (LexBound::Lowest, false) | (LexBound::Highest, true) => true,
            (LexBound::Lowest, true) | (LexBound::Highest, false) => false,
            (LexBound::Inclusive(end), false) => member >= end,
            (LexBound::Inclusive(end), true) => member <= end,
            (LexBound::Exclusive(end), false) => member > end,
            (LexBound::Exclusive(end), true) => member < end,
        }
    }

    /// Where a half-open range starts or ends in the score index, if all members have this score.
    fn bound(self, score: [u8; score::SCORE_BYTES], is_upper: bool) -> Vec<u8> {
        // A name followed by a zero byte is its immediate successor.
        match (self, is_upper) {
            (LexBound::Lowest, _) => score.to_vec(),
            (LexBound::Highest, _) => (u64::from_be_bytes(score) + 1).to_be_bytes().to_vec(),
            (LexBound::Inclusive(end), false) | (LexBound::Exclusive(end), true) => {
                score::rank_name(&score, end)
            }
            (LexBound::Exclusive(end), false) | (LexBound::Inclusive(end), true) => {
                [&score, end, &[0]].concat()
            }
        }
    }
}

#[derive(Debug)]
struct Options {
    by: RangeKind,
    backwards: bool,
    /// Offset and count within the range.
    limit: Option<(i64, i64)>,
    with_scores: bool,
}

impl Options {
    fn new(by: RangeKind, backwards: bool) -> Options {
        Options { by, backwards, limit: None, with_scores: false }
    }

    /// `is_generic` accepts `BYSCORE`, `BYLEX` and `REV`, once each; other commands imply them.
    fn parse(mut self, words: &[Bytes], is_generic: bool, is_store: bool) -> Result<Options> {
        let mut rest = words;
        while let Some((word, after)) = rest.split_first() {
            rest = after;
            match () {
                () if !is_store && is_word(word, "WITHSCORES") => self.with_scores = true,
                () if is_word(word, "LIMIT") && rest.len() >= 2 => {
                    self.limit = Some((integer(&rest[0])?, integer(&rest[1])?));
                    rest = &rest[2..];
                }
                () if is_generic && !self.backwards && is_word(word, "REV") => self.backwards = true,
                () if is_generic && self.by == RangeKind::Rank && is_word(word, "BYLEX") => {
                    self.by = RangeKind::Member
                }
                () if is_generic && self.by == RangeKind::Rank && is_word(word, "BYSCORE") => {
                    self.by = RangeKind::Score
                }
                () => return Err(errors::SYNTAX),
            }
        }
        // A count of -1 means no limit, so Redis accepts it.
        if self.by == RangeKind::Rank && self.limit.take().is_some_and(|(_, count)| count != -1) {
            return Err(Value::error(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if self.with_scores && self.by == RangeKind::Member {
            return Err(Value::error("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
        }
        Ok(self)
    }

    fn select<'a>(&self, selection: Selection<'a>, found: &FoundCollection<'a>) -> Vec<Scored<'a>> {
        let in_range = selection.members_in(found, self.backwards);
        match self.limit {
            None => in_range.collect(),
            Some((offset, _)) if offset < 0 => Vec::new(),
            Some((offset, count)) if count < 0 => in_range.skip(offset as usize).collect(),
            Some((offset, count)) => in_range.skip(offset as usize).take(count as usize).collect(),
        }
    }
}

pub(crate) fn zrange(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let options = Options::new(RangeKind::Rank, false).parse(&arguments[4..], true, false)?;
    reply(context, arguments, &options)
}

pub(crate) fn zrevrange(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let options = Options::new(RangeKind::Rank, true).parse(&arguments[4..], false, false)?;
    reply(context, arguments, &options)
}

pub(crate) fn zrangebyscore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let options = Options::new(RangeKind::Score, false).parse(&arguments[4..], false, false)?;
    reply(context, arguments, &options)
}

pub(crate) fn zrevrangebyscore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let options = Options::new(RangeKind::Score, true).parse(&arguments[4..], false, false)?;
    reply(context, arguments, &options)
}

pub(crate) fn zrangebylex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let options = Options::new(RangeKind::Member, false).parse(&arguments[4..], false, false)?;
    reply(context, arguments, &options)
}

pub(crate) fn zrevrangebylex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let options = Options::new(RangeKind::Member, true).parse(&arguments[4..], false, false)?;
    reply(context, arguments, &options)
}

fn reply(context: &mut Context<'_>, arguments: &[Bytes], options: &Options) -> Result {
    let selection = Selection::parse(options.by, &arguments[2], &arguments[3], options.backwards)?;
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    let selected = found.map_or(Vec::new(), |found| options.select(selection, &found));
    reserve_members(context, &selected)?;
    Ok(members(&selected, options.with_scores))
}

pub(crate) fn zrangestore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let options = Options::new(RangeKind::Rank, false).parse(&arguments[5..], true, true)?;
    let selection = Selection::parse(options.by, &arguments[3], &arguments[4], options.backwards)?;
    let found = context.collection(&arguments[2], Kind::SortedSet)?;
    let selected = found.map_or(Vec::new(), |found| options.select(selection, &found));
    store_members(context, &arguments[1], &selected)?;
    Ok(Value::Integer(selected.len() as i64))
}

pub(in crate::commands) fn store_members(
    context: &mut Context<'_>,
    key: &Bytes,
    members: &[Scored<'_>],
) -> Result<()> {
    let scores: Vec<_> = members.iter().map(|scored| score::encode(scored.score)).collect();
    let elements = members.iter().zip(&scores).map(|(scored, value)| Element { name: scored.member, value });
    store(context, key, Kind::SortedSet, elements)
}

pub(crate) fn zcount(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    count(context, arguments, RangeKind::Score)
}

pub(crate) fn zlexcount(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    count(context, arguments, RangeKind::Member)
}

fn count(context: &mut Context<'_>, arguments: &[Bytes], by: RangeKind) -> Result {
    let selection = Selection::parse(by, &arguments[2], &arguments[3], false)?;
    let found = context.collection(&arguments[1], Kind::SortedSet)?;
    Ok(Value::Integer(found.map_or(0, |found| selection.count(&found)) as i64))
}

pub(crate) fn zremrangebyrank(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    remove(context, arguments, RangeKind::Rank)
}

pub(crate) fn zremrangebyscore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    remove(context, arguments, RangeKind::Score)
}

pub(crate) fn zremrangebylex(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    remove(context, arguments, RangeKind::Member)
}

fn remove(context: &mut Context<'_>, arguments: &[Bytes], by: RangeKind) -> Result {
    let selection = Selection::parse(by, &arguments[2], &arguments[3], false)?;
    let set = Edit::open(context, &arguments[1], Kind::SortedSet)?;
    let Some(found) = set.found() else { return Ok(Value::Integer(0)) };
    let mut removed: Vec<_> = selection.members_in(found, false).collect();
    let at_end = match (removed.first(), removed.last()) {
        // Members selected by name need not be contiguous.
        _ if by == RangeKind::Member => None,
        (first, _) if first == found.scored(false).next().as_ref() => Some(End::First),
        (_, last) if last == found.scored(true).next().as_ref() => {
            removed.reverse();
            Some(End::Last)
        }
        _ => None,
    };
    let criterion = if by == RangeKind::Member { Criterion::Name } else { Criterion::Score };
    remove_members(context, set, &removed, criterion, at_end)?;
    Ok(Value::Integer(removed.len() as i64))
}
