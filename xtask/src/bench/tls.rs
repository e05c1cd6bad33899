//! The certificate that all servers of a run share, and the load generator's TLS connections.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consort_tls::issue::Request;
use consort_tls::{Authorities, Connector, File};
use mio::net::TcpStream;
use rustls::ClientConnection;

const HOST: &str = "127.0.0.1";

#[derive(Clone)]
pub struct Certificates {
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
    pub connector: Connector,
}

impl Certificates {
    pub fn create(folder: &Path) -> Result<Certificates, String> {
        let request = Request { folder, days: 30, replace: true };
        let ca = request.ca()?.certificate;
        let node = request.node("n0", &["n1", "n2", HOST].map(String::from))?;
        let authorities = Authorities::parse(&File::read("the CA", &ca)?)?;
        Ok(Certificates {
            ca,
            cert: node.certificate,
            key: node.key,
            connector: Connector { authorities, identity: None },
        })
    }

    /// The commands that are not measured stay plain.
    pub fn consort_settings(&self) -> String {
        let Certificates { ca, cert, key, .. } = self;
        format!(
            "[tls]\nca_file = {ca:?}\ncert_file = {cert:?}\nkey_file = {key:?}\nclient_mode = \"allowed\"\n"
        )
    }
}

/// A non-blocking connection, plain or encrypted.
pub struct Transport {
    pub socket: TcpStream,
    tls: Option<ClientConnection>,
}

impl Transport {
    /// Completes the handshake, so that it is not measured.
    pub fn open(address: SocketAddr, connector: Option<&Connector>) -> io::Result<Transport> {
        let mut socket = std::net::TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(30)))?;
        let mut tls = connector.map(|connector| connector.begin(HOST)).transpose()?;
        if let Some(tls) = &mut tls {
            tls.set_buffer_limit(None);
            tls.complete_io(&mut socket)?;
        }
        socket.set_nonblocking(true)?;
        Ok(Transport { socket: TcpStream::from_std(socket), tls })
    }
}

impl Read for Transport {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.socket.read(buffer) };
        while tls.wants_read() && tls.read_tls(&mut self.socket)? > 0 {
            tls.process_new_packets().map_err(io::Error::other)?;
        }
        tls.reader().read(buffer)
    }
}

impl Write for Transport {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => tls.writer().write(bytes),
            None => self.socket.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        while let Some(tls) = self.tls.as_mut().filter(|tls| tls.wants_write()) {
            tls.write_tls(&mut self.socket)?;
        }
        Ok(())
    }
}
