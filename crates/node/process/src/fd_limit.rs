//! The file descriptor limit. Each client and each log segment uses a descriptor, and the log cannot grow
//! without one, so the limit is raised to the system's maximum.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::preauth::MAX_OPEN;

/// Descriptors reserved for the log, snapshots and listeners, two links to each of up to 64 peers, and
/// unauthenticated connections on the peer and admin ports.
const RESERVED: usize = 100 + 2 * 64 + 2 * MAX_OPEN;

/// Raises the descriptor limit. If it is too low for `clients`, returns the number of clients that it
/// supports.
pub fn raise_limit(clients: usize) -> Option<usize> {
    let needed = clients + RESERVED;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(needed as u64);
    if current.is_some_and(|current| current < wanted) {
        let raised = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
        let _ = raised.inspect_err(|error| tracing::warn!(%error, "cannot raise the open file limit"));
    }
    let allowed = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |allowed| allowed as usize);
    (allowed < needed).then(|| allowed.saturating_sub(RESERVED).max(1))
}

/// Lowers `max_clients` if there are not enough descriptors.
pub fn cap_max_clients(max_clients: &mut usize) {
    if let Some(clients) = raise_limit(*max_clients) {
        tracing::warn!(
            clients,
            wanted = *max_clients,
            "accepting fewer clients than limits.max_clients: it needs more file descriptors (ulimit -Hn)"
        );
        *max_clients = clients;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_clients_is_capped_by_the_descriptor_limit() {
        let mut clients = 100;
        let limit = |current, maximum| Rlimit { current: Some(current), maximum: Some(maximum) };
        let reserved = RESERVED as u64;
        setrlimit(Resource::Nofile, limit(150, reserved + 400)).unwrap();
        cap_max_clients(&mut clients);
        assert_eq!(
            (clients, getrlimit(Resource::Nofile).current),
            (100, Some(reserved + 400)),
            "the limit is raised so that the log can grow"
        );
        clients = 10_000;
        cap_max_clients(&mut clients);
        assert_eq!((clients, getrlimit(Resource::Nofile).current), (400, Some(reserved + 400)));
    }
}
