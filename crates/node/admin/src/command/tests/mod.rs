//! Tests of server command replies, exact to the byte where clients parse them.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use consort_cluster::catalogue::{Change, MemberState};
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::policy::{Keyspace, Policy};
use consort_cluster::model::replica_set::{
    Conflict, Counters, Leaderless, Level, MultiPrimary, Quorum, Replicas,
};
use consort_cluster::model::request::Admin;
use consort_config::{Sources, load};
use consort_data::database::KeyCounts;
use consort_raft::group::{Acknowledgement, PrimaryReplica};
use consort_resp::{Limits, Protocol, Value, ValueDecoder};
use consort_session::state::ReplyMode;
use consort_state::clients::session::Session;
use consort_state::cluster_view::testing::{status, three_nodes};
use consort_types::{NodeId, PartitionId};

use super::cluster_replies::hex_id;
use super::{Action, COMMANDS, Call, Context};

mod cluster;
mod min_in_sync;
mod rolling_upgrade;
mod sentinel;
mod spellings;
mod table;

/// One node of a three-node cluster, with one connection.
pub(super) struct Fixture {
    pub context: Context,
    pub session: Session,
}

const CLUSTER_MODE: &[(&str, &str)] = &[("redis_mode", "cluster")];

impl Fixture {
    fn new(flags: &[(&str, &str)]) -> Fixture {
        let flags: Vec<_> = flags.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let config = load(Sources { flags: &flags, ..Sources::default() }).expect("valid").config;
        // With so small an incarnation, client ids begin at 1 in either mode.
        let context = Context::new(Arc::new(config), Arc::new(three_nodes(6)), 0xabc);
        context.users.set_current(true);
        let session = Fixture::connect(&context);
        Fixture { context, session }
    }

    fn connect(context: &Context) -> Session {
        let address = |port: u16| std::net::SocketAddr::from(([127, 0, 0, 1], port));
        context.clients.registry().register(
            address(50_000 + context.clients.registry().len() as u16),
            address(7001),
            &context.users,
        )
    }

    fn action(&mut self, line: &str) -> Action {
        let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_string())).collect();
        let name = line.split(' ').next().unwrap_or_default().to_ascii_lowercase();
        let (_, run) = COMMANDS.iter().find(|(row, _)| *row == name).expect("a server command");
        run(&mut Call { arguments: &words, session: &mut self.session, context: &self.context })
    }

    pub fn reply(&mut self, line: &str) -> Value {
        match self.action(line) {
            Action::Reply(Value::Encoded(both)) => {
                let value = ValueDecoder::new(Limits::default()).decode(&mut BytesMut::from(&both[1][..]));
                value.expect("valid RESP").expect("a complete reply")
            }
            Action::Reply(value) => value,
            other => panic!("{line}: {other:?}"),
        }
    }

    fn error(&mut self, line: &str) -> String {
        match self.reply(line) {
            Value::Error(text) => text.into_owned(),
            other => panic!("{line}: {other:?}"),
        }
    }

    pub fn text(&mut self, line: &str) -> String {
        match self.reply(line) {
            Value::Bulk(bytes) | Value::Verbatim(_, bytes) => {
                String::from_utf8(bytes.to_vec()).expect("valid UTF-8")
            }
            Value::Simple(text) => text.into_owned(),
            other => panic!("{line}: {other:?}"),
        }
    }
}

fn array(value: &Value) -> &[Value] {
    match value {
        Value::Array(elements) => elements,
        other => panic!("{other:?} is not an array"),
    }
}

fn field<'a>(map: &'a Value, name: &str) -> &'a Value {
    let Value::Map(entries) = map else { panic!("{map:?} is not a map") };
    let is_match = |key: &Value| matches!(key, Value::Bulk(bytes) if bytes == name.as_bytes());
    &entries.iter().find(|(key, _)| is_match(key)).unwrap_or_else(|| panic!("no {name} in {map:?}")).1
}

#[test]
fn hello_switches_protocol_and_describes_the_server() {
    let mut fixture = Fixture::new(&[]);
    let reply = fixture.reply("HELLO 3 SETNAME me");
    assert_eq!(field(&reply, "server"), &Value::bulk("redis"));
    assert_eq!(field(&reply, "proto"), &Value::Integer(3));
    assert_eq!(field(&reply, "mode"), &Value::bulk("standalone"));
    assert_eq!(fixture.session.state.protocol, Protocol::Resp3);
    assert_eq!(fixture.text("CLIENT GETNAME"), "me");
    assert_eq!(
        field(&fixture.reply("HELLO"), "proto"),
        &Value::Integer(3),
        "HELLO without a version keeps the protocol"
    );
}

#[test]
fn failed_hello_changes_nothing() {
    let mut fixture = Fixture::new(&[("password", "secret")]);
    assert_eq!(fixture.error("HELLO 4"), "NOPROTO unsupported protocol version");
    assert_eq!(fixture.error("HELLO x"), "ERR Protocol version is not an integer or out of range");
    assert!(fixture.error("HELLO 3").starts_with("NOAUTH HELLO must be called with the client already"));
    let wrong = "WRONGPASS invalid username-password pair or user is disabled.";
    assert_eq!(fixture.error("HELLO 3 AUTH default wrong SETNAME x"), wrong);
    assert_eq!(fixture.error("HELLO 3 AUTH root secret"), wrong);
    assert_eq!(fixture.error("HELLO 3 AUTH default"), "ERR Syntax error in HELLO option 'AUTH'");
    assert_eq!(fixture.session.state.protocol, Protocol::Resp2);
    assert!(!fixture.session.authenticated);
    assert_eq!(fixture.reply("CLIENT GETNAME"), Value::Null);
    fixture.reply("HELLO 3 AUTH default secret");
    assert!(fixture.session.authenticated);
}

#[test]
fn auth_with_and_without_a_password() {
    let mut open = Fixture::new(&[]);
    assert!(open.session.authenticated);
    assert!(open.error("AUTH x").starts_with("ERR AUTH <password> called without any password configured"));
    assert_eq!(open.reply("AUTH default x"), Value::OK);
    let mut closed = Fixture::new(&[("password", "secret")]);
    for wrong in ["AUTH secre", "AUTH secret1", "AUTH SECRET", "AUTH root secret"] {
        assert!(closed.error(wrong).starts_with("WRONGPASS "), "{wrong}");
        assert!(!closed.session.authenticated);
    }
    assert_eq!(closed.error("AUTH a b c"), "ERR syntax error");
    assert_eq!(closed.reply("AUTH secret"), Value::OK);
    assert!(closed.session.authenticated);
}

#[test]
fn reset_restores_connection_defaults() {
    let mut fixture = Fixture::new(&[("password", "secret")]);
    fixture.reply("HELLO 3 AUTH default secret SETNAME x");
    fixture.reply("READONLY");
    fixture.reply("CLIENT SETINFO LIB-NAME lib");
    assert_eq!(fixture.action("RESET"), Action::Reset(Value::Simple("RESET".into())));
    assert_eq!(fixture.session.state.protocol, Protocol::Resp2);
    assert!(!fixture.session.authenticated && !fixture.session.readonly);
    let names = fixture.session.client.names();
    assert_eq!((names.name.as_str(), names.library.as_str()), ("", "lib"));
}

#[test]
fn small_commands() {
    let mut fixture = Fixture::new(&[]);
    assert_eq!(fixture.text("PING"), "PONG");
    assert_eq!(fixture.text("PING hi"), "hi");
    assert_eq!(fixture.error("PING a b"), "ERR wrong number of arguments for 'ping' command");
    assert_eq!(fixture.text("ECHO hi"), "hi");
    assert_eq!(fixture.action("QUIT"), Action::Close(Value::OK));
    assert_eq!(fixture.reply("SELECT 0"), Value::OK);
    assert_eq!(fixture.error("SELECT 16"), "ERR DB index is out of range");
    assert_eq!(fixture.error("SELECT x"), "ERR value is not an integer or out of range");
    assert_eq!(fixture.reply("READONLY"), Value::OK);
    assert!(fixture.session.readonly);
}

#[test]
fn shutdown_options() {
    let mut fixture = Fixture::new(&[]);
    assert_eq!(fixture.action("SHUTDOWN"), Action::Shutdown { now: false });
    assert_eq!(fixture.action("SHUTDOWN NOSAVE"), Action::Shutdown { now: false });
    assert_eq!(fixture.action("SHUTDOWN SAVE NOW FORCE"), Action::Shutdown { now: true });
    assert_eq!(fixture.error("SHUTDOWN ABORT"), "ERR No shutdown in progress.");
    assert_eq!(fixture.error("SHUTDOWN NOW ABORT"), "ERR syntax error");
    assert_eq!(fixture.error("SHUTDOWN SAVE NOSAVE"), "ERR syntax error");
    assert_eq!(fixture.error("SHUTDOWN LATER"), "ERR syntax error");
}

#[test]
fn reply_modes_decide_which_replies_are_sent() {
    let mut fixture = Fixture::new(&[]);
    let mut sent = |line: &str| {
        fixture.reply(line);
        fixture.session.state.sends_reply()
    };
    assert!(sent("PING"));
    assert!(!sent("CLIENT REPLY SKIP"));
    assert!(!sent("PING"));
    assert!(sent("PING"));
    assert!(!sent("CLIENT REPLY OFF"));
    assert!(!sent("PING"));
    assert!(!sent("CLIENT REPLY SKIP"));
    assert!(!sent("PING"));
    assert!(!sent("PING"), "SKIP does not end OFF");
    assert!(sent("CLIENT REPLY ON"));
    assert_eq!(fixture.session.state.reply_mode, ReplyMode::On);
}

#[test]
fn client_names_reject_spaces_and_control_characters() {
    let mut fixture = Fixture::new(&[]);
    assert_eq!(
        fixture.error("CLIENT SETNAME a\nb"),
        "ERR Client names cannot contain spaces, newlines or special characters."
    );
    assert_eq!(
        fixture.error("CLIENT SETINFO lib-ver a\u{7f}"),
        "ERR lib-ver cannot contain spaces, newlines or special characters."
    );
    assert_eq!(fixture.error("CLIENT SETINFO lib-x a"), "ERR Unrecognized option 'lib-x'");
    assert_eq!(fixture.reply("CLIENT SETNAME x"), Value::OK);
    assert_eq!(fixture.reply("CLIENT SETNAME "), Value::OK, "an empty name clears the name");
    assert_eq!(fixture.reply("CLIENT GETNAME"), Value::Null);
}

#[test]
fn client_list_shows_all_clients_with_redis_fields() {
    let mut fixture = Fixture::new(CLUSTER_MODE);
    let other = Fixture::connect(&fixture.context);
    fixture.reply("CLIENT SETNAME me");
    let list = fixture.text("CLIENT LIST");
    assert_eq!(list.lines().count(), 2);
    let mine: Vec<_> = list.lines().next().unwrap_or_default().split(' ').collect();
    for field in
        ["id=1", "addr=127.0.0.1:50000", "laddr=127.0.0.1:7001", "name=me", "flags=N", "db=0", "resp=2"]
    {
        assert!(mine.contains(&field), "{field} in {mine:?}");
    }
    assert!(mine.iter().all(|field| field.contains('=')));
    assert_eq!(fixture.text("CLIENT LIST ID 2").lines().count(), 1);
    assert_eq!(fixture.text("CLIENT LIST TYPE pubsub"), "");
    assert_eq!(fixture.error("CLIENT LIST TYPE x"), "ERR Unknown client type 'x'");
    assert_eq!(fixture.error("CLIENT LIST ID x"), "ERR Invalid client ID");
    assert!(fixture.text("CLIENT INFO").starts_with("id=1 "));
    drop(other);
    assert_eq!(fixture.text("CLIENT LIST").lines().count(), 1);
}

#[test]
fn client_kill_in_both_forms() {
    let mut fixture = Fixture::new(CLUSTER_MODE);
    let second = Fixture::connect(&fixture.context);
    let third = Fixture::connect(&fixture.context);
    assert_eq!(fixture.error("CLIENT KILL 1.2.3.4:5"), "ERR No such client");
    assert_eq!(fixture.reply(&format!("CLIENT KILL {}", second.client.peer)), Value::OK);
    assert!(second.client.is_killed() && !third.client.is_killed());
    assert_eq!(fixture.reply("CLIENT KILL ID 3 SKIPME yes"), Value::Integer(1));
    assert!(third.client.is_killed());
    assert_eq!(fixture.reply("CLIENT KILL ID 1"), Value::Integer(0), "SKIPME is the default");
    assert_eq!(fixture.action("CLIENT KILL ID 1 SKIPME no"), Action::Close(Value::Integer(1)));
    assert_eq!(fixture.reply("CLIENT KILL ID 999"), Value::Integer(0));
    assert_eq!(fixture.error("CLIENT KILL ID 0"), "ERR client-id should be greater than 0");
    assert_eq!(fixture.error("CLIENT KILL USER bob"), "ERR No such user 'bob'");
    assert_eq!(fixture.error("CLIENT KILL ID 1 TYPE"), "ERR syntax error");
    assert_eq!(fixture.error("CLIENT KILL WHO 1"), "ERR syntax error");
}

#[test]
fn subcommand_errors_match_redis() {
    let mut fixture = Fixture::new(CLUSTER_MODE);
    assert_eq!(fixture.error("CLIENT NOPE"), "ERR unknown subcommand 'NOPE'. Try CLIENT HELP.");
    assert_eq!(fixture.error("CLIENT SETNAME"), "ERR wrong number of arguments for 'client|setname' command");
    assert_eq!(fixture.error("CLIENT ID x"), "ERR wrong number of arguments for 'client|id' command");
    assert!(fixture.error("MODULE LOAD x").starts_with("ERR MODULE LOAD is not supported: "));
    for container in ["CLIENT", "CLUSTER", "CONFIG", "MEMORY", "SLOWLOG", "LATENCY", "CONSORT"] {
        let Value::Array(lines) = fixture.reply(&format!("{container} help")) else {
            panic!("HELP is a list")
        };
        assert!(lines.iter().all(|line| matches!(line, Value::Simple(_))));
        assert_eq!(lines.last(), Some(&Value::Simple("    Print this help.".into())));
    }
}

#[test]
fn errors_have_the_words_of_redis() {
    for (command, words) in [
        ("CLIENT KILL MAXAGE x", "ERR maxage is not an integer or out of range"),
        ("SCRIPT FLUSH x", "ERR SCRIPT FLUSH only support SYNC|ASYNC option"),
        ("ACL GENPASS x", "ERR value is not an integer or out of range"),
        ("CONFIG SET timeout -1", "argument must be between 0 and 2147483647 inclusive"),
        ("ACL LOAD", "This Redis instance is not configured to use an ACL file"),
    ] {
        assert!(Fixture::new(&[]).error(command).contains(words), "{command}");
    }
}

#[test]
fn lastsave_is_positive_but_claims_no_backup_before_the_first() {
    let mut fixture = Fixture::new(&[]);
    assert_eq!(fixture.reply("LASTSAVE"), Value::Integer(1));
    assert!(fixture.text("INFO persistence").contains("rdb_last_save_time:0\r\n"));
}

#[test]
fn memory_stats_has_the_totals_of_redis() {
    let reply = Fixture::new(&[]).reply("MEMORY STATS");
    for name in
        ["total.allocated", "startup.allocated", "clients.normal", "lua.caches", "fragmentation.bytes"]
    {
        assert!(matches!(field(&reply, name), Value::Integer(_)), "{name}");
    }
    for name in ["dataset.percentage", "peak.percentage", "fragmentation"] {
        assert!(matches!(field(&reply, name), Value::Double(ratio) if ratio.is_finite()), "{name}");
    }
}

#[test]
fn memory_stats_lists_the_databases_that_have_keys() {
    let mut fixture = Fixture::new(&[]);
    let databases = [(0, 5), (1, 0), (3, 2)].map(|(number, keys)| (number, KeyCounts { keys, expiring: 0 }));
    let mut replica = status(0, Some(1));
    replica.databases = databases.to_vec();
    fixture.context.cluster.set_status(vec![replica], consort_types::Time(0));
    let reply = fixture.reply("MEMORY STATS");
    for name in ["db.0", "db.3"] {
        assert_eq!(field(field(&reply, name), "overhead.hashtable.main"), &Value::Integer(0));
    }
    let Value::Map(entries) = &reply else { panic!("expected a map") };
    assert!(entries.iter().all(|(name, _)| *name != Value::bulk("db.1")));
}

#[test]
fn memory_reports_have_the_words_of_redis() {
    let mut fixture = Fixture::new(&[]);
    assert!(
        fixture.text("MEMORY DOCTOR").starts_with("Hi Sam, I can't find any memory issue in your instance.")
    );
    assert_eq!(fixture.text("MEMORY MALLOC-STATS"), "Stats not supported for the current allocator");
}

#[test]
fn config_get_matches_patterns_and_returns_a_map() {
    let mut fixture = Fixture::new(&[]);
    let reply = fixture.reply("CONFIG GET save appendonly");
    assert_eq!(field(&reply, "appendonly"), &Value::bulk("yes"));
    assert_eq!(field(&reply, "save"), &Value::bulk(""));
    let Value::Map(all) = fixture.reply("CONFIG GET *") else { panic!("expected a map") };
    assert!(all.len() > 20);
    let Value::Map(some) = fixture.reply("CONFIG GET MAXMEM*") else { panic!("expected a map") };
    assert_eq!(some.len(), 5);
    assert_eq!(fixture.reply("CONFIG GET nothing"), Value::Map(Vec::new()));
}

#[test]
fn config_set_remembers_tuning_parameters_and_refuses_promises() {
    let mut fixture = Fixture::new(&[]);
    let value = |fixture: &mut Fixture, name: &str| match fixture.reply(&format!("CONFIG GET {name}")) {
        Value::Map(pairs) if pairs.len() == 1 => pairs[0].1.clone(),
        other => panic!("{other:?}"),
    };
    assert_eq!(fixture.reply("CONFIG SET list-max-ziplist-size -5 repl-backlog-size 2mb LOCAL"), Value::OK);
    assert_eq!(value(&mut fixture, "list-max-listpack-size"), Value::bulk("-5"));
    assert_eq!(value(&mut fixture, "repl-backlog-size"), Value::bulk("2097152"));
    for (refused, reason) in [
        ("hz 20 lazyfree-lazy-expire perhaps", "'yes' or 'no'"),
        ("hz 20 zset-max-ziplist-value 1 zset-max-listpack-value 2", "duplicate"),
        ("hz 20 maxmemory-clients 101%", "less or equal to 100"),
        ("hz 20 appendfsync no", "immutable"),
        ("hz 20 min-replicas-to-write 2", "strategy"),
    ] {
        assert!(fixture.error(&format!("CONFIG SET {refused}")).contains(reason), "{refused}");
    }
    assert_eq!(value(&mut fixture, "hz"), Value::bulk("10"));
}

#[test]
fn config_set_changes_all_or_nothing() {
    let mut fixture = Fixture::new(&[]);
    assert_eq!(fixture.reply("CONFIG SET maxclients 5 timeout 7 LOCAL"), Value::OK);
    assert_eq!(fixture.context.settings.max_clients.get(), 5);
    assert_eq!(fixture.context.settings.idle_timeout_ms.get(), 7_000);
    let failed = |name: &str, why: &str| {
        format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}")
    };
    assert_eq!(
        fixture.error("CONFIG SET timeout 9 maxclients x LOCAL"),
        failed("maxclients", "argument couldn't be parsed into an integer")
    );
    assert_eq!(fixture.context.settings.idle_timeout_ms.get(), 7_000, "nothing was changed");
    assert_eq!(
        fixture.error("CONFIG SET maxclients 0"),
        failed("maxclients", "argument must be between 1 and 1000000 inclusive")
    );
    assert_eq!(
        fixture.error("CONFIG SET nope 1"),
        "ERR Unknown option or number of arguments for CONFIG SET - 'nope'"
    );
    assert!(fixture.error("CONFIG SET appendonly no").contains("can't set immutable config"));
    assert_eq!(
        fixture.reply("CONFIG SET appendonly yes save "),
        Value::OK,
        "setting the current value is allowed"
    );
    assert_eq!(fixture.error("CONFIG SET timeout 1 timeout 2"), failed("timeout", "duplicate parameter"));
    assert_eq!(fixture.reply("CONFIG SET proto-max-bulk-len 1mb LOCAL"), Value::OK);
    assert_eq!(fixture.context.settings.bulk_bytes.get(), 1 << 20);
    assert!(fixture.error("CONFIG SET requirepass new timeout x").contains("'timeout'"));
    assert!(fixture.context.users.is_open());
}

#[test]
fn notify_keyspace_events_changes_the_catalogue() {
    let mut fixture = Fixture::new(&[]);
    let change = |letters: &str| {
        let changes = vec![Change::NotificationFilter(letters.into())];
        Action::Config(super::ConfigEdit { changes, ..Default::default() })
    };
    assert_eq!(fixture.action("CONFIG SET notify-keyspace-events KEA"), change("AKE"));
    assert!(fixture.error("CONFIG SET timeout 7 notify-keyspace-events KEA LOCAL").contains("omit LOCAL"));
    assert_eq!(fixture.context.settings.idle_timeout_ms.get(), 0);
    assert_eq!(fixture.action("CONFIG SET notify-keyspace-events "), change(""));
    assert!(fixture.error("CONFIG SET notify-keyspace-events Kq").contains("Invalid event class character"));
}

#[test]
fn client_tracking_rejects_invalid_options() {
    let mut fixture = Fixture::new(&[]);
    for (wrong, reason) in [
        ("CLIENT TRACKING maybe", "ERR syntax error"),
        ("CLIENT TRACKING ON PREFIX a", "ERR PREFIX option requires BCAST"),
        ("CLIENT TRACKING ON BCAST OPTIN", "ERR OPTIN and OPTOUT are not compatible"),
        (
            "CLIENT TRACKING ON BCAST PREFIX ab PREFIX a",
            "ERR Prefix 'ab' overlaps with another provided prefix 'a'",
        ),
        ("CLIENT TRACKING ON REDIRECT 99", "ERR The client ID you want redirect to does not exist"),
        ("CLIENT CACHING YES", "ERR CLIENT CACHING can be called only when"),
    ] {
        assert!(fixture.error(wrong).starts_with(reason), "{wrong}");
    }
    assert_eq!(fixture.reply("CLIENT GETREDIR"), Value::Integer(-1));
    assert_eq!(fixture.reply("CLIENT TRACKING ON OPTIN"), Value::OK);
    assert_eq!(fixture.reply("CLIENT GETREDIR"), Value::Integer(0));
    assert!(fixture.error("CLIENT TRACKING ON OPTOUT").starts_with("ERR You can't switch OPTIN/OPTOUT mode"));
    assert!(fixture.error("CLIENT CACHING NO").starts_with("ERR CLIENT CACHING NO is only valid"));
    assert_eq!(fixture.reply("CLIENT CACHING YES"), Value::OK);
    let info = fixture.reply("CLIENT TRACKINGINFO");
    let flags = ["on", "optin", "caching-yes"].map(Value::bulk);
    assert_eq!(field(&info, "flags"), &Value::Set(flags.into()));
    assert_eq!(fixture.reply("CLIENT TRACKING OFF"), Value::OK);
    assert_eq!(fixture.reply("CLIENT TRACKING ON BCAST"), Value::OK);
    assert_eq!(
        field(&fixture.reply("CLIENT TRACKINGINFO"), "prefixes"),
        &Value::Array(vec![Value::bulk("")])
    );
}

#[test]
fn config_set_output_buffer_limit() {
    let mut fixture = Fixture::new(&[]);
    let mut set = |value: &str| {
        let words: Vec<Bytes> = ["CONFIG", "SET", "client-output-buffer-limit", value, "LOCAL"]
            .map(|word| Bytes::from(word.to_string()))
            .to_vec();
        let call = &mut Call { arguments: &words, session: &mut fixture.session, context: &fixture.context };
        (super::config::config(call), fixture.context.settings.output_buffer_bytes.get())
    };
    assert_eq!(set("normal 1mb 0 0"), (Action::Reply(Value::OK), 1 << 20));
    assert_eq!(set("pubsub 2mb 1mb 60"), (Action::Reply(Value::OK), 1 << 20));
    assert!(matches!(set("normal 1mb 0").0, Action::Reply(Value::Error(_))));
    assert!(matches!(set("friends 1mb 0 0").0, Action::Reply(Value::Error(_))));
    assert!(set("normal 0 0 0").1 > 1 << 40);
}

#[test]
fn info_has_the_fields_that_clients_read() {
    let mut fixture = Fixture::new(CLUSTER_MODE);
    fixture
        .context
        .cluster
        .set_status(vec![status(0, Some(1)), status(1, None)], consort_types::Time::default());
    fixture.context.stats.error("ERR x");
    let info = fixture.text("INFO");
    let value = |name: &str| {
        let line = info.split("\r\n").find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.unwrap_or_else(|| panic!("no {name}")).to_string()
    };
    assert_eq!(value("redis_version"), super::REDIS_VERSION);
    assert_eq!(value("redis_mode"), "cluster");
    assert_eq!(value("tcp_port"), "7000");
    assert_eq!(value("connected_clients"), "1");
    assert_eq!(value("role"), "master");
    assert_eq!(value("connected_slaves"), "2");
    assert_eq!(value("slave0"), "ip=127.0.0.1,port=7002,state=online,offset=18,lag=0");
    assert_eq!(value("cluster_enabled"), "1");
    assert_eq!(value("aof_enabled"), "1");
    assert_eq!(value("errorstat_ERR"), "count=1");
    assert_eq!(value("db0"), "keys=10,expires=2,avg_ttl=0");
    assert_eq!(value("partitions_led"), "1");
    assert_eq!(value("partitions_without_leader"), "1");
    assert_eq!(value("tokens_remembered"), "4");
    assert_eq!(value("tokens_retention_ms"), "600000");
    assert!(value("partition0").starts_with("role=leader,leader=n1,term=3,commit=10,applied=9,"));
    assert!(value("used_memory").parse::<u64>().expect("a number") > 0);
    for name in
        ["uptime_in_seconds", "used_memory_human", "total_commands_processed", "instantaneous_ops_per_sec"]
    {
        value(name);
    }
    let well_formed = |line: &str| line.is_empty() || line.starts_with("# ") || line.contains(':');
    assert!(info.split("\r\n").all(well_formed));
}

#[test]
fn info_returns_the_requested_sections() {
    let mut fixture = Fixture::new(&[]);
    let two = fixture.text("INFO Replication KEYSPACE");
    assert_eq!(two.matches("# ").count(), 2, "{two}");
    assert_eq!(fixture.text("INFO nothing"), "");
    assert_eq!(
        fixture.text("INFO everything").matches("# ").count(),
        fixture.text("INFO default commandstats latencystats").matches("# ").count()
    );
}

#[test]
fn consort_transfer_resolves_partition_and_node() {
    let mut fixture = Fixture::new(&[]);
    let transfer =
        |to: u64| Action::Admin { partition: PartitionId(2), admin: Admin::Transfer { to: NodeId(to) } };
    assert_eq!(fixture.action("CONSORT TRANSFER 2 n3"), transfer(3));
    assert_eq!(fixture.action("CONSORT TRANSFER 2 00000000000000ff"), transfer(255));
    assert_eq!(fixture.action(&format!("CONSORT TRANSFER 2 {}", hex_id(NodeId(7)))), transfer(7));
    assert_eq!(
        fixture.error("CONSORT TRANSFER 6 n1"),
        "ERR no partition '6'; accepted: a number from 0 to 5"
    );
    assert_eq!(
        fixture.error("CONSORT TRANSFER 1 n9"),
        "ERR no node 'n9'; accepted: an id of 16 hexadecimal digits, or n1, n2, n3"
    );
}

#[test]
fn admin_commands_fail_before_the_catalogue_is_loaded() {
    let mut fixture = Fixture::new(&[]);
    for command in
        ["NODE LIST", "NODE DRAIN n1", "NODE MOVES", "KEYSPACE LIST", "KEYSPACE OF k", "CONSORT CATALOGUE"]
    {
        assert_eq!(
            fixture.error(command),
            "CLUSTERDOWN this node has not read the catalogue yet",
            "{command}"
        );
    }
}

#[test]
fn node_commands_resolve_and_change_members() {
    let mut fixture = Fixture::new(&[]);
    consort_state::cluster_view::testing::load_catalogue(
        &fixture.context.cluster,
        fixture.context.cluster.state().nodes.clone(),
    );
    let state = |state| Action::Change(Change::State { node: NodeId(2), state });
    assert_eq!(fixture.action("NODE DRAIN n2"), state(MemberState::Draining));
    assert_eq!(fixture.action("NODE REMOVE 0000000000000002"), state(MemberState::Leaving));
    assert_eq!(fixture.action(&format!("NODE ACTIVATE {}", hex_id(NodeId(2)))), state(MemberState::Active));
    assert_eq!(
        fixture.action("NODE WEIGHT n2 7"),
        Action::Change(Change::Weight { node: NodeId(2), weight: 7 })
    );
    assert_eq!(
        fixture.error("NODE WEIGHT n2 1001"),
        "ERR weight is '1001'; accepted: a number from 0 to 1000"
    );
    assert_eq!(
        fixture.error("NODE DRAIN n9"),
        "ERR no member 'n9'; accepted: an id of 16 hexadecimal digits, or n1, n2, n3"
    );
    assert_eq!(field(&fixture.reply("NODE SETTING"), "replication-factor"), &Value::Integer(3));
    let Action::BuildChange(builder) = fixture.action("NODE SETTING Concurrent-Moves 5") else { panic!() };
    let mut catalogue = (**fixture.context.cluster.state().catalogue.as_ref().unwrap()).clone();
    // Simulate a concurrent change to another setting.
    catalogue.settings.replace_after_ms = 4321;
    let Ok(Change::Settings(changed)) = builder.build(&catalogue) else { panic!() };
    assert_eq!((changed.concurrent_moves, changed.replace_after_ms), (5, 4321));
    assert_eq!(
        fixture.error("NODE SETTING concurrent-moves 0"),
        "ERR concurrent-moves takes one value: a number from 1 to 1000"
    );
    for after in ["1", "2999", "2s"] {
        let error = fixture.error(&format!("NODE SETTING replace-after {after}"));
        assert!(error.ends_with("of at least 3s; 0 for never"), "{after}: {error}");
    }
    for after in ["0", "3000", "3s"] {
        assert!(
            matches!(fixture.action(&format!("NODE SETTING replace-after {after}")), Action::BuildChange(_)),
            "{after}"
        );
    }
    assert!(
        fixture
            .error("NODE SETTING speed 1")
            .starts_with("ERR no setting 'speed'; accepted: move-bytes-per-second, ")
    );
    assert!(fixture.error("NODE JOIN h:1").contains("joins by itself"));
    let Value::Array(members) = fixture.reply("NODE LIST") else { panic!("a list") };
    assert_eq!(members.len(), 3);
    assert_eq!(field(&members[0], "name"), &Value::bulk("n1"));
    assert_eq!(field(&members[0], "partitions"), &Value::Integer(6));
    assert_eq!(field(&members[0], "leads"), &Value::Integer(2));
    assert_eq!(fixture.reply("NODE MOVES"), Value::Array(Vec::new()));
    assert_eq!(field(&fixture.reply("CONSORT CATALOGUE"), "epoch"), &Value::Integer(1));
}

fn create_multi_primary(conflict: Conflict, replicas: Replicas, counters: Counters) -> Action {
    let options = MultiPrimary { conflict, replicas, counters, groups: 0 };
    let policy = Policy::MultiPrimary { number: 0, options };
    Action::Change(Change::CreateKeyspace {
        prefix: Bytes::from_static(b"m:"),
        policy,
        read: None,
        regions: None,
    })
}

#[test]
fn keyspace_create_validates_options() {
    let mut fixture = Fixture::new(&[]);
    consort_state::cluster_view::testing::load_catalogue(
        &fixture.context.cluster,
        fixture.context.cluster.state().nodes.clone(),
    );
    let prefix = Bytes::from_static(b"cart:");
    let create =
        Change::CreateKeyspace { prefix: prefix.clone(), policy: Policy::Raft, read: None, regions: None };
    assert_eq!(fixture.action("KEYSPACE CREATE cart: STRATEGY Raft"), Action::Change(create));
    let options = Leaderless {
        replicas: 5,
        read: Level::Count(2),
        write: Level::All,
        conflict: Conflict::Siblings,
        sloppy: true,
        groups: 0,
    };
    let policy = Policy::Leaderless { number: 0, options };
    let create = Change::CreateKeyspace { prefix: prefix.clone(), policy, read: None, regions: None };
    let words = "KEYSPACE CREATE cart: STRATEGY leaderless REPLICAS 5 R 2 W all SLOPPY yes CONFLICT siblings";
    assert_eq!(fixture.action(words), Action::Change(create));
    for (option, expected) in [
        ("R", "ERR R has no value"),
        ("R none", "ERR R must be a positive number of replicas, or ONE, QUORUM, ALL, LOCAL-QUORUM"),
        ("SLOPPY maybe", "ERR SLOPPY must be one of yes, no"),
        ("CONFLICT none", "ERR CONFLICT must be one of lww, siblings"),
        ("REPLICAS many", "ERR REPLICAS must be a number"),
        ("COUNTERS sum", "ERR COUNTERS does not apply to leaderless; it is an option of multi-primary"),
    ] {
        assert_eq!(fixture.error(&format!("KEYSPACE CREATE cart: STRATEGY leaderless {option}")), expected);
    }
    assert_eq!(
        fixture.error("KEYSPACE CREATE cart: STRATEGY raft R 2"),
        "ERR R does not apply to raft; it is an option of leaderless"
    );
    assert_eq!(
        fixture.error("KEYSPACE CREATE cart: STRATEGY paxos"),
        "ERR no strategy 'paxos'; accepted: raft, primary-replica, multi-primary, leaderless"
    );
    assert!(fixture.error("KEYSPACE CREATE cart: WITH raft").starts_with("ERR STRATEGY must come first"));
    assert!(
        fixture
            .error("KEYSPACE CREATE cart: STRATEGY raft FAST")
            .starts_with("ERR no option 'FAST'; accepted: READ, ACK, ")
    );
    let mut read = |words: &str| fixture.error(&format!("KEYSPACE CREATE cart: STRATEGY raft {words}"));
    for wrong in ["READ", "READ fast", "READ bounded", "READ bounded 0", "READ bounded x"] {
        assert!(read(wrong).starts_with("ERR READ must be one of strong, bounded <ms>"), "{wrong}");
    }
    assert!(read("READ session FAST").starts_with("ERR no option 'FAST'"));
    let multi = |conflict, replicas| create_multi_primary(conflict, replicas, Counters::Sum);
    let create_multi = "KEYSPACE CREATE m: STRATEGY multi-primary";
    assert_eq!(fixture.action(create_multi), multi(Conflict::Lww, Replicas::Count(0)));
    assert_eq!(
        fixture.action(&format!("{create_multi} CONFLICT siblings COUNTERS sum REPLICAS all-zones")),
        multi(Conflict::Siblings, Replicas::AllZones)
    );
    assert_eq!(
        fixture.action(&format!("{create_multi} REPLICAS 2")),
        multi(Conflict::Lww, Replicas::Count(2))
    );
    assert_eq!(
        fixture.action(&format!("{create_multi} COUNTERS bounded")),
        create_multi_primary(Conflict::Lww, Replicas::Count(0), Counters::Bounded)
    );
    assert_eq!(
        fixture.error(&format!("{create_multi} COUNTERS x")),
        "ERR COUNTERS must be one of sum, bounded"
    );
    assert_eq!(
        fixture.error(&format!("{create_multi} CONFLICT x")),
        "ERR CONFLICT must be one of lww, siblings"
    );
    assert_eq!(fixture.error(&format!("{create_multi} REPLICAS")), "ERR REPLICAS has no value");
    assert!(
        fixture.error("KEYSPACE DROP a: b:").starts_with("ERR the two prefixes differ, nothing was dropped")
    );
    assert_eq!(fixture.action("KEYSPACE DROP cart: cart:"), Action::Change(Change::DropKeyspace { prefix }));
    assert_eq!(fixture.error("KEYSPACE INFO cart:"), "ERR no keyspace with prefix 'cart:'");
    assert_eq!(fixture.error("KEYSPACE ALTER cart: STRATEGY raft"), "ERR no keyspace with prefix 'cart:'");
    let create = |options: PrimaryReplica| {
        let policy = Policy::PrimaryReplica { number: 0, options };
        Action::Change(Change::CreateKeyspace {
            prefix: Bytes::from_static(b"p:"),
            policy,
            read: None,
            regions: None,
        })
    };
    let with_ack = |level| PrimaryReplica { is_min_automatic: true, ..PrimaryReplica::new(level) };
    for (words, options) in [
        ("ACK async", with_ack(Acknowledgement::Async)),
        ("ack SEMI-SYNC 2", with_ack(Acknowledgement::SemiSync(2))),
        (
            "ACK sync MIN-IN-SYNC 2",
            PrimaryReplica { min_in_sync: 2, ..PrimaryReplica::new(Acknowledgement::Sync) },
        ),
        ("GROUPS 1 ACK async", PrimaryReplica { groups: 1, ..with_ack(Acknowledgement::Async) }),
        (
            "REPLICAS 2 ACK semi-sync 1 MAX-LAG-MS 500 MAX-LAG-BYTES 1000",
            PrimaryReplica {
                replicas: 2,
                max_lag_ms: 500,
                max_lag_bytes: 1000,
                ..with_ack(Acknowledgement::SemiSync(1))
            },
        ),
    ] {
        let command = format!("KEYSPACE CREATE p: STRATEGY primary-replica {words}");
        assert_eq!(fixture.action(&command), create(options), "{words}");
    }
    for (words, refusal) in [
        ("", "ERR an acknowledgement level is required"),
        ("ACK", "ERR ACK has no value"),
        ("ACK often", "ERR ACK must be one of async, "),
        ("ACK semi-sync", "ERR ACK semi-sync takes the number of replicas"),
        ("ACK semi-sync 0", "ERR ACK semi-sync takes the number of replicas"),
        ("ACK sync MIN-IN-SYNC two", "ERR the value of MIN-IN-SYNC is not a number: 'two'"),
        ("ACK sync GROUPS 0", "ERR GROUPS must be at least 1"),
        ("ACK sync R 2", "ERR R does not apply to primary-replica"),
    ] {
        let text = fixture.error(format!("KEYSPACE CREATE p: STRATEGY primary-replica {words}").trim());
        assert!(text.starts_with(refusal), "{words}: {text}");
    }
    assert_eq!(field(&fixture.reply("KEYSPACE OF anything"), "strategy"), &Value::bulk("raft"));
    let Value::Array(keyspaces) = fixture.reply("KEYSPACE LIST") else { panic!("a list") };
    assert_eq!(keyspaces.len(), 1);
}

#[test]
fn import_rejects_merged_keyspaces_and_overlapping_imports() {
    let mut fixture = Fixture::new(&[]);
    let view = fixture.context.cluster.clone();
    let mut catalogue = (*consort_state::cluster_view::testing::catalogue(6)).clone();
    let options = MultiPrimary {
        conflict: Conflict::Lww,
        replicas: Replicas::Count(0),
        counters: Counters::Sum,
        groups: 0,
    };
    let raft = Keyspace::default();
    let merged = Keyspace { policy: Policy::MultiPrimary { number: 1, options }, created_epoch: 1 };
    let keyspaces = [("a:", &raft), ("a:b:", &raft), ("m:", &raft), ("m:likes:", &merged)];
    catalogue.keyspaces.extend(keyspaces.map(|(prefix, keyspace)| (prefix.into(), keyspace.clone())));
    let placement = Arc::new(catalogue.placement());
    view.set_catalogue(Arc::new(catalogue), placement, view.state().nodes.clone());
    for prefix in ["m:likes:", "m:", ""] {
        let refusal = fixture.error(&format!("KEYSPACE IMPORT {prefix} FROM redis://h"));
        assert!(
            refusal.contains("'m:likes:', whose strategy multi-primary does not support imports"),
            "{refusal}"
        );
    }
    let Action::Import(import) = fixture.action("KEYSPACE IMPORT a: FROM redis://h") else {
        panic!("the import should start")
    };
    assert!(fixture.error("REPLICAOF NO ONE").contains("KEYSPACE IMPORT <prefix> STOP"));
    for prefix in ["a:", "a:b:"] {
        let refusal = fixture.error(&format!("KEYSPACE IMPORT {prefix} FROM redis://h"));
        assert!(refusal.contains("an import of the prefix 'a:' is running"), "{refusal}");
    }
    for words in ["STOP", "STOP NOW"] {
        assert!(matches!(fixture.action(&format!("KEYSPACE IMPORT a: {words}")), Action::StopImport(_)));
    }
    // The keyspace may be dropped and recreated through another node.
    let mut catalogue = (**view.state().catalogue.as_ref().expect("the catalogue is loaded")).clone();
    assert!(import.has_keyspace(&catalogue));
    catalogue.keyspaces.insert("a:".into(), Keyspace { created_epoch: 9, ..raft.clone() });
    assert!(!import.has_keyspace(&catalogue));
    catalogue.keyspaces.remove(&b"a:"[..]);
    assert!(!import.has_keyspace(&catalogue));
}

#[test]
fn consort_status_is_a_map_of_nodes_partitions_and_counters() {
    let mut fixture = Fixture::new(&[]);
    fixture.context.cluster.set_status(vec![status(0, Some(1))], consort_types::Time::default());
    let reply = fixture.reply("CONSORT STATUS");
    let (Value::Array(nodes), Value::Array(partitions)) =
        (field(&reply, "nodes"), field(&reply, "partitions"))
    else {
        panic!("expected arrays")
    };
    assert_eq!((nodes.len(), partitions.len()), (3, 6));
    let replica = field(&partitions[0], "replica");
    assert_eq!(field(replica, "role"), &Value::bulk("leader"));
    assert_eq!(field(replica, "digest"), &Value::bulk(format!("{:032x}", 77)));
    assert_eq!(field(&partitions[1], "replica"), &Value::Null);
    assert_eq!(field(field(&reply, "counters"), "led"), &Value::Integer(1));
}

/// Profiles serve clients that cannot send Consort's own commands.
#[test]
fn database_number_selects_a_profile() {
    let profiles = "1 consistency=session, 7 consistency=bounded:100 ack=sync r=1 w=all";
    let mut fixture = Fixture::new(&[("select.profiles", profiles)]);
    for (number, level) in [(7, "bounded 100"), (1, "session"), (0, "default")] {
        assert_eq!(fixture.reply(&format!("SELECT {number}")), Value::OK);
        assert_eq!(fixture.reply("CLIENT CONSISTENCY"), Value::bulk(level));
    }
    assert_eq!(fixture.error("SELECT 16"), "ERR DB index is out of range");
    // Each explicit client setting overrides the profile's.
    fixture.reply("SELECT 7");
    assert_eq!(fixture.reply("CLIENT QUORUM R 2"), Value::OK);
    assert_eq!(fixture.reply("CLIENT CONSISTENCY EVENTUAL"), Value::OK);
    let quorum = Quorum { read: Some(Level::Count(2)), write: Some(Level::All) };
    let session = &fixture.session;
    assert_eq!(
        (session.consistency(), session.acknowledgement(), session.quorum()),
        (Some(Consistency::Eventual), Some(Acknowledgement::Sync), Some(quorum))
    );
    fixture.reply("SELECT 0");
    assert_eq!(fixture.session.acknowledgement(), None);
    assert_eq!(fixture.session.consistency(), Some(Consistency::Eventual));
    let twice = "1 consistency=session,1 r=1";
    for wrong in [
        "",
        "1",
        "1 ",
        "0 r=1",
        twice,
        "1 consistency=fast",
        "1 consistency=bounded",
        "1001 r=1",
        "1=session",
        "1 w=0",
    ] {
        let flags = [("select.profiles".to_owned(), wrong.to_owned())];
        assert!(load(Sources { flags: &flags, ..Sources::default() }).is_err(), "{wrong}");
    }
}
