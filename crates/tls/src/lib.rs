//! TLS for nodes and tools: certificates, acceptors and connectors.

pub mod secret_file;
