//! The client's side of the handshake.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::net::TcpStream;

use crate::session::Session;
use crate::trust::PROVIDER;
use crate::{Authorities, Certificate, Identity, Stream, error};

/// The operating system's CAs. The first call blocks on the file system.
pub fn system_roots() -> &'static Authorities {
    static SYSTEM: LazyLock<Authorities> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Authorities { expiry: u64::MAX, roots: Arc::new(roots), listed: Arc::default() }
    });
    &SYSTEM
}

#[derive(Clone, Debug)]
pub struct Connector {
    pub authorities: Authorities,
    pub identity: Option<Identity>,
}

impl Connector {
    /// The server's certificate must be valid for `host` or for one of `aliases`.
    pub async fn connect(&self, socket: TcpStream, host: &str, aliases: &[String]) -> io::Result<Stream> {
        let aliases = aliases.iter().filter_map(|alias| server_name(alias).ok()).collect();
        self.handshake(socket, server_name(host)?, Some(aliases)).await
    }

    /// Verifies the chain but no host name, because nodes keep their names when their addresses change. The
    /// caller must check [`Stream::certificate`].
    pub async fn connect_to_node(&self, socket: TcpStream, host: &str) -> io::Result<Stream> {
        let name = server_name(host).or_else(|_| socket.peer_addr().map(|address| address.ip().into()))?;
        self.handshake(socket, name, None).await
    }

    /// A connection for a caller that does its own I/O.
    pub fn begin(&self, host: &str) -> io::Result<ClientConnection> {
        ClientConnection::new(self.config(Some(Vec::new())), server_name(host)?).map_err(io::Error::other)
    }

    /// The configuration for an HTTP client.
    pub fn client_config(&self) -> ClientConfig {
        Arc::unwrap_or_clone(self.config(Some(Vec::new())))
    }

    async fn handshake(
        &self,
        socket: TcpStream,
        name: ServerName<'static>,
        aliases: Option<Vec<ServerName<'static>>>,
    ) -> io::Result<Stream> {
        socket.set_nodelay(true)?;
        let connecting =
            Box::pin(tokio_rustls::TlsConnector::from(self.config(aliases)).connect(name, socket));
        let (socket, connection) = connecting.await.map_err(error::from_handshake)?.into_inner();
        Ok(Stream::new(socket, Some(Session::new(connection.into())?)))
    }

    fn config(&self, aliases: Option<Vec<ServerName<'static>>>) -> Arc<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier {
                authorities: self.authorities.clone(),
                aliases,
            }));
        let mut config = match &self.identity {
            Some(identity) => builder.with_client_cert_resolver(identity.resolver()),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }
}

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|_| io::Error::other(format!("'{}' is not a valid host name for TLS", host.escape_debug())))
}

/// The standard verification, apart from the choice of names and certificates that are trusted themselves.
#[derive(Debug)]
struct Verifier {
    authorities: Authorities,
    /// Names that are accepted besides the dialed one; `None` accepts all.
    aliases: Option<Vec<ServerName<'static>>>,
}

impl Verifier {
    /// A node always needs a chain.
    fn listed(&self, leaf: &CertificateDer<'_>) -> Option<&Certificate> {
        self.aliases.as_ref().and(self.authorities.listed_server(leaf))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        dialed: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(listed) = self.listed(leaf) {
            listed.check_dates(now)?;
            // Its key alone identifies the server.
            if !listed.has_alternative_names {
                return Ok(ServerCertVerified::assertion());
            }
        } else {
            self.authorities.verify_server(leaf, intermediates, now)?;
        }
        let leaf = ParsedCertificate::try_from(leaf)?;
        if let Some(aliases) = &self.aliases
            && !aliases.iter().any(|alias| verify_server_name(&leaf, alias).is_ok())
        {
            verify_server_name(&leaf, dialed)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        match self.listed(leaf) {
            // This also works for X.509 version 1, which `openssl x509 -signkey` writes.
            Some(listed) => verify_tls13_signature_with_raw_key(
                message,
                &listed.public_key[..].into(),
                signature,
                algorithms,
            ),
            None => verify_tls13_signature(message, leaf, signature, algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
