//! Tests of the tracking table.

use consort_data::{MutationBuilder, Operation};

use super::*;
use crate::state::acl::Users;
use crate::state::session::Session;
use crate::worker::replies::{Finisher, Pipeline, ReplyStyle};

struct Harness {
    clients: Arc<Clients>,
    tracking: Tracking,
}

impl Harness {
    fn new() -> Harness {
        let clients = Arc::<Clients>::default();
        Harness { tracking: Tracking::new(Arc::default(), clients.clone(), Arc::default()), clients }
    }

    fn tracker(&self, mode: TrackingMode, redirect: Option<u64>) -> Session {
        let somewhere = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
        let mut session = self.clients.register(somewhere, somewhere, &Users::new(None));
        session.set_protocol(Protocol::Resp3);
        self.tracking.begin(&session.client, &TrackingState::new(mode, redirect, false));
        session
    }

    fn track(&self, session: &Session, key: &'static str) -> Vec<Push> {
        self.tracking.track(session.client.id, &Bytes::from(key), true)
    }

    /// Sets these keys and returns the invalidations, by connection.
    fn changed(&self, keys: &[&str]) -> Vec<(u64, Value)> {
        let set = |key: &&str| {
            let mut one = MutationBuilder::new();
            one.push(&Operation::Set { key: key.as_bytes(), value: b"v", expire_at_ms: None });
            self.tracking.changed(&one.finish().expect("it has an operation"), None)
        };
        keys.iter()
            .flat_map(set)
            .map(|invalidation| (invalidation.subscriber.client.id, invalidation.message))
            .collect()
    }
}

fn invalidate(key: &'static str) -> Value {
    Value::Push(vec![Value::bulk("invalidate"), Value::Array(vec![Value::bulk(key)])])
}

#[test]
fn reader_is_notified_once_and_broadcast_every_time() {
    let harness = Harness::new();
    let (reader, broad) = (
        harness.tracker(TrackingMode::Read, None),
        harness.tracker(TrackingMode::Broadcast(vec!["a".into()]), None),
    );
    assert!(harness.track(&reader, "a1").is_empty() && harness.track(&reader, "b").is_empty());
    let [reader_id, broad_id] = [&reader, &broad].map(|session| session.client.id);
    assert_eq!(harness.changed(&["a1"]), [(reader_id, invalidate("a1")), (broad_id, invalidate("a1"))]);
    assert_eq!(
        harness.changed(&["a1", "b", "c"]),
        [(broad_id, invalidate("a1")), (reader_id, invalidate("b"))]
    );
    harness.tracking.end(broad_id);
    harness.tracking.end(reader_id);
    assert!(harness.changed(&["a1"]).is_empty() && !harness.tracking.notifications.reports_changes());
}

#[test]
fn exceeding_the_limit_invalidates_everything() {
    let harness = Harness::new();
    let reader = harness.tracker(TrackingMode::Read, None);
    let track = |number: usize, length: usize| {
        let mut key = number.to_string().into_bytes();
        key.resize(length, b'.');
        let key = Bytes::from(key);
        let invalidation = harness.tracking.track(reader.client.id, &key, true);
        invalidation.into_iter().map(|invalidation| invalidation.message).collect::<Vec<_>>()
    };
    let all = [Value::Push(vec![Value::bulk("invalidate"), Value::Null])];
    assert_eq!(track(0, MAX_KEY_BYTES + 1), all);
    let first = (0..).find(|number| !track(*number, MAX_KEY_BYTES).is_empty());
    assert!(
        first.is_some_and(|first| first > 1000 && first <= MAX_TRACKED_BYTES / MAX_KEY_BYTES),
        "{first:?}"
    );
    assert!(harness.tracking.table.lock().read.bytes < MAX_TRACKED_BYTES / 2);
}

#[test]
fn large_invalidation_names_no_keys() {
    let harness = Harness::new();
    let _broad = harness.tracker(TrackingMode::Broadcast(vec![Bytes::new()]), None);
    let mut many = MutationBuilder::new();
    for number in 0..=MAX_LISTED_KEYS {
        many.push(&Operation::Delete { key: number.to_string().as_bytes() });
    }
    let invalidation = harness.tracking.changed(&many.finish().expect("it has operations"), None);
    let all = Value::Push(vec![Value::bulk("invalidate"), Value::Null]);
    assert_eq!(invalidation.into_iter().map(|invalidation| invalidation.message).collect::<Vec<_>>(), [all]);
}

#[test]
fn invalidation_follows_pending_replies() {
    let style = ReplyStyle { protocol: Protocol::Resp3, silent: false };
    for (is_blocking, left) in [(false, 2), (true, 1)] {
        let mut pipeline = Pipeline::default();
        pipeline.wait(style, Finisher::Plain, 1, false, 0);
        if is_blocking {
            pipeline.mark_blocking();
        }
        pipeline.push_message(Protocol::Resp3, invalidate("k"), true, true);
        assert_eq!(pipeline.len(), left);
    }
}

#[test]
fn broken_redirect_is_reported() {
    let harness = Harness::new();
    let other = harness.tracker(TrackingMode::Read, None);
    let reader = harness.tracker(TrackingMode::Read, Some(other.client.id));
    harness.track(&reader, "k");
    assert_eq!(harness.changed(&["k"]), [(other.client.id, invalidate("k"))]);
    let gone = other.client.id as i64;
    drop(other);
    harness.track(&reader, "k");
    let broken = Value::Push(vec![Value::bulk("tracking-redir-broken"), Value::Integer(gone)]);
    assert_eq!(harness.changed(&["k"]), [(reader.client.id, broken)]);
}
