//! A small CA in a folder: `ca.pem` and `ca.key`, and a pair of files for each node and user.
//!
//! Strict verifiers need key identifiers, key usages, and a subject that differs from the issuer.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};
use rustls::pki_types::DnsName;
use time::{Duration, OffsetDateTime};

use crate::certificate::date;
use crate::{File, Identity, SetupError};

/// Allows for machines whose clocks are behind.
const BACKDATING: Duration = Duration::days(1);
/// X.509's limit for a common name.
const MAX_NAME_CHARACTERS: usize = 64;

#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub folder: &'a Path,
    pub days: u16,
    /// Whether existing files may be replaced.
    pub replace: bool,
}

#[derive(Clone, Debug)]
pub struct Issued {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub expiry: String,
}

impl Request<'_> {
    pub fn ca(&self) -> Result<Issued, SetupError> {
        let key = new_key()?;
        // Verifiers look up an issuer by name, and two CAs are trusted during a rotation.
        let id: String = key.public_key_raw()[1..5].iter().map(|byte| format!("{byte:02x}")).collect();
        let mut params = self.params(&format!("Consort CA {id}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        self.save("ca", &params, &params.self_signed(&key).map_err(failed)?.pem(), &key)
    }

    /// `hosts` are the DNS names and IP addresses that clients dial.
    pub fn node(&self, name: &str, hosts: &[String]) -> Result<Issued, SetupError> {
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
            return Err(SetupError::Argument(format!(
                "the node's name is {name:?}; accepted: letters, digits, '.', '_' or '-'"
            )));
        }
        // No user's name has a space, so a node's certificate logs nobody in.
        let mut params = self.params(&format!("node {name:.59}"));
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        params.subject_alt_names = vec![SanType::DnsName(name.try_into().map_err(failed)?)];
        for host in hosts {
            let host = alternative_name(host.trim())?;
            if !params.subject_alt_names.contains(&host) {
                params.subject_alt_names.push(host);
            }
        }
        self.sign(name, params)
    }

    pub fn client(&self, user: &str) -> Result<Issued, SetupError> {
        let mut params = self.params(user);
        params.extended_key_usages = vec![ClientAuth];
        self.sign(user, params)
    }

    fn params(&self, common_name: &str) -> CertificateParams {
        let (mut params, now) = (CertificateParams::default(), OffsetDateTime::now_utc());
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, common_name);
        (params.not_before, params.not_after) = (now - BACKDATING, now + Duration::days(self.days.into()));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        params
    }

    fn sign(&self, name: &str, mut params: CertificateParams) -> Result<Issued, SetupError> {
        if !(1..=MAX_NAME_CHARACTERS).contains(&name.chars().count())
            || name.contains(|letter: char| letter == '/' || letter.is_whitespace() || letter.is_control())
            || name.eq_ignore_ascii_case("ca")
        {
            return Err(SetupError::Argument(format!(
                "the name is {name:?}; accepted: 1 to 64 characters without spaces or '/', except \"ca\""
            )));
        }
        let [ca_path, key_path] = self.paths("ca");
        if matches!(ca_path.try_exists(), Ok(false)) {
            return Err(SetupError::Access(format!(
                "there is no CA in {0}; create one with: consort cert ca --dir {0}",
                self.folder.display()
            )));
        }
        let (ca_file, key_file) = (File::read("the CA", &ca_path)?, File::read("the key", &key_path)?);
        let ca = Identity::parse(&ca_file, &key_file)?;
        let ca_expiry = OffsetDateTime::from_unix_timestamp(ca.certificate.expiry as i64).map_err(failed)?;
        if !ca.certificate.is_ca {
            return Err(SetupError::Contents(format!(
                "{ca_file} may not sign certificates: it lacks the basic constraint CA:TRUE"
            )));
        } else if ca_expiry <= OffsetDateTime::now_utc() {
            return Err(SetupError::Contents(format!(
                "{ca_file} expired on {}",
                date(ca.certificate.expiry)
            )));
        }
        params.not_after = params.not_after.min(ca_expiry);
        let ca_key = KeyPair::try_from(&key_file.key()?).map_err(|_| {
            SetupError::Contents(format!(
                "{key_file} must be PKCS #8; convert it with: openssl pkey -in FILE -out NEW"
            ))
        })?;
        let issuer = Issuer::from_ca_cert_der(&ca.key.cert[0], ca_key).map_err(failed)?;
        let key = new_key()?;
        self.save(name, &params, &params.signed_by(&key, &issuer).map_err(failed)?.pem(), &key)
    }

    fn paths(&self, name: &str) -> [PathBuf; 2] {
        ["pem", "key"].map(|extension| self.folder.join(format!("{name}.{extension}")))
    }

    fn save(
        &self,
        name: &str,
        params: &CertificateParams,
        pem: &str,
        pair: &KeyPair,
    ) -> Result<Issued, SetupError> {
        let [certificate, key] = self.paths(name);
        if let Some(path) = [&certificate, &key].into_iter().find(|path| !self.replace && path.exists()) {
            return Err(SetupError::Argument(format!(
                "{} already exists; replace it with --force",
                path.display()
            )));
        }
        fs::create_dir_all(self.folder)
            .and_then(|()| write(&key, &pair.serialize_pem(), 0o600))
            .and_then(|()| write(&certificate, pem, 0o644))
            .map_err(|error| {
                SetupError::Access(format!("cannot write to {}: {error}", self.folder.display()))
            })?;
        Ok(Issued { certificate, key, expiry: date(params.not_after.unix_timestamp() as u64) })
    }
}

/// `rcgen` defaults to P-384, with which each handshake between peers stalls a worker for milliseconds.
pub(crate) fn new_key() -> Result<KeyPair, SetupError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)
}

fn alternative_name(host: &str) -> Result<SanType, SetupError> {
    if let Ok(address) = host.trim_matches(['[', ']']).parse() {
        return Ok(SanType::IpAddress(address));
    }
    match DnsName::try_from(host.strip_prefix("*.").unwrap_or(host)) {
        Ok(_) => host.trim_end_matches('.').try_into().map(SanType::DnsName).map_err(failed),
        Err(_) => Err(SetupError::Argument(format!(
            "--host is {host:?}; accepted: an IP address or an ASCII DNS name, without a port"
        ))),
    }
}

/// Replaces a file atomically, because a running node may be reading it.
fn write(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    let _ = fs::remove_file(&temporary);
    let mut file = fs::File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, path)
}

fn failed(error: impl std::fmt::Display) -> SetupError {
    SetupError::Contents(format!("cannot create the certificate: {error}"))
}
