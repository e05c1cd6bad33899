//! Why one node denies another a connection or membership.
//!
//! The handshake's `Refused` frame holds only a text, whose wording differs between releases. The texts that
//! a node acts on are built here, and [`Denial::decode`] is the only code that reads them.

use std::fmt;

use consort_cluster::catalogue::RETIRED_ID;
use consort_resp::ErrorCode;

const FENCED_OUT: &str = "was declared dead in a forced recovery";
const REMOVED: &str = "was removed from the cluster";
const THIS_CLUSTER: &str = "this is the cluster '";
const NOT_REQUESTED: &str = "', not '";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DenialKind {
    /// A forced recovery has declared the node dead.
    FencedOut,
    /// The node was removed or replaced.
    Removed,
    /// The id in a join request can never be admitted.
    RetiredId,
    /// The sender is a member of the cluster with this name, which is not the requested one.
    OtherCluster(String),
    /// The join request may succeed later.
    Temporary,
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub kind: DenialKind,
    text: String,
}

impl Denial {
    pub fn fenced_out(name: &str, manual: &str) -> Denial {
        let text = format!(
            "node '{name}' {FENCED_OUT}, and the cluster has continued without it. Its data is untouched and \
             may include writes that the cluster has lost. To rejoin, copy the data folder if you need \
             those, and start the node with --rebuild ({manual})"
        );
        Denial { kind: DenialKind::FencedOut, text }
    }

    pub fn removed(name: &str, id: &str) -> Denial {
        let text = format!(
            "node '{name}' with id {id} {REMOVED} or replaced by a rebuilt node; to come back it must join \
             again with an empty data folder"
        );
        Denial { kind: DenialKind::Removed, text }
    }

    pub fn other_cluster(ours: &str, requested: &str) -> Denial {
        let text = format!("{THIS_CLUSTER}{ours}{NOT_REQUESTED}{requested}'");
        Denial { kind: DenialKind::OtherCluster(ours.into()), text }
    }

    pub fn decode(text: impl Into<String>) -> Denial {
        let text = text.into();
        let clusters = text.strip_prefix(THIS_CLUSTER).and_then(|rest| rest.split_once(NOT_REQUESTED));
        let kind = match clusters {
            Some((theirs, _)) => DenialKind::OtherCluster(theirs.into()),
            None if ErrorCode::of(&text).is_some_and(ErrorCode::is_catalogue_unavailable) => {
                DenialKind::Temporary
            }
            None if text.contains(FENCED_OUT) => DenialKind::FencedOut,
            None if text.contains(REMOVED) => DenialKind::Removed,
            None if text.contains(RETIRED_ID) => DenialKind::RetiredId,
            None => DenialKind::Other,
        };
        Denial { kind, text }
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denials_round_trip() {
        let fenced_out = Denial::fenced_out("n2", "a page");
        for denial in [fenced_out, Denial::removed("n2", "02"), Denial::other_cluster("a", "?a")] {
            assert_eq!(Denial::decode(denial.to_string()), denial);
        }
    }

    #[test]
    fn released_texts_are_decoded() {
        let fenced_out = "node 'n2' was declared dead in a forced recovery, and the cluster has continued \
                          without it. Its data is untouched and may include writes that the cluster has \
                          lost. To rejoin, copy the data folder if you need those, and start the node with \
                          --rebuild (a page)";
        let removed = |verb: &str| {
            format!(
                "node 'n2' with id 02 was removed from the cluster or replaced by a rebuilt node; to come \
                 back it {verb} join again with an empty data folder"
            )
        };
        assert_eq!(Denial::decode(fenced_out), Denial::fenced_out("n2", "a page"));
        assert_eq!(Denial::decode(removed("must")), Denial::removed("n2", "02"));
        assert_eq!(Denial::decode(removed("has to")).kind, DenialKind::Removed);
        assert_eq!(Denial::decode("this is the cluster 'a', not '?a'"), Denial::other_cluster("a", "?a"));
        for (text, kind) in [
            ("ERR node 02 ('n2') was removed or replaced and cannot rejoin", DenialKind::RetiredId),
            ("TRYAGAIN a forced recovery is not finished", DenialKind::Temporary),
            ("ERR node 'n2' was removed or replaced meanwhile", DenialKind::Other),
        ] {
            assert_eq!(Denial::decode(text).kind, kind, "{text}");
        }
    }
}
