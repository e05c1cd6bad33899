//! File descriptors: each client takes one, and so does each segment of the log. With none left the log could not grow, so all are asked for that the system gives.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::base::preauth::MOST_HELD;

/// Descriptors beside those of clients: log, snapshots and listeners, two for each of up to 64 other members, and whoever comes to the ports of peers and of `admin`.
const OWN: usize = 100 + 2 * 64 + 2 * MOST_HELD;

/// Asks the system for as many descriptors as so many clients need. Returns how many clients there are descriptors for, if those are fewer.
pub fn ask_for(clients: usize) -> Option<usize> {
    let needed = clients + OWN;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(needed as u64);
    if current.is_some_and(|current| current < wanted) {
        let raised = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
        let _ =
            raised.inspect_err(|error| tracing::warn!(%error, "the limit of open files cannot be raised"));
    }
    let allowed = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |allowed| allowed as usize);
    (allowed < needed).then(|| allowed.saturating_sub(OWN).max(1))
}

/// Takes fewer clients than the configuration says if there are not enough descriptors.
pub fn fit(max_clients: &mut usize) {
    if let Some(clients) = ask_for(*max_clients) {
        tracing::warn!(
            clients,
            wanted = *max_clients,
            "fewer clients are let in than limits.max_clients says: that needs more file descriptors (ulimit -Hn)"
        );
        *max_clients = clients;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_clients_are_let_in_than_there_are_descriptors_for() {
        let mut clients = 100;
        let limit = |current, maximum| Rlimit { current: Some(current), maximum: Some(maximum) };
        let own = OWN as u64;
        setrlimit(Resource::Nofile, limit(150, own + 400)).unwrap();
        fit(&mut clients);
        assert_eq!(
            (clients, getrlimit(Resource::Nofile).current),
            (100, Some(own + 400)),
            "the log may grow"
        );
        clients = 10_000;
        fit(&mut clients);
        assert_eq!((clients, getrlimit(Resource::Nofile).current), (400, Some(own + 400)));
    }
}
