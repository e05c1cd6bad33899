//! Reads certificates and keys as editors, shells and other tools save them. Errors never quote the contents.

use std::fmt;
use std::io::Read;
use std::path::Path;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::{Certificate, SetupError, secret_file};

const MAX_BYTES: usize = 4 << 20;

/// The contents of a file. It displays as its setting and path.
#[derive(Clone, PartialEq, Eq)]
pub struct File {
    pub(crate) label: String,
    pub(crate) bytes: Vec<u8>,
}

impl fmt::Display for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label)
    }
}

impl File {
    pub fn read(setting: &str, path: &Path) -> Result<File, SetupError> {
        let (label, mut bytes) = (format!("{setting} {}", path.to_string_lossy().escape_debug()), Vec::new());
        // The files are read repeatedly, and opening a pipe again could wait forever.
        if path.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(SetupError::Access(format!("{label} is not a regular file")));
        }
        std::fs::File::open(path)
            .and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| SetupError::Access(format!("{label} cannot be read: {error}")))?;
        if bytes.len() > MAX_BYTES {
            return Err(SetupError::Contents(format!("{label} is larger than {} MiB", MAX_BYTES >> 20)));
        }
        Ok(File { label, bytes })
    }

    /// At least one, in the file's order.
    pub(crate) fn certificates(&self) -> Result<Vec<(CertificateDer<'static>, Certificate)>, SetupError> {
        let parse = |(_, text): &(String, String)| {
            let der = CertificateDer::from_pem_slice(text.as_bytes()).ok()?;
            Certificate::parse(&der).map(|parsed| (der, parsed))
        };
        let sections = self.sections()?;
        let found: Option<Vec<_>> =
            sections.iter().filter(|(kind, _)| kind == "CERTIFICATE").map(parse).collect();
        match found {
            None => Err(SetupError::Contents(format!("{self} has a damaged certificate"))),
            Some(found) if found.is_empty() => {
                Err(SetupError::Contents(format!("{self} has no BEGIN CERTIFICATE section")))
            }
            Some(found) => Ok(found),
        }
    }

    pub(crate) fn key(&self) -> Result<PrivateKeyDer<'static>, SetupError> {
        let mut sections = self.sections()?;
        sections.retain(|(kind, _)| kind.ends_with("PRIVATE KEY"));
        match &sections[..] {
            [] => Err(SetupError::Contents(format!("{self} has no BEGIN PRIVATE KEY section"))),
            [(kind, text)] if kind.starts_with("ENCRYPTED") || text.contains(",ENCRYPTED") => {
                Err(SetupError::Contents(format!(
                    "{self} is encrypted; remove its passphrase with: openssl pkey -in FILE -out NEW"
                )))
            }
            [(_, text)] => PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| {
                SetupError::Contents(format!("{self} is damaged, or not a PKCS #8, PKCS #1 or SEC 1 key"))
            }),
            _ => Err(SetupError::Contents(format!("{self} has several private keys; keep one"))),
        }
    }

    /// The kind and the normalized text of each section. Line breaks do not matter, because pasting indents
    /// them, turns them into spaces or `\n`, or loses the one between two files.
    fn sections(&self) -> Result<Vec<(String, String)>, SetupError> {
        let text =
            secret_file::decode(&self.bytes).unwrap_or_else(|| String::from_utf8_lossy(&self.bytes).into());
        let text = text.replace("\\n", "\n").replace("\\r", "\n").replace('\0', "");
        let section = |text: &str| {
            let (kind, rest) = text.split_once("-----")?;
            let end = format!("-----END {kind}-----");
            let body: String = rest.split_once(&end)?.0.split_whitespace().collect();
            Some((kind.to_owned(), format!("-----BEGIN {kind}-----\n{body}\n{end}\n")))
        };
        let sections: Option<Vec<_>> = text.split("-----BEGIN ").skip(1).map(section).collect();
        let sections = sections.filter(|sections| sections.len() == text.matches("-----END ").count());
        let problem = match sections {
            Some(sections) if !sections.is_empty() => return Ok(sections),
            None => "is incomplete: its BEGIN and END lines do not match",
            _ if text.trim().is_empty() => "is empty",
            _ if text.starts_with("LS0tLS1") => "is PEM encoded once more; decode it with: base64 -d",
            _ => "is not PEM; convert DER or PKCS #12 with openssl x509, openssl pkey or openssl pkcs12",
        };
        Err(SetupError::Contents(format!("{self} {problem}")))
    }
}
