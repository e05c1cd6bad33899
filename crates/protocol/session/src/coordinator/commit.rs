//! The second phase of two-phase commit: the home group logs the decision, and the others then resolve their
//! intents.

use std::rc::Rc;
use std::time::Duration;

use consort_cluster::model::cross_group::{TransactionRequest, Verb};
use consort_cluster::model::request::{Reply, RequestOptions};
use consort_types::PartitionId;

use super::outcome::{self, NO_ANSWER};
use super::{join_all, values_of};
use crate::node::{Node, Routed, unless};

/// How long a reply waits for resolutions, if it does.
const MAX_RESOLUTION_WAIT: Duration = Duration::from_millis(500);

/// A transaction whose groups are all prepared.
pub(super) struct Commit {
    /// Has [`Verb::Commit`].
    pub request: TransactionRequest,
    pub route: (PartitionId, Routed),
    pub options: Option<Box<RequestOptions>>,
    /// Whether something follows one of the other groups that would not wait for its intent.
    pub is_followed: bool,
}

impl Commit {
    /// Ends the attempt in all its groups, whatever the outcome. Commands wait for the intents on their keys,
    /// so this usually returns as soon as the decision is durable.
    pub async fn run(self, node: &Rc<impl Node>) -> Result<(), Reply> {
        let Commit { request, route: (home, routed), options, is_followed } = self;
        let Verb::Commit { others, .. } = request.verb.clone() else { unreachable!("not a commit") };
        let (id, until_ms) = (request.id, node.now_ms() + node.request_timeout_ms());
        match outcome::request(&**node, (home, routed), request.clone(), options.clone()).await {
            Reply::Done(_) => {}
            refused @ Reply::Refused(_) => {
                others.iter().chain([&home]).for_each(|group| outcome::discard(node, *group, id));
                return Err(refused);
            }
            unknown @ Reply::Unknown(_) => {
                if !outcome::learn(&**node, id, (home, &others), until_ms).await.ok_or(unknown)? {
                    return Err(Reply::Refused(NO_ANSWER));
                }
            }
        }
        if others.is_empty() {
            return Ok(());
        }
        let (sender, request) =
            (node.clone(), TransactionRequest { verb: Verb::Resolve { commits: true }, ..request });
        let resolve = async move {
            let send = |group| outcome::request(&*sender, (group, routed), request.clone(), options.clone());
            if values_of(join_all(others.into_iter().map(send)).await).is_ok() {
                outcome::notify(&sender, home, id, Verb::Forget);
            }
        };
        // Only a resolution invalidates clients' caches, and a node that stops would leave the keys locked.
        if is_followed || node.tracking().is_active() || node.is_draining() || node.counts_slots() {
            _ = unless(node.sleep(MAX_RESOLUTION_WAIT), resolve).await;
        } else {
            consort_types::reached!("transaction.answered_before_resolution");
            node.spawn(resolve);
        }
        Ok(())
    }
}
