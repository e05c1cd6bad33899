//! Checks that arity, flags and keys in the command table match Redis.

use super::*;

fn arguments(words: &str) -> Vec<Bytes> {
    words.split_ascii_whitespace().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}

fn check(words: &str) -> Result<(), Value> {
    let arguments = arguments(words);
    Command::lookup(&arguments[0]).expect("a command").check_arity(&arguments)
}

#[test]
fn lookup_is_case_insensitive() {
    for row in Command::all() {
        for name in [row.name.to_owned(), row.name.to_uppercase()] {
            let found = Command::lookup(name.as_bytes()).expect("a row");
            assert!(std::ptr::eq(found, row), "{name} appears once in the table");
        }
    }
    for name in ["", "nosuch", "gett", "object|encoding"] {
        assert!(Command::lookup(name.as_bytes()).is_none(), "{name}");
    }
}

#[test]
fn rows_are_complete() {
    let containers = Command::all().iter().flat_map(|row| row.subcommands);
    for row in Command::all().iter().chain(containers) {
        assert!(!row.summary.is_empty() && row.summary.ends_with('.'), "{} has a summary", row.name);
        assert!(!row.group.is_empty() && !row.since.is_empty() && !row.complexity.is_empty(), "{}", row.name);
        assert_eq!(row.name, row.name.to_lowercase());
        // Scripts write through the commands they call and are run by a separate module.
        let runs_others = row.group == "scripting" && row.kind != Kind::Server;
        assert_eq!(
            row.handler.is_some() || runs_others,
            row.kind != Kind::Server,
            "{} has a handler or is a server command",
            row.name
        );
        assert_eq!(
            row.kind == Kind::Write,
            row.has_flag("write")
                && !matches!(row.name, "idempotent" | "migrate")
                && row.group != "scripting"
                || runs_others
                || row.name == "xgroup",
            "{}",
            row.name
        );
        assert!(row.keys.first == 0 || row.keys.step > 0, "{}", row.name);
        let key_arguments = row.arguments.iter().any(|argument| {
            argument.kind == ArgumentKind::Key
                || argument.inner.iter().any(|inner| inner.kind == ArgumentKind::Key)
        });
        // Shard channels occupy key positions so that clients can compute a slot.
        let has_keys = row.has_keys() && row.group != "pubsub";
        assert_eq!(key_arguments, has_keys, "{} documents its keys", row.name);
    }
}

#[test]
fn arity_errors_match_redis() {
    assert_eq!(check("GET a"), Ok(()));
    assert_eq!(check("SET a b NX"), Ok(()));
    assert_eq!(check("get"), Err(Value::error("ERR wrong number of arguments for 'get' command")));
    assert_eq!(check("GET a b"), Err(Value::error("ERR wrong number of arguments for 'get' command")));
    let sub = Value::error("ERR wrong number of arguments for 'object|encoding' command");
    assert_eq!(check("OBJECT ENCODING"), Err(sub));
    assert_eq!(check("OBJECT what k"), Err(Value::error("ERR unknown subcommand 'what'. Try OBJECT HELP.")));
    assert_eq!(check("CLIENT NOSUCH"), Ok(()), "the server validates its own subcommands");
}

#[test]
fn categories_follow_from_flags() {
    let names = |name: &str| Command::lookup(name.as_bytes()).expect("a row").category_names();
    assert_eq!(names("get"), ["fast", "read", "string"]);
    assert_eq!(names("flushall"), ["dangerous", "keyspace", "slow", "write"]);
    assert_eq!(names("shutdown"), ["admin", "dangerous", "slow"]);
}

#[test]
fn core_commands_exist() {
    let names = "hello auth ping echo quit reset select client command info config cluster readonly readwrite asking \
        dbsize flushdb flushall time role shutdown wait memory object get set setnx setex psetex getset getdel getex \
        mget mset msetnx append strlen getrange substr setrange incr decr incrby decrby incrbyfloat setbit getbit \
        bitcount bitpos del unlink exists touch type expire pexpire expireat pexpireat ttl pttl expiretime pexpiretime \
        persist rename renamenx copy randomkey scan keys multi exec discard watch unwatch idempotent";
    for name in names.split_ascii_whitespace() {
        assert!(Command::lookup(name.as_bytes()).is_some(), "{name}");
    }
}
