//! Random sampling for `HRANDFIELD`, `SRANDMEMBER`, `ZRANDMEMBER` and `SPOP`.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_resp::Value;

use super::is_word;
use crate::collection::{Element, Kind};
use crate::context::Context;
use crate::errors;
use crate::number::{parse_integer, splitmix64};
use crate::view::{FoundCollection, Sampler};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SampleSize {
    /// A single element, not wrapped in an array.
    One,
    /// Up to this many distinct elements.
    Distinct(u64),
    WithRepetition(u64),
}

const MAX_REPEATED: u64 = 1 << 20;

impl SampleSize {
    /// Parses `[count [WITH...]]`. Values double the reply length, so Redis then halves the maximum count.
    pub fn parse(arguments: &[Bytes], with: Option<&str>) -> Result<(SampleSize, bool), Value> {
        let Some((count, options)) = arguments.split_first() else { return Ok((SampleSize::One, false)) };
        let count = parse_integer(count).ok_or(errors::NOT_INTEGER)?;
        if count == i64::MIN {
            return Err(errors::LONG_RANGE);
        }
        let with_values = match (options, with) {
            ([], _) => false,
            ([word], Some(with)) if is_word(word, with) => true,
            _ => return Err(errors::SYNTAX),
        };
        let out_of_range = with_values && count.unsigned_abs() > i64::MAX as u64 / 2;
        match count {
            _ if out_of_range => Err(errors::OUT_OF_RANGE),
            count if count < 0 && count.unsigned_abs() > MAX_REPEATED => Err(errors::OUT_OF_RANGE),
            count if count < 0 => Ok((SampleSize::WithRepetition(count.unsigned_abs()), with_values)),
            count => Ok((SampleSize::Distinct(count.unsigned_abs()), with_values)),
        }
    }

    pub fn empty_reply(self) -> Value {
        if self == SampleSize::One { Value::Null } else { Value::Array(Vec::new()) }
    }
}

/// Each element takes `size` bytes. Fails before copying anything if the reply would be too large.
pub(super) fn sample_for_reply<'a>(
    context: &Context<'_>,
    found: &FoundCollection<'a>,
    count: SampleSize,
    size: impl Fn(&Element<'_>) -> usize,
) -> Result<Vec<Element<'a>>, Value> {
    if let SampleSize::WithRepetition(count) = count
        && Sampler::new(found).is_scan_cheaper(count)
    {
        // The draws are determined by the seed, so they can be measured first and then repeated.
        let all: Vec<_> = found.elements().collect();
        let rank = |index| (random_at(context.seed, index) % all.len().max(1) as u64) as usize;
        let drawn = || (0..count).filter_map(|index| all.get(rank(index)));
        context.reserve(drawn().map(size))?;
        return Ok(drawn().copied().collect());
    }
    let drawn = sample(found, count, context.seed);
    context.reserve(drawn.iter().map(size))?;
    Ok(drawn)
}

/// The collection must not be empty.
pub(super) fn sample<'a>(found: &FoundCollection<'a>, count: SampleSize, seed: u64) -> Vec<Element<'a>> {
    let random = |index| random_at(seed, index);
    let sampler = Sampler::new(found);
    match count {
        SampleSize::One => sampler.draw(random(0)).into_iter().collect(),
        SampleSize::WithRepetition(count) => {
            (0..count).filter_map(|index| sampler.draw(random(index))).collect()
        }
        SampleSize::Distinct(count) if count >= found.len() as u64 => {
            let mut all = Vec::from_iter(found.listed());
            // Redis starts at the highest score.
            if found.kind == Kind::SortedSet {
                all.reverse();
            }
            all
        }
        SampleSize::Distinct(count) if sampler.is_scan_cheaper(count) => {
            let mut all = shuffled(found, count, seed);
            all.truncate(count as usize);
            all
        }
        SampleSize::Distinct(count) => {
            let (mut names, mut drawn) = (BTreeSet::new(), Vec::new());
            let mut index = 0;
            while (drawn.len() as u64) < count {
                if let Some(element) = sampler.draw(random(index))
                    && names.insert(element.name)
                {
                    drawn.push(element);
                }
                index += 1;
            }
            drawn
        }
    }
}

/// Returns all elements, of which the first `count` are a random sample.
pub(super) fn shuffled<'a>(found: &FoundCollection<'a>, count: u64, seed: u64) -> Vec<Element<'a>> {
    let mut all: Vec<_> = found.elements().collect();
    for index in 0..count {
        let left = all.len() as u64 - index;
        all.swap(index as usize, (index + random_at(seed, index) % left) as usize);
    }
    all
}

/// The seed is mixed first because the commands of a transaction have consecutive seeds.
fn random_at(seed: u64, index: u64) -> u64 {
    splitmix64(splitmix64(seed).wrapping_add(index))
}
