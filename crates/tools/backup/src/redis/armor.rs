//! Reads the output of `age --armor`, also after an editor or a Windows shell has saved it.
//!
//! Armor is ASCII, so dropping all other bytes undoes UTF-16 and byte order marks without reading the whole
//! file. That cannot hide damage, because age authenticates the content.

use std::collections::VecDeque;
use std::io::{self, BufReader, Bytes, Read};

use age::armor::ArmoredReader;

/// Armor has 64 columns. age itself would read a line of any length into memory.
const MAX_LINE_BYTES: usize = 1 << 10;

/// Whether the first bytes of a file are text that begins with `magic`.
pub fn begins_with(start: &[u8], magic: &[u8]) -> bool {
    Vec::from_iter(start.iter().copied().filter(is_printable)).trim_ascii_start().starts_with(magic)
}

/// Returns the binary age file.
pub fn decode(input: impl Read) -> impl Read {
    ArmoredReader::new(Lines { input: BufReader::new(input).bytes(), line: VecDeque::new() })
}

fn is_printable(byte: &u8) -> bool {
    matches!(byte, b' '..=b'~')
}

/// The lines that are not blank, trimmed and ending in LF.
struct Lines<R> {
    input: Bytes<BufReader<R>>,
    line: VecDeque<u8>,
}

impl<R: Read> Lines<R> {
    fn read_line(&mut self) -> io::Result<()> {
        for byte in &mut self.input {
            match byte? {
                b' ' | b'\n' | b'\r' if self.line.is_empty() => {}
                b'\n' | b'\r' => break,
                _ if self.line.len() == MAX_LINE_BYTES => return Err(io::Error::other("a line is too long")),
                byte if is_printable(&byte) => self.line.push_back(byte),
                _ => {}
            }
        }
        while self.line.pop_back_if(|byte| *byte == b' ').is_some() {}
        if !self.line.is_empty() {
            self.line.push_back(b'\n');
        }
        Ok(())
    }
}

impl<R: Read> Read for Lines<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.line.is_empty() {
            self.read_line()?;
        }
        self.line.read(out)
    }
}
