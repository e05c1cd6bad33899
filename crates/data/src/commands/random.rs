//! Elements by chance: `HRANDFIELD`, `SRANDMEMBER`, `ZRANDMEMBER`, `SPOP`.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_resp::Value;

use super::is_word;
use super::scan::spread;
use crate::collection::Element;
use crate::context::Context;
use crate::errors;
use crate::number::parse_integer;
use crate::view::{FoundCollection, Lots};

/// How many elements are asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Draws {
    /// One, and not in an array.
    One,
    /// Up to so many different ones.
    Different(u64),
    /// So many, among which one may be several times.
    Any(u64),
}

/// The most that may be asked for with repetition.
const MOST: u64 = 1 << 20;

impl Draws {
    /// `[count [WITH...]]`: how many, and whether with values. With these a number is doubled in the reply, so Redis takes half as
    /// many.
    pub fn parse(arguments: &[Bytes], with: Option<&str>) -> Result<(Draws, bool), Value> {
        let Some((count, options)) = arguments.split_first() else { return Ok((Draws::One, false)) };
        let count = parse_integer(count).ok_or(errors::NOT_INTEGER)?;
        if count == i64::MIN {
            return Err(errors::LONG_RANGE);
        }
        let with_values = match (options, with) {
            ([], _) => false,
            ([word], Some(with)) if is_word(word, with) => true,
            _ => return Err(errors::SYNTAX),
        };
        let is_out = with_values && count.unsigned_abs() > i64::MAX as u64 / 2;
        match count {
            _ if is_out => Err(errors::OUT_OF_RANGE),
            count if count < 0 && count.unsigned_abs() > MOST => Err(errors::OUT_OF_RANGE),
            count if count < 0 => Ok((Draws::Any(count.unsigned_abs()), with_values)),
            count => Ok((Draws::Different(count.unsigned_abs()), with_values)),
        }
    }

    /// The reply of a key that is not there.
    pub fn of_nothing(self) -> Value {
        if self == Draws::One { Value::Null } else { Value::Array(Vec::new()) }
    }
}

/// Draws elements for a reply, in which each takes `size` bytes.
///
/// # Errors
/// The reply would be too large. Nothing was copied.
pub(super) fn draws_for_reply<'a>(
    context: &Context<'_>,
    found: &FoundCollection<'a>,
    count: Draws,
    size: impl Fn(&Element<'_>) -> usize,
) -> Result<Vec<Element<'a>>, Value> {
    if let Draws::Any(count) = count
        && Lots::of(found).costs_more_than_all(count)
    {
        // The draws follow from the seed, so they can be measured first and made again.
        let all: Vec<_> = found.elements().collect();
        let rank = |index| (chance(context.seed, index) % all.len().max(1) as u64) as usize;
        let drawn = || (0..count).filter_map(|index| all.get(rank(index)));
        context.reserve(drawn().map(size))?;
        return Ok(drawn().copied().collect());
    }
    let drawn = draws(found, count, context.seed);
    context.reserve(drawn.iter().map(size))?;
    Ok(drawn)
}

/// Draws elements of a collection that has some.
pub(super) fn draws<'a>(found: &FoundCollection<'a>, count: Draws, seed: u64) -> Vec<Element<'a>> {
    let chance = |index| chance(seed, index);
    let lots = Lots::of(found);
    match count {
        Draws::One => lots.draw(chance(0)).into_iter().collect(),
        Draws::Any(count) => (0..count).filter_map(|index| lots.draw(chance(index))).collect(),
        Draws::Different(count) if count >= found.len() as u64 => found.elements().collect(),
        Draws::Different(count) if lots.costs_more_than_all(count) => {
            let mut all = shuffled(found, count, seed);
            all.truncate(count as usize);
            all
        }
        Draws::Different(count) => {
            let (mut names, mut drawn) = (BTreeSet::new(), Vec::new());
            let mut index = 0;
            while (drawn.len() as u64) < count {
                if let Some(element) = lots.draw(chance(index))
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

/// All elements, of which the first so many are drawn by chance.
pub(super) fn shuffled<'a>(found: &FoundCollection<'a>, count: u64, seed: u64) -> Vec<Element<'a>> {
    let mut all: Vec<_> = found.elements().collect();
    for index in 0..count {
        let left = all.len() as u64 - index;
        all.swap(index as usize, (index + chance(seed, index) % left) as usize);
    }
    all
}

/// The number of a draw. The commands of a transaction have seeds that follow one another, and other draws all the same.
fn chance(seed: u64, index: u64) -> u64 {
    spread(spread(seed).wrapping_add(index))
}
