//! Protected mode: a port without authentication serves only connections from loopback addresses.

use std::net::IpAddr;

use crate::{Address, Config, ConfigError, tls};

impl Config {
    /// Whether a connection from this address is refused by a port that has no authentication.
    pub fn is_protected_from(&self, source: IpAddr) -> bool {
        self.protected_mode && !source.to_canonical().is_loopback()
    }

    /// Whether a host must prove that it belongs to the cluster before the peer port admits it.
    pub fn authenticates_peers(&self) -> bool {
        self.peer_secret.is_set() || self.tls.mode(tls::Port::Peer) == tls::Mode::Required
    }

    pub fn refuses_peers_from(&self, source: IpAddr) -> bool {
        self.is_protected_from(source) && !self.authenticates_peers()
    }

    /// Fails if protected mode would cut the links between this node and the founders or `others`. The node
    /// must then not start, since it would look alive and be of no use to its cluster.
    pub fn check_peers(&self, others: &[Address]) -> Result<(), ConfigError> {
        let peers = Vec::from_iter(self.other_founders().map(|founder| &founder.peer).chain(others));
        if !self.protected_mode || self.authenticates_peers() || peers.is_empty() {
            return Ok(());
        }
        match peers.into_iter().chain([&self.myself().peer]).find(|address| !address.is_loopback()) {
            None => Ok(()),
            Some(address) => Err(format!(
                "protected mode: the cluster reaches beyond loopback ({address}), but nodes do not authenticate \
                 each other, so anyone could join it and receive the data. Set the same token_file on all \
                 nodes, or require TLS. Nodes with and without a secret do not connect, so to restart or upgrade \
                 an open cluster one node at a time, set protected_mode = \"no\" (CONSORT_PROTECTED_MODE=no)"
            )
            .into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Sources, load};

    fn config(nodes: &str, setting: (&str, &str)) -> Config {
        let flags =
            [("nodes", nodes), ("name", "a"), setting].map(|(name, value)| (name.into(), value.into()));
        load(Sources { flags: &flags, ..Sources::default() }).unwrap().config
    }

    #[test]
    fn peers_beyond_loopback_need_a_secret_or_an_open_cluster() {
        let (local, remote) = ("a=127.0.0.1:1/127.0.0.1:2", "a=192.0.2.1:1/192.0.2.1:2");
        for (nodes, other, is_refused) in [
            (remote, None, false),
            (local, Some("[::1]:2"), false),
            (local, Some("db.example:2"), true),
            (remote, Some("127.0.0.1:2"), true),
            (&format!("{local},b=192.0.2.2:1/192.0.2.2:2"), None, true),
        ] {
            let others = Vec::from_iter(other.and_then(Address::parse));
            let check = |setting| config(nodes, setting).check_peers(&others).is_err();
            assert_eq!(check(("password", "for clients")), is_refused, "{nodes} {other:?}");
            assert!(!check(("peer_secret", "s")) && !check(("protected_mode", "no")));
        }
    }

    #[test]
    fn every_form_of_loopback_is_admitted() {
        let config = config("a=192.0.2.1:1/192.0.2.1:2", ("password", "for clients"));
        let refuses = |source: &str| config.refuses_peers_from(source.parse().unwrap());
        assert_eq!(["127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1"].map(refuses), [false; 4]);
        assert_eq!(["192.0.2.1", "2001:db8::1", "::ffff:192.0.2.1"].map(refuses), [true; 3]);
    }
}
