//! The two inputs of a handshake: our certificate with its key, and the CAs that we trust.

use std::sync::{Arc, LazyLock};

use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::{Certificate, Defect, File, SetupError, error};

#[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds with gcc alone")]
pub static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// A certificate chain and its private key.
#[derive(Clone, Debug)]
pub struct Identity {
    pub certificate: Certificate,
    /// The earliest expiry in the chain, in Unix seconds.
    pub expiry: u64,
    pub(crate) key: Arc<CertifiedKey>,
}

impl Identity {
    /// The chain may be in any order.
    pub fn parse(certificates: &File, key: &File) -> Result<Identity, SetupError> {
        let mut chain = certificates.certificates()?;
        let signer = PROVIDER.key_provider.load_private_key(key.key()?).map_err(|_| {
            SetupError::Contents(format!("{key} is not a supported key; accepted: ECDSA P-256 or P-384, Ed25519, RSA of 2048 to 4096 bits"))
        })?;
        let public_key = signer.public_key().map(|key| key.to_vec());
        let leaf = chain.iter().position(|(_, parsed)| Some(&parsed.public_key) == public_key.as_ref());
        let leaf =
            leaf.ok_or_else(|| SetupError::Contents(format!("{key} is not the key of {certificates}")))?;
        chain[..=leaf].rotate_right(1);
        let (chain, mut parsed): (Vec<_>, Vec<_>) = chain.into_iter().unzip();
        let expiry = parsed.iter().map(|parsed| parsed.expiry).min().unwrap_or(0);
        Ok(Identity {
            certificate: parsed.swap_remove(0),
            expiry,
            key: Arc::new(CertifiedKey::new(chain, signer)),
        })
    }

    /// Checks that a client which trusts `authorities` accepts this server now.
    pub fn check_server(&self, authorities: &Authorities) -> Result<(), Defect> {
        let verified = authorities.verify_server(&self.key.cert[0], &self.key.cert[1..], UnixTime::now());
        verified.map_err(Defect::Unverified)
    }

    pub fn allows_client_use(&self) -> bool {
        self.certificate.allows_client_use
    }

    pub(crate) fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(self.key.clone().into())
    }
}

/// Trusted CAs.
#[derive(Clone, Debug)]
pub struct Authorities {
    /// The earliest expiry, in Unix seconds.
    pub expiry: u64,
    pub(crate) roots: Arc<RootCertStore>,
    /// The certificates from files that the user named, as opposed to the system's.
    pub(crate) listed: Arc<[(CertificateDer<'static>, Certificate)]>,
}

impl Authorities {
    pub fn parse(file: &File) -> Result<Authorities, SetupError> {
        let (mut roots, mut expiry) = (RootCertStore::empty(), u64::MAX);
        let listed = file.certificates()?;
        for (der, parsed) in &listed {
            roots.add(der.clone()).map_err(|failure| {
                SetupError::Contents(format!("a certificate in {file} {}", error::defect(&failure)))
            })?;
            expiry = expiry.min(parsed.expiry);
        }
        Ok(Authorities { expiry, roots: Arc::new(roots), listed: listed.into() })
    }

    pub fn count(&self) -> usize {
        self.roots.len()
    }

    pub fn union(&self, other: Option<&Authorities>) -> Authorities {
        let Some(other) = other else { return self.clone() };
        let roots = self.roots.roots.iter().chain(&other.roots.roots).cloned().collect();
        let listed = self.listed.iter().chain(other.listed.iter()).cloned().collect();
        Authorities { expiry: self.expiry.min(other.expiry), roots: Arc::new(roots), listed }
    }

    /// The server's certificate, if the user trusts exactly this one. Chain building would refuse the usual
    /// self-signed certificate, because `openssl req -x509` marks it as a CA's.
    pub(crate) fn listed_server(&self, leaf: &CertificateDer<'_>) -> Option<&Certificate> {
        let (_, parsed) = self.listed.iter().find(|(der, _)| der == leaf)?;
        parsed.allows_server_use.then_some(parsed)
    }

    pub(crate) fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let (leaf, algorithms) =
            (ParsedCertificate::try_from(leaf)?, PROVIDER.signature_verification_algorithms.all);
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, intermediates, now, algorithms)
    }
}
