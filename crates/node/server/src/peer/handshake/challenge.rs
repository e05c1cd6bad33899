//! The acceptor's challenge, which also encrypts a connection that has no certificates.
//!
//! The acceptor decides, from the dialer's first frame, so a binary without this encryption keeps its plain
//! links during an upgrade. Whoever edits that frame to prevent encryption gains nothing once cluster version
//! 6 is active, because the acceptor then refuses a binary that lacks it.

use consort_cluster::Version;
use consort_config::Config;
use consort_process::random;
use consort_tls::Stream;

use super::{Frame, Rejection, write};

/// `newest` is the newest cluster version that the dialer supports. Returns the nonce.
pub async fn send(stream: &mut Stream, config: &Config, newest: Version) -> Result<[u8; 32], Rejection> {
    let mut nonce = [0; 32];
    random::fill(&mut nonce);
    // The socket's addresses would not do, because a proxy or a relay may be on this machine.
    let is_local = config.myself().peer.is_loopback();
    if config.peer_secret.is_set() && !stream.is_tls() && !is_local && newest >= Version::V6 {
        write(stream, &Frame::EncryptingChallenge { nonce }).await?;
        stream.encrypt_as_server().await?;
    } else {
        write(stream, &Frame::Challenge { nonce }).await?;
    }
    Ok(nonce)
}

/// Returns the nonce if `frame` is a challenge.
pub async fn receive(stream: &mut Stream, frame: &Frame) -> Result<Option<[u8; 32]>, Rejection> {
    match frame {
        Frame::Challenge { nonce } => Ok(Some(*nonce)),
        Frame::EncryptingChallenge { nonce } if !stream.is_tls() => {
            stream.encrypt_as_client().await?;
            Ok(Some(*nonce))
        }
        _ => Ok(None),
    }
}
