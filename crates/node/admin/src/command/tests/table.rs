//! Tests of `COMMAND`, and that the command table matches the handlers.

use consort_data::Command;
use consort_data::registry::Kind;
use consort_resp::Value;

use super::{Fixture, array, field};
use crate::command::{COMMANDS, CONTAINERS};

/// Commands of kind `Server` that the connection handles itself, because they concern its transaction or
/// pipeline.
const CONNECTION_COMMANDS: [&str; 20] = [
    "clusterscan",
    "discard",
    "exec",
    "idempotent",
    "migrate",
    "monitor",
    "multi",
    "psubscribe",
    "publish",
    "punsubscribe",
    "spublish",
    "ssubscribe",
    "subscribe",
    "sunsubscribe",
    "time",
    "unsubscribe",
    "unwatch",
    "wait",
    "waitaof",
    "watch",
];

fn names(value: &Value) -> Vec<String> {
    let name = |value: &Value| match value {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        other => panic!("{other:?} is not a name"),
    };
    array(value).iter().map(name).collect()
}

#[test]
fn server_commands_match_their_handlers() {
    for command in Command::all().iter().filter(|command| command.kind == Kind::Server) {
        let has_handler = COMMANDS.iter().any(|(name, _)| *name == command.name);
        assert!(
            has_handler || CONNECTION_COMMANDS.contains(&command.name),
            "{} has no handler",
            command.name
        );
    }
    for (name, _) in COMMANDS {
        assert!(Command::lookup(name.as_bytes()).is_some(), "{name} is not in the table");
    }
}

#[test]
fn subcommands_match_their_handlers() {
    for container in CONTAINERS {
        let row = Command::lookup(container.name.as_bytes()).expect("is in the table");
        for subcommand in container.subcommands {
            let listed = row.subcommand(subcommand.name.as_bytes());
            let listed =
                listed.unwrap_or_else(|| panic!("{}|{} is not in the table", row.name, subcommand.name));
            assert_eq!(listed.arity, subcommand.arity, "{}", listed.name);
        }
        for listed in row.subcommands.iter().filter(|listed| listed.kind == Kind::Server) {
            let name = listed.name.rsplit('|').next().expect("has a name");
            let has_handler = name == "help" || container.subcommands.iter().any(|row| row.name == name);
            assert!(has_handler, "{} has no handler", listed.name);
        }
    }
}

#[test]
fn command_describes_all_or_the_requested_commands() {
    let mut fixture = Fixture::new(&[]);
    let count = Command::all().len();
    assert_eq!(fixture.reply("COMMAND COUNT"), Value::Integer(count as i64));
    assert_eq!(array(&fixture.reply("COMMAND")).len(), count);
    assert_eq!(array(&fixture.reply("COMMAND INFO")).len(), count);
    let some = fixture.reply("COMMAND INFO get nope CLIENT|ID");
    let get = array(&array(&some)[0]);
    assert_eq!(get.len(), 10);
    assert_eq!(get[..2], [Value::bulk("get"), Value::Integer(2)]);
    assert_eq!(get[3..6], [Value::Integer(1), Value::Integer(1), Value::Integer(1)]);
    let Value::Set(flags) = &get[2] else { panic!("flags are a set") };
    assert!(flags.contains(&Value::Simple("readonly".into())));
    assert_eq!(array(&some)[1], Value::NullArray);
    assert_eq!(array(&array(&some)[2])[0], Value::bulk("client|id"));
}

#[test]
fn key_specifications_count_from_the_first_key() {
    let mut fixture = Fixture::new(&[]);
    let range = |info: &Value| {
        let Value::Set(specs) = &array(&array(info)[0])[8] else { panic!("specifications are a set") };
        let range = field(field(&specs[0], "find_keys"), "spec").clone();
        (field(&range, "lastkey").clone(), field(&range, "keystep").clone())
    };
    assert_eq!(range(&fixture.reply("COMMAND INFO get")), (Value::Integer(0), Value::Integer(1)));
    assert_eq!(range(&fixture.reply("COMMAND INFO mset")), (Value::Integer(-1), Value::Integer(2)));
    assert_eq!(range(&fixture.reply("COMMAND INFO rename")), (Value::Integer(1), Value::Integer(1)));
}

#[test]
fn descriptions_have_the_resp3_types_of_redis() {
    let mut fixture = Fixture::new(&[]);
    let info = fixture.reply("COMMAND INFO ping module");
    assert!(array(&array(&info)[0])[7..].iter().all(|part| *part == Value::Set(Vec::new())), "{info:?}");
    assert!(!array(&array(&array(&info)[1])[9]).is_empty(), "subcommands are an array");
    let docs = fixture.reply("COMMAND DOCS del");
    let key = &array(field(field(&docs, "del"), "arguments"))[0];
    assert_eq!(field(key, "flags"), &Value::Set(vec![Value::Simple("multiple".into())]));
    let user = fixture.reply("ACL GETUSER default");
    assert!(
        matches!(field(&user, "flags"), Value::Set(flags) if flags.contains(&Value::bulk("on"))),
        "{user:?}"
    );
}

#[test]
fn command_docs_have_the_fields_that_clients_display() {
    let mut fixture = Fixture::new(&[]);
    let docs = fixture.reply("COMMAND DOCS set nope");
    let Value::Map(entries) = &docs else { panic!("expected a map") };
    assert_eq!(entries.len(), 1, "unknown names are left out");
    for name in ["summary", "since", "group", "complexity", "arguments"] {
        field(field(&docs, "set"), name);
    }
    let Value::Map(all) = fixture.reply("COMMAND DOCS") else { panic!("expected a map") };
    assert_eq!(all.len(), Command::all().len());
    for (name, entry) in &all {
        let Value::Bulk(summary) = field(entry, "summary") else { panic!("{name:?} has no summary") };
        assert!(!summary.is_empty(), "{name:?}");
    }
}

#[test]
fn command_list_filters() {
    let mut fixture = Fixture::new(&[]);
    let all = names(&fixture.reply("COMMAND LIST"));
    assert!(all.contains(&"get".into()) && all.contains(&"client|id".into()));
    assert_eq!(names(&fixture.reply("COMMAND LIST FILTERBY PATTERN GETR*")), ["getrange"]);
    assert!(names(&fixture.reply("COMMAND LIST FILTERBY ACLCAT string")).contains(&"set".into()));
    assert_eq!(names(&fixture.reply("COMMAND LIST FILTERBY MODULE json")), Vec::<String>::new());
    assert_eq!(fixture.error("COMMAND LIST FILTERBY NAME x"), "ERR syntax error");
    assert_eq!(fixture.error("COMMAND LIST x"), "ERR syntax error");
}

#[test]
fn command_getkeys() {
    let mut fixture = Fixture::new(&[]);
    assert_eq!(names(&fixture.reply("COMMAND GETKEYS MSET a 1 b 2")), ["a", "b"]);
    assert_eq!(fixture.error("COMMAND GETKEYS PING"), "ERR The command has no key arguments");
    let pairs = fixture.reply("COMMAND GETKEYSANDFLAGS SET a 1");
    assert_eq!(array(&array(&pairs)[0])[0], Value::bulk("a"));
    assert!(fixture.error("COMMAND GETKEYS NOPE a").starts_with("ERR Invalid command"));
}
