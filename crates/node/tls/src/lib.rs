//! TLS for nodes and tools: certificates, acceptors and connectors.
#![allow(clippy::disallowed_methods)]

mod accept;
mod anonymous;
mod certificate;
mod connect;
mod error;
mod flags;
pub mod issue;
mod pem;
pub mod secret_file;
mod session;
mod stream;
mod trust;

pub use accept::{Acceptor, ClientCertificates, begins_with_tls, refuse};
pub use certificate::Certificate;
pub use connect::{Connector, system_roots};
pub use error::{Defect, SetupError, is_tls_error};
pub use flags::Flags;
pub use pem::File;
pub use stream::{Detached, ReadHalf, Stream, WriteHalf, from_unix};
pub use trust::{Authorities, Identity};

#[cfg(test)]
mod tests;
