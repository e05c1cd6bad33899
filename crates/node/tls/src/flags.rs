//! The TLS flags of the tools, named as in `redis-cli`.

use std::path::PathBuf;

use crate::{Authorities, Connector, File, Identity, SetupError, system_roots};

#[derive(clap::Args, Clone, Debug, Default)]
pub struct Flags {
    /// Connect with TLS; implied by the other TLS flags
    #[arg(long, global = true)]
    pub tls: bool,
    /// The CAs that may sign the nodes' certificates (default: the system's)
    #[arg(long, global = true, env = "CONSORT_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// A client certificate
    #[arg(long, global = true, env = "CONSORT_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// The client certificate's private key (default: in the certificate's file)
    #[arg(long = "key", global = true, env = "CONSORT_KEY", value_name = "FILE")]
    pub cert_key: Option<PathBuf>,
    /// The name to request and to expect in the nodes' certificates (default: each node's host)
    #[arg(long, global = true, value_name = "HOST")]
    pub sni: Option<String>,
}

impl Flags {
    pub fn is_on(&self) -> bool {
        self.tls
            || self.cacert.is_some()
            || self.cert.is_some()
            || self.cert_key.is_some()
            || self.sni.is_some()
    }

    /// Reads the files. Call it for each connection, so that a long-running tool follows a renewal.
    pub fn connector(&self) -> Result<Option<Connector>, SetupError> {
        if !self.is_on() {
            return Ok(None);
        }
        let identity =
            match (&self.cert, &self.cert_key) {
                (None, None) => None,
                (None, Some(_)) => return Err(SetupError::Argument("--key needs --cert".into())),
                (Some(cert), Some(key)) => {
                    Some(Identity::parse(&File::read("--cert", cert)?, &File::read("--key", key)?)?)
                }
                (Some(cert), None) => {
                    let both = File::read("--cert", cert)?;
                    Some(Identity::parse(&both, &both).map_err(|reason| {
                        SetupError::Contents(format!("{reason}, and --key is not given"))
                    })?)
                }
            };
        let authorities = match &self.cacert {
            Some(path) => Authorities::parse(&File::read("--cacert", path)?)?,
            None => system_roots().clone(),
        };
        Ok(Some(Connector { authorities, identity }))
    }
}
