//! Tests of the users that a node knows.

use super::*;

fn user(rules: &str) -> User {
    let mut user = User::new();
    for rule in rules.split(' ').filter(|rule| !rule.is_empty()) {
        user.set(rule.as_bytes()).unwrap_or_else(|reason| panic!("{rule}: {reason}"));
    }
    user
}

#[test]
fn the_registry_follows_the_catalogue() {
    let users = Users::new(Some("secret"));
    assert!(!users.is_open() && !users.is_current() && !users.has_default_record());
    assert!(users.authenticate(DEFAULT, b"secret").is_some() && users.authenticate(DEFAULT, b"x").is_none());
    assert!(users.authenticate(b"alice", b"pw").is_none());
    let version = users.version();
    let texts = UserRecords::from_iter([(Bytes::from_static(b"alice"), user("on >pw ~a* +get").text())]);
    users.load_records(&texts);
    assert!(users.version() > version && !users.is_current(), "the users may be stale");
    let version = users.version();
    users.set_current(true);
    assert!(users.version() > version && users.is_current());
    let version = users.version();
    users.load_records(&texts);
    assert_eq!(users.version(), version, "nothing changed");
    let alice = users.authenticate(b"alice", b"pw").expect("alice authenticates");
    assert_eq!(alice.text(), texts.get(b"alice").unwrap());
    assert_eq!(users.all().len(), 2);
    users.load_records(&UserRecords::from_iter([(Bytes::from_static(DEFAULT), user("off").text())]));
    assert!(users.has_default_record() && users.authenticate(DEFAULT, b"secret").is_none());
    assert!(users.find(b"alice").is_none());
    assert!(
        users.authenticate(INTERNAL_USER, users.internal_password()).is_some_and(|user| user.is_unlimited())
    );
    assert!(users.authenticate(INTERNAL_USER, b"secret").is_none());
}

#[test]
fn log_groups_similar_denials_and_evicts_old_entries() {
    let users = Users::new(None);
    let entry = |object: String, now_ms: u64| LogEntry {
        id: 0,
        count: 1,
        reason: "command",
        context: "toplevel",
        object: object.into(),
        user: Bytes::from_static(b"alice"),
        client: format!("id={now_ms}"),
        created_ms: now_ms,
        updated_ms: now_ms,
    };
    users.add_to_log(entry("get".into(), 1));
    users.add_to_log(entry("set".into(), 2));
    users.add_to_log(entry("get".into(), 3));
    let log = users.log();
    assert_eq!((log.len(), log[0].count, log[0].created_ms, log[0].updated_ms), (2, 2, 1, 3));
    assert_eq!((&log[0].object[..], &log[0].client[..]), (&b"get"[..], "id=3"));
    users.add_to_log(entry("get".into(), 4 + LOG_GROUPING_MS));
    assert_eq!(users.log().len(), 3, "the grouping window has passed");
    (0..200).for_each(|number| users.add_to_log(entry(number.to_string(), 9)));
    assert_eq!(users.log().len(), MAX_LOG_ENTRIES);
    users.reset_log();
    assert!(users.log().is_empty());
}

#[test]
fn only_changed_records_are_parsed() {
    let users = Users::new(None);
    let load = |records: &[(&'static str, &'static str)]| {
        users.load_records(&records.iter().map(|&(name, text)| (name.into(), text.into())).collect());
        users.find(b"c").unwrap()
    };
    let unchanged = load(&[("a", "on"), ("c", "on"), ("d", "on"), ("e", "on")]);
    assert!(Arc::ptr_eq(&unchanged, &load(&[("b", "on"), ("c", "on"), ("d", "off")])));
    let enabled = [b"a", b"b", b"d", b"e"].map(|name| users.find(name).map(|user| user.is_enabled()));
    assert_eq!(enabled, [None, Some(true), Some(false), None]);
}
