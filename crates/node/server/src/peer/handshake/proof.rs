//! Proofs of the peer secret: HMAC-SHA256 over a purpose and a transcript, and empty without a secret.

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::Refusal;

/// The purpose of a proof, which is part of the HMAC so that it cannot be reused for another.
#[derive(Clone, Copy)]
pub(super) enum ProofPurpose {
    Dialer = 1,
    Acceptor = 2,
    DialerRefuses = 3,
    AcceptorRefuses = 4,
    /// The dialer's answer to a challenge.
    Challenged = 5,
    Joiner = 6,
    /// The member that a joining node has dialed.
    Member = 7,
}

fn mac_for(secret: &str, purpose: ProofPurpose, transcript: &[u8]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).expect("HMAC accepts keys of any length");
    mac.update(&[purpose as u8]);
    mac.update(transcript);
    mac
}

pub(super) fn make_proof(secret: Option<&str>, purpose: ProofPurpose, transcript: &[u8]) -> Vec<u8> {
    secret
        .map(|secret| mac_for(secret, purpose, transcript).finalize().into_bytes().to_vec())
        .unwrap_or_default()
}

/// One proof for each secret, so that nodes connect during a rotation as long as they share one.
pub(super) fn make_proofs(secrets: &[String], purpose: ProofPurpose, transcript: &[u8]) -> Vec<Vec<u8>> {
    secrets.iter().map(|secret| make_proof(Some(secret), purpose, transcript)).collect()
}

pub(super) fn check_proof(
    secret: Option<&str>,
    purpose: ProofPurpose,
    transcript: &[u8],
    proof: &[u8],
) -> Result<(), Refusal> {
    let is_valid = match secret {
        None => proof.is_empty(),
        Some(secret) => mac_for(secret, purpose, transcript).verify_slice(proof).is_ok(),
    };
    if is_valid { Ok(()) } else { Err(secret_differs()) }
}

/// Returns the first of `secrets` that one of `proofs` was made with, or `None` if neither side has a secret.
pub(super) fn shared_secret<'a>(
    secrets: &'a [String],
    purpose: ProofPurpose,
    transcript: &[u8],
    proofs: &[Vec<u8>],
) -> Result<Option<&'a str>, Refusal> {
    let candidates = secrets.iter().map(|secret| Some(secret.as_str()));
    let mut candidates = candidates.chain(secrets.is_empty().then_some(None));
    // A node has at most two secrets. Further proofs would be further guesses.
    let is_proven = |secret: &Option<&str>| {
        proofs.iter().take(2).any(|proof| check_proof(*secret, purpose, transcript, proof).is_ok())
    };
    candidates.find(is_proven).ok_or_else(secret_differs)
}

fn secret_differs() -> Refusal {
    "`peer_secret` differs".to_string().into()
}
