//! The fields of a certificate that identify a node or a user.

use std::time::Duration;

use rustls::CertificateError;
use rustls::pki_types::UnixTime;
use x509_parser::extensions::GeneralName;

use crate::Defect;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// `None` unless the subject has exactly one.
    pub common_name: Option<String>,
    pub dns_names: Vec<String>,
    /// In hexadecimal.
    pub serial: String,
    /// In Unix seconds.
    pub expiry: u64,
    pub(crate) not_before: u64,
    pub(crate) has_alternative_names: bool,
    pub(crate) public_key: Vec<u8>,
    pub(crate) is_ca: bool,
    pub(crate) allows_client_use: bool,
    pub(crate) allows_server_use: bool,
    /// A certificate without extended key usages allows both, but may have been meant for a client.
    lists_both_uses: bool,
}

impl Certificate {
    pub(crate) fn parse(der: &[u8]) -> Option<Certificate> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
        let names = parsed.subject_alternative_name().ok()?;
        let dns_names =
            names.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
                GeneralName::DNSName(name) => Some((*name).to_owned()),
                _ => None,
            });
        let usage = parsed.extended_key_usage().ok()?.map(|usage| usage.value);
        let may_sign =
            parsed.key_usage().is_ok_and(|found| found.is_none_or(|usage| usage.value.digital_signature()));
        let common_name = match parsed.subject().iter_common_name().collect::<Vec<_>>()[..] {
            [name] => name.as_str().ok().map(str::to_owned),
            _ => None,
        };
        Some(Certificate {
            common_name,
            dns_names: dns_names.collect(),
            serial: parsed.serial.to_bytes_be().iter().map(|byte| format!("{byte:02X}")).collect(),
            expiry: parsed.validity().not_after.timestamp().try_into().unwrap_or(0),
            not_before: parsed.validity().not_before.timestamp().try_into().unwrap_or(0),
            has_alternative_names: names.is_some(),
            public_key: parsed.public_key().raw.to_vec(),
            is_ca: parsed.is_ca(),
            allows_client_use: usage.is_none_or(|usage| usage.client_auth),
            allows_server_use: may_sign && usage.is_none_or(|usage| usage.server_auth),
            lists_both_uses: usage.is_some_and(|usage| usage.client_auth && usage.server_auth),
        })
    }

    pub(crate) fn check_dates(&self, time: UnixTime) -> Result<(), CertificateError> {
        let [not_before, not_after] = [self.not_before, self.expiry]
            .map(|seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds)));
        match time {
            _ if time < not_before => Err(CertificateError::NotValidYetContext { time, not_before }),
            _ if time > not_after => Err(CertificateError::ExpiredContext { time, not_after }),
            _ => Ok(()),
        }
    }

    /// Checks that the holder may act as the node `name`, or as some node. Wildcards name no node. The error
    /// completes "the certificate ...".
    pub fn check_node(&self, name: Option<&str>) -> Result<(), Defect> {
        if !self.lists_both_uses {
            return Err(Defect::LacksNodeUsages);
        }
        if self.dns_names.iter().any(|listed| name.is_none_or(|name| name == listed)) {
            return Ok(());
        }
        Err(Defect::OtherName { wanted: name.map(str::to_owned), listed: self.dns_names.clone() })
    }
}

pub fn date(unix_seconds: u64) -> String {
    match time::OffsetDateTime::from_unix_timestamp(unix_seconds as i64) {
        Ok(at) => format!("{} {:02}:{:02} UTC", at.date(), at.hour(), at.minute()),
        Err(_) => unix_seconds.to_string(),
    }
}
