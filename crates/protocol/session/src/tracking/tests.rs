//! Tests of the tracking table.

use std::cell::RefCell;

use consort_data::{MutationBuilder, Operation};

use super::*;
use crate::replies::{Finisher, ReplyStyle};
use crate::testing::{Pipeline, TestClient};

type Session = Arc<TestClient>;

#[derive(Default)]
struct Clients(RefCell<Vec<Session>>);

impl Registry for Clients {
    type Client = TestClient;

    fn find(&self, id: u64) -> Option<Session> {
        self.0.borrow().iter().find(|client| client.id() == id).cloned()
    }

    fn max_tracked_keys(&self) -> usize {
        0
    }
}

struct Harness {
    tracking: Tracking<Clients>,
}

impl Harness {
    fn new() -> Harness {
        Harness { tracking: Tracking::new(Arc::default(), Clients::default()) }
    }

    fn tracker(&self, mode: TrackingMode, redirect: Option<u64>) -> Session {
        let mut clients = self.tracking.clients.0.borrow_mut();
        let session = Arc::new(TestClient(clients.len() as u64 + 1));
        clients.push(session.clone());
        self.tracking.begin(&session, &TrackingState::new(mode, redirect, false));
        session
    }

    fn track(&self, session: &Session, key: &'static str) -> Pushes<Clients> {
        self.tracking.track(session.id(), &Bytes::from(key), true)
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
            .map(|invalidation| (invalidation.subscriber.id(), invalidation.message))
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
    let [reader_id, broad_id] = [&reader, &broad].map(|session| session.id());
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
        let invalidation = harness.tracking.track(reader.id(), &key, true);
        invalidation.into_iter().map(|invalidation| invalidation.message).collect::<Vec<_>>()
    };
    let all = [Value::Push(vec![Value::bulk("invalidate"), Value::Null])];
    assert_eq!(track(0, MAX_KEY_BYTES + 1), all);
    let first = (0..).find(|number| !track(*number, MAX_KEY_BYTES).is_empty());
    assert!(
        first.is_some_and(|first| first > 1000 && first <= MAX_TRACKED_BYTES / MAX_KEY_BYTES),
        "{first:?}"
    );
    assert!(harness.tracking.table().read.bytes < MAX_TRACKED_BYTES / 2);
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
fn only_the_invalidation_of_its_own_key_waits_for_a_pop() {
    let style = ReplyStyle { protocol: Protocol::Resp3, silent: false };
    for (is_blocking, key) in [(false, "k"), (true, "k"), (false, "queue"), (true, "queue")] {
        let mut pipeline = Pipeline::default();
        pipeline.set_last_keys([Bytes::from("queue")].iter());
        let slot = pipeline.wait(style, Finisher::Plain, 1, true, 0);
        if is_blocking {
            pipeline.set_waiting(slot, false);
        }
        pipeline.push_message(Protocol::Resp3, invalidate(key), true, true);
        assert_eq!(pipeline.has_output(), key == "k");
    }
}

#[test]
fn broken_redirect_is_reported() {
    let harness = Harness::new();
    let other = harness.tracker(TrackingMode::Read, None);
    let reader = harness.tracker(TrackingMode::Read, Some(other.id()));
    harness.track(&reader, "k");
    assert_eq!(harness.changed(&["k"]), [(other.id(), invalidate("k"))]);
    let gone = other.id() as i64;
    harness.tracking.clients.0.borrow_mut().remove(0);
    harness.track(&reader, "k");
    let broken = Value::Push(vec![Value::bulk("tracking-redir-broken"), Value::Integer(gone)]);
    assert_eq!(harness.changed(&["k"]), [(reader.id(), broken)]);
}
