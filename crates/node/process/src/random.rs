//! Randomness from the operating system, for identities, incarnations and seeds. Never for anything the core
//! decides.

/// Needs no file descriptor.
pub fn fill(bytes: &mut [u8]) {
    getrandom::fill(bytes).expect("the operating system has a random source");
}

/// A random number other than 0.
pub fn number() -> u64 {
    let mut bytes = [0; 8];
    fill(&mut bytes);
    u64::from_le_bytes(bytes).max(1)
}
