//! Fuzzes the peer frame decoder: it must not panic, and decoded messages must round-trip.
#![no_main]

use bytes::{Bytes, BytesMut};
use consort_cluster::contract::wire::{decode, encode};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let Ok(message) = decode(Bytes::copy_from_slice(data)) else { return };
    let mut again = BytesMut::new();
    encode(&message, &mut again);
    assert_eq!(decode(again.freeze()), Ok(message));
});
