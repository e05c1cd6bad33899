//! Tests of the filters, with replies that a later release might send.

use serde_json::Value as Json;

use super::*;

fn reply(json: &Json) -> Value {
    match json {
        Json::Object(fields) => {
            Value::Map(fields.iter().map(|(name, value)| (Value::bulk(name.clone()), reply(value))).collect())
        }
        Json::Array(items) => Value::Array(items.iter().map(reply).collect()),
        Json::String(text) => Value::bulk(text.clone()),
        number => Value::Integer(number.as_i64().unwrap()),
    }
}

fn filtered(filter: fn(&Value) -> Option<Files>, json: &Json) -> Json {
    serde_json::from_str(&filter(&reply(json)).unwrap()[0].1).unwrap()
}

#[test]
fn unlisted_fields_and_alarms_lose_their_text() {
    let alarms = |text: Json| json!([{ "name": "ConsortDiskFull", "text": "full" }, { "name": "ConsortFeedStalled", "text": text }]);
    let status = json!({
        "node": "n1", "new_count": 7, "hottest": "key", "alarms": ["key"], "by_key": { "key": 1 },
        "hot": [{ "name": "key" }], "nodes": [{ "name": "n1", "version": "key" }],
        "health": { "alarms": alarms("key".into()) },
    });
    let health = json!({ "alarms": alarms(Json::Null) });
    let expected = json!({ "node": "n1", "new_count": 7, "nodes": [{ "name": "n1" }], "health": health });
    assert_eq!(filtered(filter::status, &status), expected);
    let info = Value::bulk("# A\r\nos:Linux\r\nkeys:1\r\nhot:key\r\ndb0:keys=1\r\ndb1:keys=1,hot=key\r\n");
    assert_eq!(filter::info(&info).unwrap()[0].1, "# A\nos:Linux\nkeys:1\ndb0:keys=1\n");
}

#[test]
fn unlisted_events_lose_their_text() {
    for (kind, text, expected) in [
        ("member", "node n4 joined", Some("node n4 joined")),
        ("keyspace|lost", "KEYSPACE LOST a: key REPLAY", None),
        ("alarm", "ConsortDiskFull: node n1: full", Some("ConsortDiskFull: node n1: full")),
        ("alarm", "ConsortFeedStalled: the change feed key", Some("ConsortFeedStalled")),
        ("alarm", "ConsortFeedStalled has ended", Some("ConsortFeedStalled has ended")),
    ] {
        let events = json!([{ "time_ms": 1, "kind": kind, "text": text, "user": "ann" }]);
        assert_eq!(
            filtered(filter::events, &events),
            json!([{ "time_ms": 1, "kind": kind, "text": expected }])
        );
    }
}

#[test]
fn unlisted_labels_are_numbered() {
    let lines = [
        (r#"a{stream="k\",peer=\"k}\\",db="0"} 1"#, r#"a{stream="(hidden 1)",db="0"} 1"#),
        (r#"b{name="key",prefix="key"} 2"#, r#"b{name="(hidden 2)",prefix="(hidden 2)"} 2"#),
        (r#"c{code="VALUE"} 3"#, r#"c{code="(hidden 3)"} 3"#),
        (r#"c{code="OOM"} 4"#, r#"c{code="OOM"} 4"#),
        ("d 5", "d 5"),
        (r#"e{peer="unfinished"#, ""),
    ];
    assert_eq!(filter::metrics(&lines.map(|line| line.0).join("\n")), lines.map(|line| line.1).join("\n"));
}

#[test]
fn a_name_is_one_folder() {
    assert_eq!(["db-1.eu", "..", "a/b"].map(folder_name), ["db-1.eu", "%2e.", "a%2fb"]);
}
