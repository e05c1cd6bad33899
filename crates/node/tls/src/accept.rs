//! The server's side of the handshake, and telling TLS from plain connections on one port.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::session::Session;
use crate::trust::PROVIDER;
use crate::{Authorities, Detached, Identity, error};

const HANDSHAKE_RECORD: u8 = 22;
const PEEK_INTERVAL: Duration = Duration::from_millis(20);
const MAX_PEEKS: usize = 100;
const LINGER: Duration = Duration::from_millis(500);
const LINGER_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    Off,
    #[default]
    Optional,
    Required,
}

#[derive(Clone, Debug)]
pub struct Acceptor(Arc<ServerConfig>);

impl Acceptor {
    pub fn new(identity: &Identity, authorities: &Authorities, clients: ClientCertificates) -> Acceptor {
        let verifier =
            WebPkiClientVerifier::builder_with_provider(authorities.roots.clone(), PROVIDER.clone());
        let verifier = match clients {
            ClientCertificates::Off => Ok(WebPkiClientVerifier::no_client_auth()),
            ClientCertificates::Optional => verifier.allow_unauthenticated().build(),
            ClientCertificates::Required => verifier.build(),
        };
        let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_client_cert_verifier(verifier.expect("a CA file has a certificate"))
            .with_cert_resolver(identity.resolver());
        // A resumed session would skip the check of a certificate that has expired since.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Acceptor(Arc::new(config))
    }

    pub async fn accept(&self, socket: TcpStream) -> io::Result<Detached> {
        socket.set_nodelay(true)?;
        let accepting = tokio_rustls::TlsAcceptor::from(self.0.clone()).accept(socket).into_fallible();
        match Box::pin(accepting).await {
            Ok(stream) => {
                let (socket, connection) = stream.into_inner();
                Detached::new(socket, Some(Session::new(connection.into())?))
            }
            Err((failure, socket)) => {
                refuse(socket, &[]).await;
                Err(error::from_handshake(failure))
            }
        }
    }
}

/// Waits for the first bytes without consuming them. The first alone settles it for RESP and HTTP. A peer
/// frame begins with its length, which may look like a record type, but whose third byte is then zero.
pub async fn begins_with_tls(socket: &TcpStream) -> io::Result<bool> {
    let mut start = [0; 3];
    for _ in 0..MAX_PEEKS {
        let count = socket.peek(&mut start).await?;
        match start[..count] {
            [] => return Err(io::ErrorKind::UnexpectedEof.into()),
            [HANDSHAKE_RECORD] | [HANDSHAKE_RECORD, 3] => tokio::time::sleep(PEEK_INTERVAL).await,
            [HANDSHAKE_RECORD, 3, 1..=u8::MAX] => return Ok(true),
            _ => return Ok(false),
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Sends a last message and drains the input. Closing with unread input would reset the connection, and the
/// other side might not see the message.
pub async fn refuse(mut stream: impl AsyncRead + AsyncWrite + Unpin, message: &[u8]) {
    let closing = async {
        stream.write_all(message).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut (&mut stream).take(LINGER_BYTES), &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(LINGER, closing).await;
}
