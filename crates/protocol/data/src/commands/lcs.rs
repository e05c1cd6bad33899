//! `LCS`: the longest common subsequence of two strings.
//!
//! Adjacent cells of the usual table of lengths differ by at most one, so a row is stored as a bit vector of
//! differences and computed from the previous row with word arithmetic (Crochemore et al. 2001; Hyyrö 2004).
//! This needs 1/64 of the table's time and memory.

use std::borrow::Cow;

use bytes::Bytes;
use consort_resp::Value;

use super::{integer, is_word};
use crate::context::Context;
use crate::view::Found;
use crate::{effort, errors};

/// The limit on the words in all rows. Redis accepts strings of 11 kB each; this allows four times as much.
const MAX_WORDS: usize = 8 << 20;
const WORD_BITS: usize = 64;

/// The inclusive byte range of a contiguous match in each string.
type MatchRange = [(usize, usize); 2];

#[derive(Default)]
struct Options {
    length: bool,
    indexes: bool,
    min_match_len: i64,
    with_lengths: bool,
}

impl Options {
    fn parse(arguments: &[Bytes]) -> Result<Options, Value> {
        let mut options = Options::default();
        let mut rest = arguments.iter();
        while let Some(word) = rest.next() {
            match () {
                () if is_word(word, "LEN") => options.length = true,
                () if is_word(word, "IDX") => options.indexes = true,
                () if is_word(word, "WITHMATCHLEN") => options.with_lengths = true,
                () if is_word(word, "MINMATCHLEN") => {
                    options.min_match_len = integer(rest.next().ok_or(errors::SYNTAX)?)?;
                }
                () => return Err(errors::SYNTAX),
            }
        }
        if options.length && options.indexes {
            return Err(errors::LCS_BOTH);
        }
        Ok(options)
    }
}

pub(crate) fn lcs(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let mut string = |key: &Bytes| match context.find(key) {
        None => Ok(Cow::default()),
        Some(Found::String(string)) => Ok(string.bytes()),
        Some(Found::Collection(_)) => Err(errors::LCS_TYPE),
    };
    let (one, other) = (string(&arguments[1])?, string(&arguments[2])?);
    let options = Options::parse(&arguments[3..])?;
    let rows = Rows::new(&one, &other).ok_or(errors::LCS_TOO_LONG)?;
    if options.length {
        return Ok(Value::Integer(rows.length(rows.row_count(), rows.columns.len()) as i64));
    }
    let common = rows.common();
    if !options.indexes {
        return Ok(Value::bulk(common.iter().rev().map(|[at, _]| one[*at]).collect::<Vec<u8>>()));
    }
    let number = |number: usize| Value::Integer(number as i64);
    let match_reply = |range: MatchRange| {
        let length = range[0].1 - range[0].0 + 1;
        let ends = range.map(|(first, last)| Value::Array(vec![number(first), number(last)]));
        let match_length = options.with_lengths.then_some(number(length));
        (length as i64 >= options.min_match_len)
            .then(|| Value::Array(ends.into_iter().chain(match_length).collect()))
    };
    let matches = Value::Array(match_ranges(&common).into_iter().filter_map(match_reply).collect());
    Ok(Value::Map(vec![(Value::bulk("matches"), matches), (Value::bulk("len"), number(common.len()))]))
}

/// Groups the subsequence into contiguous matches, last first.
fn match_ranges(common: &[[usize; 2]]) -> Vec<MatchRange> {
    let pieces = common.chunk_by(|after, before| after[0] == before[0] + 1 && after[1] == before[1] + 1);
    let ends = |piece: &[[usize; 2]]| [0, 1].map(|side| (piece[piece.len() - 1][side], piece[0][side]));
    pieces.map(ends).collect()
}

/// One row per prefix of the longer string. A column's bit is clear if the subsequence grows at that column.
struct Rows<'s> {
    /// The longer string; `columns` is the shorter one.
    rows: &'s [u8],
    columns: &'s [u8],
    /// Whether the longer string was the second argument.
    is_swapped: bool,
    words: Vec<u64>,
}

impl<'s> Rows<'s> {
    fn new(one: &'s [u8], other: &'s [u8]) -> Option<Rows<'s>> {
        let is_swapped = other.len() > one.len();
        let (rows, columns) = if is_swapped { (other, one) } else { (one, other) };
        let width = columns.len().div_ceil(WORD_BITS);
        if rows.len().saturating_add(1).saturating_mul(width) > MAX_WORDS {
            return None;
        }
        effort::add_bytes(rows.len() * width * size_of::<u64>());
        // For each byte value, a mask of the columns that contain it.
        let mut columns_of = vec![0u64; 256 * width];
        for (column, byte) in columns.iter().enumerate() {
            columns_of[usize::from(*byte) * width + column / WORD_BITS] |= 1 << (column % WORD_BITS);
        }
        let mut words = Vec::with_capacity((rows.len() + 1) * width);
        words.resize(width, u64::MAX);
        for (row, byte) in rows.iter().enumerate().filter(|_| width > 0) {
            let mut carry = false;
            for at in 0..width {
                let before = words[row * width + at];
                let common = before & columns_of[usize::from(*byte) * width + at];
                let (sum, first) = before.overflowing_add(common);
                let (sum, second) = sum.overflowing_add(carry.into());
                carry = first || second;
                words.push(sum | before & !common);
            }
        }
        Some(Rows { rows, columns, is_swapped, words })
    }

    fn row_count(&self) -> usize {
        self.rows.len()
    }

    fn row(&self, row: usize) -> &[u64] {
        let width = self.columns.len().div_ceil(WORD_BITS);
        &self.words[row * width..(row + 1) * width]
    }

    /// The LCS length of the prefixes of `rows` and `columns` bytes.
    fn length(&self, rows: usize, columns: usize) -> usize {
        let words = self.row(rows).iter().zip((0..columns).step_by(WORD_BITS));
        words
            .map(|(word, first)| {
                let counted =
                    if columns - first < WORD_BITS { (1 << (columns - first)) - 1 } else { u64::MAX };
                (!word & counted).count_ones() as usize
            })
            .sum()
    }

    fn grows(&self, rows: usize, column: usize) -> usize {
        usize::from(self.row(rows)[column / WORD_BITS] >> (column % WORD_BITS) & 1 == 0)
    }

    /// The positions of the subsequence's bytes in both strings, last first. Ties are broken as in Redis.
    fn common(&self) -> Vec<[usize; 2]> {
        let (mut row, mut column) = (self.rows.len(), self.columns.len());
        let mut common = Vec::new();
        // The LCS length in this row and in the previous one.
        let mut here = self.length(row, column);
        let mut above = if row > 0 { self.length(row - 1, column) } else { 0 };
        while row > 0 && column > 0 {
            let is_common = self.rows[row - 1] == self.columns[column - 1];
            let left = here - self.grows(row, column - 1);
            // On a tie, shorten the second string.
            let goes_up = if self.is_swapped { above >= left } else { above > left };
            if is_common || !goes_up {
                above -= self.grows(row - 1, column - 1);
                here = left;
                column -= 1;
            }
            if is_common {
                common.push(if self.is_swapped { [column, row - 1] } else { [row - 1, column] });
            }
            if is_common || goes_up {
                row -= 1;
                here = above;
                above = if row > 0 { self.length(row - 1, column) } else { 0 };
            }
        }
        common
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reference implementation with a table of lengths, as in Redis.
    fn reference_lcs(one: &[u8], other: &[u8]) -> Vec<[usize; 2]> {
        let mut table = vec![vec![0; other.len() + 1]; one.len() + 1];
        for i in 1..=one.len() {
            for j in 1..=other.len() {
                table[i][j] = match one[i - 1] == other[j - 1] {
                    true => table[i - 1][j - 1] + 1,
                    false => table[i - 1][j].max(table[i][j - 1]),
                };
            }
        }
        let (mut i, mut j, mut common) = (one.len(), other.len(), Vec::new());
        while i > 0 && j > 0 {
            if one[i - 1] == other[j - 1] {
                common.push([i - 1, j - 1]);
                (i, j) = (i - 1, j - 1);
            } else if table[i - 1][j] > table[i][j - 1] {
                i -= 1;
            } else {
                j -= 1;
            }
        }
        common
    }

    #[test]
    fn bit_parallel_lcs_matches_the_reference() {
        let mut state = 1u64;
        let mut draw = |below: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % below
        };
        for _ in 0..2000 {
            let (max_len, letters) = ([5, 70, 200][draw(3)], [2, 4, 26][draw(3)]);
            let mut text = || -> Vec<u8> {
                let length = draw(max_len);
                (0..length).map(|_| b'a' + draw(letters) as u8).collect()
            };
            let (one, other) = (text(), text());
            let rows = Rows::new(&one, &other).expect("the strings are short");
            assert_eq!(rows.common(), reference_lcs(&one, &other), "{one:?} {other:?}");
            assert_eq!(rows.length(rows.row_count(), rows.columns.len()), rows.common().len());
        }
    }

    #[test]
    fn oversized_inputs_are_refused() {
        let (long, short) = (vec![0; 9 << 20], vec![0; 100]);
        assert!(Rows::new(&long, &short).is_none() && Rows::new(&short, &long).is_none());
        assert!(Rows::new(&long, &[]).is_some(), "an empty string needs no rows");
        assert!(Rows::new(&long[..12_000], &long[..12_000]).is_some(), "Redis accepts these");
    }
}
