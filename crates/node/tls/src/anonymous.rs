//! TLS without certificates, begun in the middle of a plain connection.
//!
//! The server's key is made by its process and proves nothing, so either side may be talking to a third
//! party. The caller must prove a shared secret over [`Stream::binding`], which such a party cannot make
//! equal on its two connections (RFC 9266).

use std::io;
use std::sync::{Arc, LazyLock};

use rcgen::CertificateParams;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, Error, ServerConfig, SignatureScheme};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::session::Session;
use crate::trust::PROVIDER;
use crate::{Stream, error, issue};

const NAME: &str = "consort";

static SERVER: LazyLock<Result<Arc<ServerConfig>, String>> =
    LazyLock::new(|| server_config().map(Arc::new).map_err(|error| error.to_string()));

static CLIENT: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
    let mut config = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&TLS13])
        .expect("the provider supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyKey))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Arc::new(config)
});

fn server_config() -> Result<ServerConfig, Box<dyn std::error::Error>> {
    let key = issue::new_key()?;
    let certificate = CertificateParams::new([NAME.to_owned()])?.self_signed(&key)?;
    let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.der().clone()],
            PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
        )?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Both sides must call these at an agreed point of a plain connection, with nothing unread.
impl Stream {
    pub async fn encrypt_as_server(&mut self) -> io::Result<()> {
        let acceptor = TlsAcceptor::from(SERVER.clone().map_err(io::Error::other)?);
        let accepted = Box::pin(acceptor.accept(&mut *self)).await.map_err(error::from_handshake)?;
        let session = Session::anonymous(accepted.into_inner().1.into())?;
        self.set_session(session);
        Ok(())
    }

    pub async fn encrypt_as_client(&mut self) -> io::Result<()> {
        let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
        let connecting = Box::pin(TlsConnector::from(CLIENT.clone()).connect(name, &mut *self));
        let connected = connecting.await.map_err(error::from_handshake)?;
        let session = Session::anonymous(connected.into_inner().1.into())?;
        self.set_session(session);
        Ok(())
    }
}

/// Checks only that the server has the key that it shows.
#[derive(Debug)]
struct AnyKey;

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _dialed: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _leaf: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not offered".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
