//! TLS for nodes and tools: certificates, acceptors and connectors.
