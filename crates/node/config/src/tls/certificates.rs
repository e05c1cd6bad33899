//! Loads the TLS files as one set, which takes effect only if the node would accept its own certificate.
//! Files that are replaced one after the other therefore never break a running node.

use std::sync::Arc;

use consort_tls::{Acceptor, Authorities, ClientCertificates, Connector, File, Identity};

use super::{Mode, Port, Tls};
use crate::ConfigError;

#[derive(Default)]
pub struct Loaded {
    /// In the order of [`Tls::paths`].
    files: [Option<File>; 7],
    pub own: Option<Own>,
    pub(super) remote_identity: Option<Identity>,
    pub(super) remote_authorities: Option<Authorities>,
}

/// The node's certificate, and the handshakes that use it.
pub struct Own {
    pub identity: Identity,
    /// The CAs of nodes and of clients.
    pub authorities: Authorities,
    /// Indexed by [`Port`].
    pub(super) acceptors: [Acceptor; 4],
    pub(super) connector: Connector,
}

impl Tls {
    pub fn loaded(&self) -> Arc<Loaded> {
        self.live.loaded.read().clone()
    }

    /// Why the files on disk are not the ones in use.
    pub fn reload_error(&self) -> Option<String> {
        self.live.reload_error.lock().clone()
    }

    /// Reads the files, and returns whether they changed. After an error the previous ones stay in use.
    pub fn reload(&self, node: &str) -> Result<bool, ConfigError> {
        let reloaded = self.try_reload(node);
        *self.live.reload_error.lock() = reloaded.clone().err();
        Ok(reloaded?)
    }

    fn try_reload(&self, node: &str) -> Result<bool, String> {
        let mut files: [Option<File>; 7] = Default::default();
        for (file, (setting, path)) in files.iter_mut().zip(self.paths()) {
            *file = path.as_ref().map(|path| File::read(setting, path)).transpose()?;
        }
        if files == self.loaded().files {
            return Ok(false);
        }
        let [cert, key, ca, client_ca, remote_cert, remote_key, remote_ca] =
            files.each_ref().map(Option::as_ref);
        let own =
            cert.zip(key).zip(ca).map(|((cert, key), ca)| self.parse_own(node, [cert, key, ca], client_ca));
        let loaded = Loaded {
            own: own.transpose()?,
            remote_identity: remote_cert
                .zip(remote_key)
                .map(|(cert, key)| Identity::parse(cert, key))
                .transpose()?,
            remote_authorities: remote_ca.map(Authorities::parse).transpose()?,
            files,
        };
        *self.live.loaded.write() = Arc::new(loaded);
        Ok(true)
    }

    fn parse_own(
        &self,
        node: &str,
        [cert, key, ca]: [&File; 3],
        client_ca: Option<&File>,
    ) -> Result<Own, String> {
        let (identity, of_nodes) = (Identity::parse(cert, key)?, Authorities::parse(ca)?);
        identity
            .check_server(&of_nodes)
            .map_err(|defect| format!("{cert} {defect} (checked against {ca})"))?;
        if self.mode(Port::Peer) != Mode::Off {
            identity.certificate.check_node(Some(node)).map_err(|defect| format!("{cert} {defect}"))?;
        }
        let authorities = of_nodes.union(client_ca.map(Authorities::parse).transpose()?.as_ref());
        let acceptors = Port::ALL.map(|port| match port {
            Port::Client | Port::Sentinel => Acceptor::new(&identity, &authorities, self.client_certificates),
            Port::Peer => Acceptor::new(&identity, &of_nodes, ClientCertificates::Required),
            // Health probes have no certificate, and a browser would ask its user for one.
            Port::Admin => Acceptor::new(&identity, &of_nodes, ClientCertificates::Off),
        });
        let connector = Connector {
            authorities: of_nodes,
            identity: Some(identity.clone()).filter(Identity::allows_client_use),
        };
        Ok(Own { identity, authorities, acceptors, connector })
    }
}
