//! Compression of a batch of frames into one: a tag, their length as a little-endian 32-bit number, and an
//! LZ4 block.

use std::io;

use bytes::BytesMut;

use crate::peer::frame::header;

pub const TAG: u8 = 0xd0;
const PREFIX_BYTES: usize = 5;
const MIN_BYTES: usize = 256;
/// More would hold up a worker for too long.
const MAX_BYTES: usize = 32 << 20;

/// Leaves `frames` unchanged unless they shrink by an eighth.
pub fn compress(frames: &mut BytesMut) {
    if !(MIN_BYTES..=MAX_BYTES).contains(&frames.len()) {
        return;
    }
    let mut body = vec![0; PREFIX_BYTES + lz4_flex::block::get_maximum_output_size(frames.len())];
    let Ok(length) = lz4_flex::block::compress_into(frames, &mut body[PREFIX_BYTES..]) else { return };
    if length > frames.len() / 8 * 7 {
        return;
    }
    body.truncate(PREFIX_BYTES + length);
    body[0] = TAG;
    body[1..PREFIX_BYTES].copy_from_slice(&(frames.len() as u32).to_le_bytes());
    frames.clear();
    frames.extend_from_slice(&header(&body));
    frames.extend_from_slice(&body);
}

/// `body` follows the tag.
pub fn decompress(body: &[u8]) -> io::Result<BytesMut> {
    let frames = body.split_first_chunk().and_then(|(length, block)| {
        let length = u32::from_le_bytes(*length) as usize;
        let mut frames = (length <= MAX_BYTES).then(|| BytesMut::zeroed(length))?;
        (lz4_flex::block::decompress_into(block, &mut frames).ok()? == length).then_some(frames)
    });
    frames.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a compressed frame is malformed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::frame::next_frame;

    #[test]
    fn zeros_shrink_and_random_bytes_stay() {
        let mut frames = BytesMut::zeroed(1024);
        compress(&mut frames);
        assert!(frames.len() < 64);
        let body = next_frame(&mut frames).unwrap().unwrap();
        assert_eq!(decompress(&body[1..]).unwrap(), BytesMut::zeroed(1024));
        assert!((1..body.len()).all(|end| decompress(&body[1..end]).is_err()));
        assert!(decompress(&[0xff; 16]).is_err());

        let mut random = BytesMut::zeroed(1024);
        consort_process::random::fill(&mut random);
        let mut frames = random.clone();
        compress(&mut frames);
        assert_eq!(frames, random);
    }
}
