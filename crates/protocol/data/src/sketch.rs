//! A HyperLogLog (Flajolet et al. 2007) in the string format of Redis, so that values can be exchanged with
//! it.
//!
//! An element's hash selects one of 16384 registers and yields the length of a run of zeros; each register
//! stores the longest run. Sketches merge by taking the maximum of each register. The string is a 16-byte
//! header followed by the registers:
//!
//! ```text
//! HYLL, encoding (0 dense, 1 sparse), three zeros, cached count (8 bytes, little-endian; the top bit
//!       marks the cache as stale, which is all that Consort writes)
//! dense:   six bits per register, least significant first
//! sparse:  00nnnnnn           n + 1 registers that are 0
//!          01nnnnnn nnnnnnnn  the same
//!          1vvvvvnn           n + 1 registers that are v + 1
//! ```

use bytes::Bytes;
use consort_resp::Value;

use crate::errors;

const REGISTERS: usize = 1 << INDEX_BITS;
const INDEX_BITS: u32 = 14;
/// The longest possible run: the hash bits left after the index, plus one.
const LONGEST_RUN: usize = 64 - INDEX_BITS as usize + 1;
const REGISTER_BITS: usize = 6;
const MAGIC: &[u8] = b"HYLL";
pub(crate) const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * REGISTER_BITS / 8;
/// The Redis default for `hll-sparse-max-bytes`. The dense form is faster to update.
const MAX_SPARSE_BYTES: usize = 3000;
const MAX_SPARSE_RUN: u8 = 32;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
/// A flag in the last byte of the header.
pub(crate) const COUNT_IS_STALE: u8 = 0x80;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    register: usize,
    run: u8,
}

impl Observation {
    pub fn from_element(element: &[u8]) -> Observation {
        const SEED: u64 = 0xadc8_3b19;
        let hash = murmur(element, SEED);
        let run = (hash >> INDEX_BITS | 1 << (64 - INDEX_BITS)).trailing_zeros() + 1;
        Observation { register: hash as usize % REGISTERS, run: run as u8 }
    }

    pub fn packed(self) -> [u8; 3] {
        pack_register(self.register as u16, self.run)
    }

    /// The byte offset and bit shift of the register in a dense string.
    fn offset(self) -> (usize, usize) {
        let bit = self.register * REGISTER_BITS;
        (HEADER_BYTES + bit / 8, bit % 8)
    }

    /// Returns the changed byte range, if any.
    pub fn raise_in_dense(self, bytes: &mut [u8]) -> Option<std::ops::Range<usize>> {
        let (start, shift) = self.offset();
        let end = if shift + REGISTER_BITS > 8 { start + 2 } else { start + 1 };
        let mut pair = [0; 2];
        pair[..end - start].copy_from_slice(&bytes[start..end]);
        let both = u16::from_le_bytes(pair);
        if (both >> shift & 0x3f) as u8 >= self.run {
            return None;
        }
        let both = both & !(0x3f << shift) | u16::from(self.run) << shift;
        bytes[start..end].copy_from_slice(&both.to_le_bytes()[..end - start]);
        Some(start..end)
    }
}

/// Decoded registers, one per byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sketch {
    registers: Vec<u8>,
    is_dense: bool,
}

/// Fails if the string is not a HyperLogLog.
pub(crate) fn is_dense(bytes: &[u8]) -> Result<bool, Value> {
    match bytes.get(..HEADER_BYTES) {
        Some([b'H', b'Y', b'L', b'L', SPARSE, ..]) => Ok(false),
        Some([b'H', b'Y', b'L', b'L', DENSE, ..]) if bytes.len() == DENSE_BYTES => Ok(true),
        _ => Err(errors::NOT_A_HYPERLOGLOG),
    }
}

pub(crate) fn is_hyperloglog(value: &[u8]) -> bool {
    is_dense(value).is_ok()
}

/// `None` unless the visible value is a sketch.
pub(crate) fn join_siblings(visible: &[u8], siblings: &[Bytes]) -> Option<Vec<u8>> {
    union(visible, siblings).ok().map(|sketch| sketch.write())
}

pub(crate) fn union(visible: &[u8], siblings: &[Bytes]) -> Result<Sketch, Value> {
    let mut sketch = Sketch::read(visible)?;
    for sibling in siblings {
        if let Ok(sibling) = Sketch::read(sibling) {
            sketch.join(&sibling);
        }
    }
    Ok(sketch)
}

pub(crate) fn pack_register(register: u16, run: u8) -> [u8; 3] {
    let [high, low] = register.to_be_bytes();
    [high, low, run]
}

/// Applies [packed registers](pack_register), unless the string is neither a sketch nor empty.
pub(crate) fn raise_registers(value: &mut Vec<u8>, packed: &[u8]) {
    let observations = packed.chunks_exact(3).map(|bytes| Observation {
        register: usize::from(u16::from_be_bytes([bytes[0], bytes[1]])) % REGISTERS,
        run: bytes[2] & 0x3f,
    });
    if packed.is_empty() {
        return;
    }
    if is_dense(value) == Ok(true) {
        observations.for_each(|observation| _ = observation.raise_in_dense(value));
        value[HEADER_BYTES - 1] |= COUNT_IS_STALE;
    } else if let Ok(mut sketch) = if value.is_empty() { Ok(Sketch::new()) } else { Sketch::read(value) } {
        observations.for_each(|observation| _ = sketch.raise(observation));
        *value = sketch.write();
    }
}

/// Sorts [packed registers](pack_register), and keeps the highest value of each.
pub(crate) fn keep_highest(registers: &mut Vec<[u8; 3]>) {
    registers.sort_unstable_by_key(|&[high, low, run]| u32::from_be_bytes([0, high, low, !run]));
    registers.dedup_by_key(|&mut [high, low, _]| (high, low));
}

impl Sketch {
    pub fn new() -> Sketch {
        Sketch { registers: vec![0; REGISTERS], is_dense: false }
    }

    pub fn read(bytes: &[u8]) -> Result<Sketch, Value> {
        let is_dense = is_dense(bytes)?;
        let written = &bytes[HEADER_BYTES..];
        let registers = match is_dense {
            true => written.chunks_exact(3).flat_map(four_registers).collect(),
            false => read_sparse(written).ok_or(errors::CORRUPT_HYPERLOGLOG)?,
        };
        Ok(Sketch { registers, is_dense })
    }

    /// Returns true if a register changed.
    pub fn raise(&mut self, observation: Observation) -> bool {
        let register = &mut self.registers[observation.register];
        let is_higher = observation.run > *register;
        *register = observation.run.max(*register);
        is_higher
    }

    /// The [packed registers](pack_register) in which it exceeds `other`.
    pub fn raised_above(&self, other: &Sketch) -> Vec<[u8; 3]> {
        let runs = (0..).zip(&self.registers).zip(&other.registers);
        runs.filter(|((_, own), other)| own > other).map(|((at, run), _)| pack_register(at, *run)).collect()
    }

    pub fn join(&mut self, other: &Sketch) {
        for (register, other) in self.registers.iter_mut().zip(&other.registers) {
            *register = (*register).max(*other);
        }
        self.is_dense |= other.is_dense;
    }

    /// The result matches Redis (Ertl: New cardinality estimation algorithms for HyperLogLog sketches, 2017).
    pub fn count(&self) -> u64 {
        let mut histogram = [0u32; 1 << REGISTER_BITS];
        self.registers.iter().for_each(|&run| histogram[usize::from(run & 0x3f)] += 1);
        let all = REGISTERS as f64;
        let mut sum = all * tau((all - f64::from(histogram[LONGEST_RUN])) / all);
        for &count in histogram[1..LONGEST_RUN].iter().rev() {
            sum = (sum + f64::from(count)) * 0.5;
        }
        sum += all * sigma(f64::from(histogram[0]) / all);
        // 1 / (2 ln 2)
        const ALPHA: f64 = 0.721_347_520_444_481_7;
        (ALPHA * all * all / sum).round() as u64
    }

    pub fn write(&self) -> Vec<u8> {
        let sparse = if self.is_dense { None } else { self.write_sparse() };
        let mut bytes = Vec::with_capacity(DENSE_BYTES);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&[if sparse.is_some() { SPARSE } else { DENSE }, 0, 0, 0]);
        bytes.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, COUNT_IS_STALE]);
        match sparse {
            Some(sparse) => bytes.extend_from_slice(&sparse),
            None => bytes.extend(self.registers.chunks_exact(4).flat_map(|four| {
                let packed =
                    four.iter().rev().fold(0u32, |bits, &run| bits << REGISTER_BITS | u32::from(run));
                packed.to_le_bytes().into_iter().take(3)
            })),
        }
        bytes
    }

    /// Returns `None` if the sparse form would be too long or cannot encode a register.
    fn write_sparse(&self) -> Option<Vec<u8>> {
        let (mut bytes, mut rest) = (Vec::new(), &self.registers[..]);
        while let Some(&first) = rest.first() {
            let same;
            (same, rest) = rest.split_at(repeats(first, rest));
            match same[0] {
                0 if same.len() <= 64 => bytes.push((same.len() - 1) as u8),
                0 => bytes.extend_from_slice(&(0x4000 | (same.len() - 1) as u16).to_be_bytes()),
                run if run > MAX_SPARSE_RUN => return None,
                run if same.len() == 1 => bytes.push(0x80 | (run - 1) << 2),
                run => {
                    let pieces = same.chunks(4);
                    bytes.extend(pieces.map(|piece| 0x80 | (run - 1) << 2 | (piece.len() - 1) as u8));
                }
            }
            if bytes.len() > MAX_SPARSE_BYTES {
                return None;
            }
        }
        Some(bytes)
    }
}

/// The number of leading registers with this value. Compares eight at a time, since most are zero.
fn repeats(run: u8, registers: &[u8]) -> usize {
    let (pattern, mut rest) = (u64::from_le_bytes([run; 8]), registers);
    while let &[a, b, c, d, e, f, g, h, ref tail @ ..] = rest {
        match u64::from_le_bytes([a, b, c, d, e, f, g, h]) ^ pattern {
            0 => rest = tail,
            differing => return registers.len() - rest.len() + differing.trailing_zeros() as usize / 8,
        }
    }
    registers.len() - rest.len() + rest.iter().take_while(|other| **other == run).count()
}

fn four_registers(bytes: &[u8]) -> [u8; 4] {
    let packed = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]);
    [0, 1, 2, 3].map(|nth| (packed >> (REGISTER_BITS * nth) & 0x3f) as u8)
}

/// Decodes the sparse form, which must cover exactly all registers.
fn read_sparse(mut bytes: &[u8]) -> Option<Vec<u8>> {
    let mut registers = Vec::with_capacity(REGISTERS);
    while let Some((&first, rest)) = bytes.split_first() {
        bytes = rest;
        let (count, run) = match first {
            0..0x40 => (usize::from(first) + 1, 0),
            0x40..0x80 => {
                let (&second, rest) = bytes.split_first()?;
                bytes = rest;
                (usize::from(u16::from_be_bytes([first & 0x3f, second])) + 1, 0)
            }
            _ => (usize::from(first & 3) + 1, (first >> 2 & 0x1f) + 1),
        };
        if registers.len() + count > REGISTERS {
            return None;
        }
        registers.resize(registers.len() + count, run);
    }
    (registers.len() == REGISTERS).then_some(registers)
}

/// Ertl's correction for saturated registers; the series is summed until it converges.
fn tau(mut share: f64) -> f64 {
    if share == 0.0 || share == 1.0 {
        return 0.0;
    }
    let (mut weight, mut sum) = (1.0, 1.0 - share);
    loop {
        share = share.sqrt();
        weight *= 0.5;
        let before = sum;
        sum -= (1.0 - share) * (1.0 - share) * weight;
        if sum == before {
            return sum / 3.0;
        }
    }
}

/// Ertl's correction for empty registers. It is infinite if all are empty, which gives a count of 0.
fn sigma(mut share: f64) -> f64 {
    if share == 1.0 {
        return f64::INFINITY;
    }
    let (mut weight, mut sum) = (1.0, share);
    loop {
        share *= share;
        let before = sum;
        sum += share * weight;
        weight += weight;
        if sum == before {
            return sum;
        }
    }
}

/// 64-bit MurmurHash2 (Austin Appleby, public domain).
fn murmur(bytes: &[u8], seed: u64) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    const SHIFT: u32 = 47;
    let mut hash = seed ^ (bytes.len() as u64).wrapping_mul(FACTOR);
    let mut words = bytes.chunks_exact(8);
    for word in &mut words {
        let word = u64::from_le_bytes(word.try_into().expect("chunks have eight bytes")).wrapping_mul(FACTOR);
        hash = (hash ^ (word ^ word >> SHIFT).wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
    }
    let rest = words.remainder();
    if !rest.is_empty() {
        let last = rest.iter().rev().fold(0, |word, &byte| word << 8 | u64::from(byte));
        hash = (hash ^ last).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> SHIFT).wrapping_mul(FACTOR);
    hash ^ hash >> SHIFT
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sketch_of(elements: std::ops::Range<u32>) -> Sketch {
        let mut sketch = Sketch::new();
        for element in elements {
            sketch.raise(Observation::from_element(element.to_string().as_bytes()));
        }
        sketch
    }

    #[test]
    fn encoding_matches_redis() {
        // PFADD a x y in Redis 7.0.
        let redis = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80\x7a\x53\x88\x45\xa0\x84\x08";
        let mut sketch = Sketch::new();
        assert!(
            sketch.raise(Observation::from_element(b"x")) && sketch.raise(Observation::from_element(b"y"))
        );
        assert!(!sketch.raise(Observation::from_element(b"x")), "already added");
        assert_eq!(sketch.write(), redis);
        assert_eq!(Sketch::read(redis), Ok(sketch));
    }

    #[test]
    fn sparse_and_dense_forms_agree() {
        for cardinality in [0, 1, 100, 1000, 3000, 100_000] {
            let sketch = sketch_of(0..cardinality);
            let written = sketch.write();
            let read = Sketch::read(&written).expect("a valid encoding");
            assert_eq!(read.registers, sketch.registers);
            assert_eq!(is_dense(&written), Ok(cardinality > 2000), "{cardinality}");
            let mut dense = Sketch { is_dense: true, ..sketch.clone() }.write();
            assert_eq!(Sketch::read(&dense).expect("a valid dense encoding").registers, sketch.registers);
            // In-place updates give the same registers.
            let mut changed = sketch.clone();
            for element in 200_000..200_100u32 {
                let observation = Observation::from_element(&element.to_le_bytes());
                assert_eq!(changed.raise(observation), observation.raise_in_dense(&mut dense).is_some());
            }
            assert_eq!(Sketch::read(&dense).expect("a valid dense encoding").registers, changed.registers);
        }
    }

    #[test]
    fn estimates_are_within_three_percent() {
        assert_eq!(Sketch::new().count(), 0);
        for cardinality in [1, 10, 100, 1000, 10_000, 1_000_000] {
            let count = sketch_of(0..cardinality).count() as f64;
            assert!((count / f64::from(cardinality) - 1.0).abs() < 0.03, "{count} of {cardinality}");
        }
        let mut joined = sketch_of(0..6000);
        joined.join(&sketch_of(4000..10_000));
        assert_eq!(joined.registers, sketch_of(0..10_000).registers);
    }

    #[test]
    fn corrupt_strings_are_rejected() {
        let head = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80";
        for runs in [&b""[..], b"\x7f\xfe", b"\x7f", b"\x7f\xff\x00", b"\x80\x7f\xff"] {
            assert_eq!(Sketch::read(&[head, runs].concat()), Err(errors::CORRUPT_HYPERLOGLOG), "{runs:?}");
        }
        for other in [
            &b""[..],
            b"HYLL",
            b"HYLL\0\0\0\0\0\0\0\0\0\0\0\x80",
            b"HYLL\x02\0\0\0\0\0\0\0\0\0\0\x80\x7f\xff",
        ] {
            assert_eq!(Sketch::read(other), Err(errors::NOT_A_HYPERLOGLOG), "{other:?}");
        }
    }
}
