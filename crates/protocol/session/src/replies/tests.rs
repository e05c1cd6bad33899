//! Tests of reply order, accounting and sending.

use bytes::Bytes;
use consort_cluster::model::refusal::Refusal;

use super::*;
use crate::testing::Pipeline;

const NORMAL: ReplyStyle = ReplyStyle { protocol: Protocol::Resp2, silent: false };
const SILENT: ReplyStyle = ReplyStyle { protocol: Protocol::Resp2, silent: true };

fn text(pipeline: &mut Pipeline) -> String {
    String::from_utf8_lossy(&pipeline.output.take()).into_owned()
}

fn done(number: i64) -> Reply {
    Reply::Done(Value::Integer(number))
}

#[test]
fn replies_are_sent_in_command_order() {
    let mut pipeline = Pipeline::default();
    let first = pipeline.wait(NORMAL, Finisher::Plain, 1, true, 10);
    let second = pipeline.wait(NORMAL, Finisher::Plain, 1, false, 10);
    pipeline.ready(NORMAL, Value::Integer(3));
    let fourth = pipeline.wait(NORMAL, Finisher::Plain, 1, false, 10);
    assert_eq!((pipeline.in_flight(), pipeline.in_flight_bytes()), (3, 30));
    pipeline.complete(second, 0, done(2));
    assert_eq!(text(&mut pipeline), "", "the first reply is missing");
    pipeline.complete(first, 0, done(1));
    assert_eq!(text(&mut pipeline), ":1\r\n:2\r\n:3\r\n");
    pipeline.complete(fourth, 0, done(4));
    assert_eq!(text(&mut pipeline), ":4\r\n");
    assert_eq!((pipeline.in_flight(), pipeline.in_flight_bytes()), (0, 0));
    assert!(pipeline.is_empty());
}

#[test]
fn connection_is_idle_only_when_all_replies_are_sent() {
    let mut pipeline = Pipeline::default();
    let next_poll = |pipeline: &mut Pipeline| pipeline.begin_poll(Waker::noop());
    assert!(!next_poll(&mut pipeline), "there may be unread input");
    pipeline.await_input();
    assert!(next_poll(&mut pipeline));
    let slot = pipeline.wait(NORMAL, Finisher::Plain, 1, false, 0);
    pipeline.await_input();
    assert!(!next_poll(&mut pipeline), "there is no reply yet");
    pipeline.complete(slot, 0, done(1));
    pipeline.await_input();
    assert!(!next_poll(&mut pipeline), "the reply has not been sent");
}

#[test]
fn silent_commands_keep_their_slot_without_output() {
    let mut pipeline = Pipeline::default();
    pipeline.ready(SILENT, Value::OK);
    let waiting = pipeline.wait(SILENT, Finisher::Plain, 1, false, 0);
    pipeline.ready(NORMAL, Value::OK);
    assert_eq!(text(&mut pipeline), "");
    pipeline.complete(waiting, 0, done(1));
    assert_eq!(text(&mut pipeline), "+OK\r\n");
}

#[test]
fn duplicate_reply_is_ignored() {
    let mut pipeline = Pipeline::default();
    let first = pipeline.wait(NORMAL, Finisher::Plain, 1, false, 5);
    let second = pipeline.wait(NORMAL, Finisher::Plain, 1, false, 5);
    pipeline.complete(second, 0, done(2));
    pipeline.complete(second, 0, done(9));
    pipeline.complete(first, 0, done(1));
    pipeline.complete(first, 0, done(9));
    assert_eq!(text(&mut pipeline), ":1\r\n:2\r\n");
    assert_eq!(pipeline.in_flight(), 0);
}

#[test]
fn unknown_prefix_is_added_once() {
    let mut pipeline = Pipeline::default();
    for reply in [
        Reply::Unknown("the leader changed".into()),
        Reply::Unknown("UNKNOWN the leader changed".into()),
        Reply::Refused(Refusal::new(ErrorCode::ClusterDown, "no leader")),
    ] {
        let slot = pipeline.wait(NORMAL, Finisher::Plain, 1, true, 0);
        pipeline.complete(slot, 0, reply);
    }
    let unknown = "-UNKNOWN the leader changed\r\n";
    assert_eq!(text(&mut pipeline), format!("{unknown}{unknown}-CLUSTERDOWN no leader\r\n"));
}

#[test]
fn partition_errors_are_counted_once_per_command() {
    let mut pipeline = Pipeline::default();
    let refused = || Reply::Refused(Refusal::new(ErrorCode::ClusterDown, "no leader"));
    let wrong = pipeline.wait(NORMAL, Finisher::Plain, 1, true, 0);
    let gathered = pipeline.wait(NORMAL, Finisher::Gather(Gather::AllOk), 2, true, 0);
    pipeline.complete(wrong, 0, Reply::Done(Value::error("WRONGTYPE Operation")));
    pipeline.complete(gathered, 0, refused());
    pipeline.complete(gathered, 1, refused());
    assert_eq!(pipeline.sink.0, ["WRONGTYPE Operation", "CLUSTERDOWN no leader"]);
}

#[test]
fn partly_applied_write_is_never_refused() {
    let refused = || Reply::Refused(Refusal::new(ErrorCode::ClusterDown, "no leader"));
    let ok = || Reply::Done(Value::OK);
    let reply_for = |is_write: bool, one: Reply, other: Reply| {
        let mut pipeline = Pipeline::default();
        let slot = pipeline.wait(NORMAL, Finisher::Gather(Gather::AllOk), 2, is_write, 0);
        pipeline.complete(slot, 1, other);
        assert_eq!(pipeline.in_flight(), 1);
        pipeline.complete(slot, 0, one);
        text(&mut pipeline)
    };
    assert!(reply_for(true, ok(), refused()).starts_with("-UNKNOWN "));
    assert!(reply_for(true, refused(), ok()).starts_with("-UNKNOWN "));
    assert!(reply_for(true, refused(), Reply::Unknown("timeout".into())).starts_with("-UNKNOWN "));
    assert_eq!(reply_for(true, refused(), refused()), "-CLUSTERDOWN no leader\r\n");
    assert_eq!(reply_for(false, ok(), refused()), "-CLUSTERDOWN no leader\r\n");
}

#[test]
fn scan_continues_with_the_next_partition() {
    let mut pipeline = Pipeline::default();
    let mut scan = |count, next: Option<&'static str>, cursor: &'static str| {
        let progress = ScanProgress::new(Bytes::from("0"), count);
        let slot =
            pipeline.wait(NORMAL, Finisher::Scan(Box::new((progress, next.map(Bytes::from)))), 1, false, 0);
        let page = Value::Array(vec![Value::bulk(cursor), Value::Array(vec![Value::bulk("k")])]);
        pipeline.complete(slot, 0, Reply::Done(page));
        (text(&mut pipeline).replace("\r\n", " "), pipeline.take_scan())
    };
    assert_eq!(scan(9, Some("80"), "77").0, "*2 $2 77 *1 $1 k ");
    assert_eq!(scan(1, Some("80"), "0").0, "*2 $2 80 *1 $1 k ");
    assert_eq!(scan(9, None, "0").0, "*2 $1 0 *1 $1 k ");
    let (sent, Some(progress)) = scan(9, Some("80"), "80") else { panic!("the reply has room") };
    assert_eq!(sent, "");
    let reply = progress.add(Value::error("CLUSTERDOWN"), None, true).expect("the call ends");
    assert_eq!(reply, Value::Array(vec![Value::bulk("80"), Value::Array(vec![Value::bulk("k")])]));
}

#[test]
fn paged_keys_fails_if_any_page_does() {
    let progress = ScanProgress { listing: Some(Box::default()), ..ScanProgress::new("0".into(), 1) };
    let page = Value::Array(vec![Value::bulk("7"), Value::Array(vec![Value::bulk("k")])]);
    let progress = progress.add(page, None, true).expect_err("the partition has more keys");
    assert_eq!(progress.add(Value::error("CLUSTERDOWN"), None, true).ok(), Some(Value::error("CLUSTERDOWN")));
}

#[test]
fn local_replies_are_inserted_into_exec_reply() {
    let mut pipeline = Pipeline::default();
    let local = vec![(0, Value::Integer(0)), (2, Value::Integer(2)), (3, Value::Integer(3))];
    let slot = pipeline.wait(
        NORMAL,
        Finisher::Transaction { local: local.clone(), publishes: None, is_held: false },
        1,
        true,
        0,
    );
    pipeline.complete(slot, 0, Reply::Done(Value::Array(vec![Value::Integer(1), Value::Integer(4)])));
    assert_eq!(text(&mut pipeline), "*5\r\n:0\r\n:1\r\n:2\r\n:3\r\n:4\r\n");
    let slot =
        pipeline.wait(NORMAL, Finisher::Transaction { local, publishes: None, is_held: false }, 1, true, 0);
    pipeline.complete(slot, 0, Reply::Done(Value::NullArray));
    assert_eq!(text(&mut pipeline), "*-1\r\n", "a watched key changed");
}

#[test]
fn replies_behind_a_missing_one_are_counted() {
    let mut pipeline = Pipeline::default();
    let missing = pipeline.wait(NORMAL, Finisher::Plain, 1, false, 0);
    let gathered = pipeline.wait(NORMAL, Finisher::Gather(Gather::AllOk), 2, false, 0);
    assert_eq!((pipeline.in_flight(), pipeline.in_flight_parts()), (2, 3));
    let silent = pipeline.wait(SILENT, Finisher::Plain, 1, false, 0);
    let large = || Reply::Done(Value::Array(vec![Value::bulk(vec![b'v'; 1 << 20])]));
    assert_eq!(pipeline.reply_bytes(), 0);
    pipeline.complete(gathered, 0, large());
    assert!(pipeline.reply_bytes() > 1 << 20, "a part alone holds memory");
    pipeline.complete(gathered, 1, large());
    assert!(pipeline.reply_bytes() < 1 << 10, "the parts are joined to an OK: {}", pipeline.reply_bytes());
    pipeline.complete(silent, 0, large());
    assert!(pipeline.reply_bytes() < 1 << 10, "a suppressed reply holds no memory");
    pipeline.ready(NORMAL, Value::bulk(vec![b'v'; 1000]));
    let last = pipeline.wait(NORMAL, Finisher::Plain, 1, false, 0);
    pipeline.complete(last, 0, large());
    assert!(pipeline.reply_bytes() > (1 << 20) + 1000);
    assert_eq!((pipeline.len(), pipeline.in_flight(), pipeline.in_flight_parts()), (5, 1, 1));
    pipeline.complete(missing, 0, done(1));
    assert_eq!((pipeline.len(), pipeline.reply_bytes()), (0, pipeline.output.len()));
    pipeline.output.take();
    assert_eq!(pipeline.reply_bytes(), 0, "sent replies are no longer counted");
}

#[test]
fn oversized_multi_part_reply_is_dropped() {
    let mut pipeline = Pipeline::default();
    let value = bytes::Bytes::from(vec![b'v'; 64 << 20]);
    let slot = pipeline.wait(NORMAL, Finisher::Gather(Gather::Concatenate), 20, false, 0);
    for part in 0..20 {
        assert!(pipeline.reply_bytes() <= MAX_GATHERED_BYTES + 20 * 200, "after {part} parts");
        pipeline.complete(slot, part, Reply::Done(Value::Array(vec![Value::Bulk(value.clone())])));
    }
    assert!(text(&mut pipeline).starts_with("-ERR the reply would hold more than 1GB"));
}

#[test]
fn encoding_keeps_pace_with_the_client() {
    let mut pipeline = Pipeline::default();
    let value = bytes::Bytes::from(vec![b'v'; 16 << 20]);
    let slots: Vec<ReplySlot> =
        (0..50).map(|_| pipeline.wait(NORMAL, Finisher::Plain, 1, false, 0)).collect();
    for slot in slots {
        pipeline.complete(slot, 0, Reply::Done(Value::Bulk(value.clone())));
    }
    pipeline.ready(NORMAL, Value::Integer(7));
    for unread in (1..=50).rev() {
        let output = pipeline.output.take();
        assert_eq!((output.len(), pipeline.len()), (value.len() + "$16777216\r\n\r\n".len(), unread));
        drop(output);
        pipeline.advance();
    }
    assert_eq!((text(&mut pipeline).as_str(), pipeline.len(), pipeline.reply_bytes()), (":7\r\n", 0, 0));
}

#[test]
fn abandoned_pipeline_drops_replies() {
    let mut pipeline = Pipeline::default();
    let slot = pipeline.wait(NORMAL, Finisher::Plain, 1, false, 0);
    pipeline.abandon();
    pipeline.complete(slot, 0, done(1));
    assert!(pipeline.output.is_empty());
}

#[test]
fn slots_do_not_repeat_after_a_move_to_another_worker() {
    let (mut before, mut after) = (Pipeline::default(), Pipeline::default());
    let slot = before.wait(NORMAL, Finisher::Plain, 1, true, 0);
    before.complete(slot, 0, done(1));
    assert_eq!(text(&mut before), ":1\r\n");
    after.set_history(before.take_history());
    assert!(after.wait(NORMAL, Finisher::Plain, 1, true, 0) > slot);
}
