//! `ZUNION`, `ZINTER` and `ZDIFF` over sorted sets and plain sets, whose members have score 1.

use bytes::Bytes;
use consort_resp::Value;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use super::range::store_members;
use super::{Result, members, parse_score};
use crate::collection::{Kind, score};
use crate::commands::{integer, is_word, repeated_keys};
use crate::context::Context;
use crate::errors;
use crate::view::{Found, FoundCollection, Scored};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SetOp {
    Union,
    Intersection,
    Difference,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum with every score taken as 1.
    Count,
}

impl Aggregate {
    fn weigh(self, score: f64, weight: f64) -> f64 {
        if self == Aggregate::Count { weight } else { score * weight }
    }

    fn combine(self, one: f64, other: f64) -> f64 {
        match self {
            // The sum of opposite infinities is 0, as in Redis.
            Aggregate::Sum | Aggregate::Count => nan_to_zero(one + other),
            Aggregate::Min => one.min(other),
            Aggregate::Max => one.max(other),
        }
    }
}

fn nan_to_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

struct Operands<'a> {
    sets: Vec<Option<FoundCollection<'a>>>,
    lens: Vec<usize>,
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
    limit: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Reply,
    Store,
    Count,
}

impl<'a> Operands<'a> {
    /// `numkeys key ... [WEIGHTS ...] [AGGREGATE ...] [WITHSCORES] [LIMIT n]`.
    fn parse(
        context: &mut Context<'a>,
        arguments: &[Bytes],
        op: SetOp,
        purpose: Purpose,
    ) -> Result<Operands<'a>> {
        let count = integer(&arguments[0])?;
        let Some(count) = usize::try_from(count).ok().filter(|&count| count > 0) else {
            return Err(Value::error(format!(
                "ERR at least 1 input key is needed for '{}' command",
                context.name
            )));
        };
        let (mut keys, mut rest) = arguments[1..].split_at_checked(count).ok_or(errors::SYNTAX)?;
        let deduplicated: Vec<Bytes>;
        if op == SetOp::Difference {
            deduplicated = keys[..1].iter().chain(repeated_keys::distinct(&keys[1..])).cloned().collect();
            keys = &deduplicated;
        }
        let mut sets = Vec::new();
        for key in keys {
            sets.push(match context.find(key) {
                None => None,
                Some(Found::Collection(found)) if matches!(found.kind, Kind::Set | Kind::SortedSet) => {
                    Some(found)
                }
                Some(_) => return Err(errors::WRONG_TYPE),
            });
        }
        let len_of = |(key, set): (&Bytes, &Option<FoundCollection<'_>>)| {
            context.original_len(key).unwrap_or_else(|| set.as_ref().map_or(0, FoundCollection::len))
        };
        let lens = Vec::from_iter(keys.iter().zip(&sets).map(len_of));
        repeated_keys::check(keys, lens.iter().copied())?;
        let weights = vec![1.0; count];
        let mut operands = Operands {
            sets,
            lens,
            weights,
            aggregate: Aggregate::Sum,
            with_scores: false,
            limit: usize::MAX,
        };
        let may_weigh = op != SetOp::Difference && purpose != Purpose::Count;
        while let Some((word, after)) = rest.split_first() {
            rest = after;
            match () {
                () if may_weigh && is_word(word, "WEIGHTS") && rest.len() >= count => {
                    let weights = rest[..count]
                        .iter()
                        .map(|weight| parse_score(weight).map_err(|_| errors::WEIGHT_NOT_FLOAT));
                    operands.weights = weights.collect::<Result<_>>()?;
                    rest = &rest[count..];
                }
                () if may_weigh && is_word(word, "AGGREGATE") && !rest.is_empty() => {
                    operands.aggregate = match &rest[0] {
                        word if is_word(word, "SUM") => Aggregate::Sum,
                        word if is_word(word, "MIN") => Aggregate::Min,
                        word if is_word(word, "MAX") => Aggregate::Max,
                        word if is_word(word, "COUNT") => Aggregate::Count,
                        _ => return Err(errors::SYNTAX),
                    };
                    rest = &rest[1..];
                }
                () if purpose == Purpose::Reply && is_word(word, "WITHSCORES") => operands.with_scores = true,
                () if purpose == Purpose::Count && is_word(word, "LIMIT") && !rest.is_empty() => {
                    let limit = integer(&rest[0]).ok().and_then(|limit| usize::try_from(limit).ok());
                    operands.limit = match limit.ok_or(errors::LIMIT_NEGATIVE)? {
                        0 => usize::MAX,
                        limit => limit,
                    };
                    rest = &rest[1..];
                }
                () => return Err(errors::SYNTAX),
            }
        }
        Ok(operands)
    }

    /// Ordered by score.
    fn result(&self, op: SetOp) -> Vec<Scored<'a>> {
        let mut result: Vec<Scored<'a>> = Vec::new();
        // Rounding and infinities make sums depend on order, so start with the smallest set, as Redis does.
        let mut order = Vec::from_iter(0..self.sets.len());
        order.sort_by_key(|index| self.lens[*index]);
        let sets = Vec::from_iter(order.into_iter().map(|index| (&self.sets[index], &self.weights[index])));
        match op {
            SetOp::Union => {
                // The hash of each member and its index in the result.
                let mut indexes: HashTable<(u64, usize)> = HashTable::new();
                for (set, weight) in sets {
                    for (member, score) in scored(set) {
                        let (score, hash) =
                            (nan_to_zero(self.aggregate.weigh(score, *weight)), xxh3_64(member));
                        let is_match =
                            |&(other, index): &(u64, usize)| other == hash && result[index].member == member;
                        match indexes.find(hash, is_match) {
                            Some(&(_, index)) => {
                                result[index].score = self.aggregate.combine(result[index].score, score);
                            }
                            None => {
                                indexes.insert_unique(hash, (hash, result.len()), |&(hash, _)| hash);
                                result.push(Scored { member, score });
                            }
                        }
                    }
                }
            }
            SetOp::Intersection => {
                for (member, _) in sets.first().into_iter().flat_map(|(set, _)| scored(set)) {
                    let all: Option<Vec<f64>> = sets
                        .iter()
                        .map(|(set, weight)| Some(self.aggregate.weigh(score_in(set, member)?, **weight)))
                        .collect();
                    // A NaN makes the whole sum 0, as in Redis.
                    let total = all.and_then(|all| {
                        all.into_iter().reduce(|one, other| self.aggregate.combine(nan_to_zero(one), other))
                    });
                    result.extend(total.map(|score| Scored { member, score: nan_to_zero(score) }));
                }
            }
            SetOp::Difference => {
                let others: Vec<_> = self.sets[1..].iter().filter(|set| set.is_some()).collect();
                for (member, score) in scored(&self.sets[0]) {
                    if !others.iter().any(|set| score_in(set, member).is_some()) {
                        result.push(Scored { member, score });
                    }
                }
            }
        }
        result.sort_unstable_by_key(|scored| (score::encode(scored.score), scored.member));
        result
    }
}

fn scored<'a>(set: &Option<FoundCollection<'a>>) -> impl Iterator<Item = (&'a [u8], f64)> {
    let is_plain = set.as_ref().is_some_and(|set| set.kind == Kind::Set);
    let score = move |value: &[u8]| if is_plain { 1.0 } else { score::decode(value) };
    let elements = set.iter().flat_map(FoundCollection::elements).collect::<Vec<_>>();
    elements.into_iter().map(move |element| (element.name, score(element.value)))
}

fn score_in(set: &Option<FoundCollection<'_>>, member: &[u8]) -> Option<f64> {
    let set = set.as_ref()?;
    match set.kind {
        Kind::Set => set.contains(member).then_some(1.0),
        _ => set.score(member),
    }
}

pub(crate) fn zunion(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    reply(context, arguments, SetOp::Union)
}

pub(crate) fn zinter(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    reply(context, arguments, SetOp::Intersection)
}

pub(crate) fn zdiff(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    reply(context, arguments, SetOp::Difference)
}

fn reply(context: &mut Context<'_>, arguments: &[Bytes], op: SetOp) -> Result {
    let operands = Operands::parse(context, &arguments[1..], op, Purpose::Reply)?;
    let result = operands.result(op);
    super::reserve_members(context, &result)?;
    Ok(members(&result, operands.with_scores))
}

pub(crate) fn zintercard(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    let operands = Operands::parse(context, &arguments[1..], SetOp::Intersection, Purpose::Count)?;
    Ok(Value::Integer(operands.result(SetOp::Intersection).len().min(operands.limit) as i64))
}

pub(crate) fn zunionstore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    store_result(context, arguments, SetOp::Union)
}

pub(crate) fn zinterstore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    store_result(context, arguments, SetOp::Intersection)
}

pub(crate) fn zdiffstore(context: &mut Context<'_>, arguments: &[Bytes]) -> Result {
    store_result(context, arguments, SetOp::Difference)
}

fn store_result(context: &mut Context<'_>, arguments: &[Bytes], op: SetOp) -> Result {
    let operands = Operands::parse(context, &arguments[2..], op, Purpose::Store)?;
    let result = operands.result(op);
    store_members(context, &arguments[1], &result)?;
    Ok(Value::Integer(result.len() as i64))
}
