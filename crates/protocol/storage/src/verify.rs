//! Verifies a file's checksums a window at a time, so that a record of any size needs little memory and its
//! reading can be throttled. Each file format supplies a [`Layout`].

use std::ops::Range;

use crc32fast::Hasher;

use crate::disk::File;

/// The most bytes that a [`Layout`] needs to see at once.
pub(crate) const HEAD_BYTES: usize = 64;

/// A part of a file. Offsets are relative to its start.
#[derive(Debug, Default)]
pub(crate) struct Part {
    pub length: u64,
    /// The bytes that give `crc` when hashed from `seed`.
    pub summed: Range<u64>,
    pub seed: u32,
    pub crc: u32,
}

impl Part {
    /// A header that the layout has verified itself.
    pub fn header(length: usize) -> Part {
        Part { length: length as u64, ..Part::default() }
    }
}

pub(crate) trait Layout: std::fmt::Debug + Send {
    /// Describes the part at `offset`. `head` is padded with zeros at the end of the file.
    fn part(&mut self, offset: u64, head: &[u8; HEAD_BYTES]) -> Result<Part, &'static str>;
}

#[derive(Debug)]
pub(crate) struct Verifier<F> {
    file: F,
    layout: Box<dyn Layout>,
    end: u64,
    /// The start of the current part.
    pub offset: u64,
    /// The current part, whose `summed` shrinks as it is hashed.
    part: Option<(Part, Hasher)>,
}

impl<F: File> Verifier<F> {
    pub fn new(file: F, layout: Box<dyn Layout>, end: u64) -> Verifier<F> {
        Verifier { file, layout, end, offset: 0, part: None }
    }

    pub fn is_done(&self) -> bool {
        self.offset == self.end
    }

    /// Makes one read and returns its size, or the reason why the current part is damaged.
    pub fn step(&mut self, window_bytes: u64) -> Result<u64, String> {
        let from = self.offset + self.part.as_ref().map_or(0, |(part, _)| part.summed.start);
        let to = self.end.min(from + window_bytes.max(HEAD_BYTES as u64));
        let mut window = vec![0; (to - from) as usize];
        let read = self.file.read_uncached(from, &mut window);
        if read.map_err(|error| format!("it cannot be read: {error}"))? < window.len() {
            return Err("the file is truncated".into());
        }
        window.extend([0; HEAD_BYTES]);
        loop {
            if let Some((part, hasher)) = &mut self.part {
                let (start, end) = (self.offset + part.summed.start, to.min(self.offset + part.summed.end));
                hasher.update(&window[(start - from) as usize..(end - from) as usize]);
                part.summed.start += end - start;
                if !part.summed.is_empty() {
                    break;
                }
                if hasher.clone().finalize() != part.crc {
                    return Err("the checksum does not match".into());
                }
                self.offset += part.length;
                self.part = None;
            }
            if self.is_done() || self.end.min(self.offset + HEAD_BYTES as u64) > to {
                break;
            }
            let head = window[(self.offset - from) as usize..].first_chunk().expect("the window is padded");
            let part = self.layout.part(self.offset, head)?;
            if part.length > self.end - self.offset {
                return Err("a length is wrong".into());
            }
            let hasher = Hasher::new_with_initial(part.seed);
            self.part = Some((part, hasher));
        }
        Ok(to - from)
    }
}
