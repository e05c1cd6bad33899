//! Tests of configuration error messages and of the print-and-load round trip.

use crate::field::fields;
use crate::{Address, Config, ConfigError, Loaded, Sources, load};

const THREE_NODES: &str = r#"
name = "n2"
#extra
[[nodes]]
name = "n1"
client = "127.0.0.1:7001"
peer = "127.0.0.1:8001"
[[nodes]]
name = "n2"
client = "127.0.0.1:7002"
peer = "127.0.0.1:8002"
[[nodes]]
name = "n3"
client = "127.0.0.1:7003"
peer = "127.0.0.1:8003"
"#;

fn load_with(extra: &str) -> Result<Loaded, ConfigError> {
    load(Sources {
        file: Some(("consort.toml", &THREE_NODES.replace("#extra", extra))),
        ..Sources::default()
    })
}

fn problem(extra: &str) -> String {
    load_with(extra).expect_err("the configuration is invalid").to_string()
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

#[test]
fn defaults_are_valid_and_listen_on_advertised_addresses() {
    let Loaded { config, warnings } = load_with("").expect("valid");
    assert_eq!(warnings, Vec::<String>::new());
    assert_eq!((config.partitions, config.replication_factor, config.workers), (None, 3, None));
    assert_eq!(config.listen_client, Address::loopback(7002));
    assert_eq!(config.listen_peer, Address::loopback(8002));
}

#[test]
fn unlisted_node_takes_its_addresses_from_the_founders_pattern_or_its_listeners() {
    let load_as = |nodes: &str, listen: &str| {
        let (client, peer) = (format!("{listen}:1"), format!("{listen}:2"));
        let flags = [("nodes", nodes), ("name", "db-7"), ("listen.client", &client), ("listen.peer", &peer)];
        load(Sources { flags: &pairs(&flags), ..Sources::default() }).map(|loaded| loaded.config)
    };
    let named = "db-0=db-0.db:6379/db-0.db:7379,db-1=db-1.db:6379/db-1.db:7379";
    let config = load_as(named, "0.0.0.0").expect("valid");
    assert_eq!((config.myself().peer.to_string().as_str(), config.nodes.len()), ("db-7.db:7379", 2));
    assert!(config.check_founding().unwrap_err().to_string().contains("not a founder"));
    let printed = config.to_toml(false, true);
    assert_eq!(load(Sources { file: Some(("f", &printed)), ..Sources::default() }).unwrap().config, config);

    let numbered = "db-0=192.0.2.1:6379/192.0.2.1:7379";
    assert_eq!(load_as(numbered, "192.0.2.7").unwrap().myself().client.to_string(), "192.0.2.7:1");
    assert!(load_as(numbered, "[::]").unwrap_err().to_string().contains("others can reach"));
}

#[test]
fn only_a_single_node_with_a_peer_port_on_loopback_is_alone() {
    let is_alone = |flags: &[(&str, &str)]| {
        load(Sources { flags: &pairs(flags), ..Sources::default() }).expect("valid").config.is_alone()
    };
    assert!(is_alone(&[]) && is_alone(&[("listen.client", ":6379")]));
    let (local, remote) = (("nodes", "a=a:1/127.0.0.1:2"), ("nodes", "a=a:1/a:2"));
    assert!(is_alone(&[local]));
    assert!(!is_alone(&[local, ("listen.peer", ":2")]));
    assert!(!is_alone(&[remote, ("listen.peer", "2")]));
    assert!(!is_alone(&[local, ("name", "b"), ("listen.client", "3"), ("listen.peer", "4")]));
    assert!(!load_with("").expect("valid").config.is_alone());
}

#[test]
fn default_is_a_single_node_cluster() {
    let config = load(Sources::default()).expect("valid").config;
    assert_eq!(config.nodes.len(), 1);
    assert_eq!(config.replication_factor, 1);
    assert_eq!(config.myself().client, Address::loopback(7000));
}

#[test]
fn flags_override_environment_which_overrides_file() {
    let environment = pairs(&[("CONSORT_PARTITIONS", "5"), ("CONSORT_WORKERS", "4"), ("HOME", "/root")]);
    let flags = pairs(&[("workers", "3")]);
    let text = format!("partitions = 7\nworkers = 2\ncluster = \"file\"\n{THREE_NODES}");
    let config = load(Sources { file: Some(("f", &text)), environment: &environment, flags: &flags })
        .expect("valid")
        .config;
    assert_eq!((config.cluster.as_str(), config.partitions, config.workers), ("file", Some(5), Some(3)));
}

#[test]
fn former_names_are_refused_with_the_present_ones() {
    use super::field::env_name;
    for (former, name) in [
        ("reads.hot", "reads.replica_threshold"),
        ("membership.moves_at_once", "membership.concurrent_moves"),
    ] {
        assert_eq!(problem(&format!("{former} = 7")), format!("consort.toml: {former} is now named {name}"));
        let (flags, environment) = (pairs(&[(former, "7")]), pairs(&[(&env_name(former), "7")]));
        let refusal = |sources| load(sources).expect_err("the name is refused").to_string();
        assert!(refusal(Sources { flags: &flags, ..Sources::default() }).ends_with(name));
        assert!(
            refusal(Sources { environment: &environment, ..Sources::default() }).ends_with(&env_name(name))
        );
    }
    let config =
        load_with("reads.replica_threshold = 7\nmembership.concurrent_moves = 4").expect("valid").config;
    assert_eq!((config.read_replica_threshold, config.membership.concurrent_moves), (7, 4));
}

#[test]
fn workers_follow_the_processors() {
    for (processors, workers) in [(1, 1), (2, 1), (4, 3), (64, 8)] {
        let loaded = load_with(&format!("development.processors = {processors}"));
        assert_eq!(loaded.expect("valid").config.workers(), workers);
    }
}

#[test]
fn layout_follows_the_founders_unless_it_is_set() {
    let layout = |founders: u16, settings: &str, last_founder: &str| {
        let nodes = (1..=founders).map(|number| {
            let [client, peer] = [7000, 8000].map(|base| format!("127.0.0.1:{}", base + number));
            format!("[[nodes]]\nname = 'n{number}'\nclient = '{client}'\npeer = '{peer}'\n")
        });
        let text = format!("name = 'n1'\n{settings}\n{}{last_founder}", String::from_iter(nodes));
        let config = load(Sources { file: Some(("f", &text)), ..Sources::default() }).expect("valid").config;
        (config.founding_partitions(), config.replication_factor)
    };
    let defaults =
        [(1, 1, 1), (2, 1, 2), (3, 1, 3), (4, 1, 3), (5, 1, 5), (6, 12, 3), (7, 14, 3), (25, 50, 3)];
    for (founders, partitions, replicas) in defaults {
        for settings in ["", "partitions = 'auto'", "workers = 3", "development.processors = 16"] {
            assert_eq!(layout(founders, settings, ""), (partitions, replicas), "{founders}: {settings}");
        }
    }
    for (founders, settings, expected) in [
        (3, "replication_factor = 1", (1, 1)),
        (3, "partitions = 12", (12, 3)),
        (5, "replication_factor = 3", (1, 3)),
        (5, "partitions = 1", (1, 5)),
        (5, "partitions = 12", (12, 3)),
        (6, "partitions = 1", (1, 3)),
    ] {
        assert_eq!(layout(founders, settings, ""), expected, "{founders}: {settings}");
    }
    assert_eq!(layout(5, "", "weight = 0"), (1, 3));
}

#[test]
fn error_names_field_value_and_accepted_values() {
    assert_eq!(
        problem("partitions = 0"),
        "consort.toml: partitions is \"0\"; accepted: auto, or a number from 1 to 16384"
    );
    let environment = pairs(&[("CONSORT_TIMING_HEARTBEAT", "60")]);
    let error = load(Sources { file: Some(("f", THREE_NODES)), environment: &environment, flags: &[] });
    assert_eq!(
        error.expect_err("the unit is missing").to_string(),
        "CONSORT_TIMING_HEARTBEAT is \"60\"; accepted: a duration from 5ms to 20s (a duration needs a unit such \
         as ms, s, m, h or d)"
    );
    let flags = pairs(&[("limits.bulk_bytes", "1TB")]);
    let error = load(Sources { file: Some(("f", THREE_NODES)), environment: &[], flags: &flags });
    assert_eq!(
        error.expect_err("the size is too large").to_string(),
        "--set limits.bulk_bytes is \"1TB\"; accepted: a size from 1KiB to 512MiB"
    );
    assert_eq!(
        problem("workers = [1]"),
        "consort.toml: workers is [1]; accepted: auto, or a number from 1 to 256"
    );
    assert_eq!(
        problem("[storage]\nsegment_bytes = 1000001"),
        "consort.toml: storage.segment_bytes is \"1000001\"; accepted: a multiple of 4KiB from 64KiB to 4GiB"
    );
    assert_eq!(problem("timing = 5"), "consort.toml: timing is 5; accepted: a section [timing]");
    assert_eq!(
        problem("membership.replace_after = \"2999ms\""),
        "consort.toml: membership.replace_after is \"2999ms\"; accepted: a duration of 3s or more, 0 for never"
    );
}

#[test]
fn an_unknown_field_suggests_the_nearest() {
    assert_eq!(problem("partition = 3"), "consort.toml: unknown field partition; did you mean partitions?");
    assert_eq!(
        problem("heartbeat = \"1s\""),
        "consort.toml: unknown field heartbeat; did you mean timing.heartbeat?"
    );
    assert_eq!(
        problem("[limits]\nmax_client = 3"),
        "consort.toml: unknown field limits.max_client; did you mean limits.max_clients?"
    );
    let flags = pairs(&[("worker", "1")]);
    let error = load(Sources { file: None, environment: &[], flags: &flags }).expect_err("unknown");
    assert_eq!(error.to_string(), "unknown field --set worker; did you mean workers?");
}

/// A client that times out first never sees `UNKNOWN`, and may retry the write.
#[test]
fn default_request_timeout_is_below_client_timeouts() {
    let redis_py = std::time::Duration::from_secs(5);
    assert!(load_with("").expect("valid").config.timing.request_timeout < redis_py * 9 / 10);
}

#[test]
fn an_unknown_environment_variable_is_only_a_warning() {
    let environment = pairs(&[
        ("CONSORT_PORT", "6379"),
        ("CONSORT_CONFIG", "x"),
        ("CONSORT_ADDR", "x"),
        // Kubernetes sets these for a Service named consort-admin.
        ("CONSORT_ADMIN_SERVICE_HOST", "10.0.0.1"),
        ("CONSORT_ADMIN_PORT", "tcp://10.0.0.1:80"),
        ("CONSORT_ADMIN_PORT_80_TCP_ADDR", "10.0.0.1"),
    ]);
    let loaded = load(Sources { file: None, environment: &environment, flags: &[] }).expect("valid");
    assert_eq!(loaded.warnings.len(), 1);
    assert!(loaded.warnings[0].contains("CONSORT_PORT"), "{:?}", loaded.warnings);
}

#[test]
fn own_zone_overrides_the_listed_one_and_leaves_the_founders_alike() {
    let mut plain = load_with("").expect("valid").config;
    let zoned = load_with("zone = \"b\"").expect("valid").config;
    assert_eq!(zoned.nodes, plain.nodes);
    plain.nodes[1].zone = "a".into();
    assert_eq!(plain.own_zone(), "a");
    assert_eq!(Config { nodes: plain.nodes, ..zoned }.own_zone(), "b");
    assert!(problem("zone = \"a b\"").contains("zone is \"a b\"; accepted"));
}

#[test]
fn all_problems_are_reported_at_once() {
    let text = problem("partitions = -1\nworkers = \"many\"\nlog = \"loud\"");
    assert_eq!(text.lines().count(), 3, "{text}");
}

#[test]
fn cross_field_errors_show_the_arithmetic() {
    assert_eq!(
        problem("[timing]\nelection_timeout = \"100ms\""),
        "timing.election_timeout is 100ms and timing.heartbeat is 60ms; accepted: an election timeout of at least 3 \
         heartbeats, that is 180ms or more, or a heartbeat of 33ms or less"
    );
    assert!(problem("[limits]\nbulk_bytes = \"200MiB\"").contains("accepted: request_bytes of at least"));
    let warnings = load_with("replication_factor = 2").expect("allowed").warnings;
    assert_eq!(
        warnings,
        ["replication_factor is 2: a majority is 2, so 0 nodes may fail, no more than with 1"]
    );
}

#[test]
fn removed_settings_are_refused_with_advice() {
    for (name, value, advice) in [
        ("metrics.legacy", "no", "the changelog"),
        ("scan_scope", "node", "redis_mode"),
        ("ordered_pipelines", "auto", "redis_mode"),
        ("tokens.limit", "5", "tokens.retention"),
        ("membership.split_after", "1h", "NODE SETTING partitions"),
    ] {
        let (flags, environment) =
            (pairs(&[(name, value)]), pairs(&[(&super::field::env_name(name), value)]));
        let refusal = |sources| load(sources).expect_err("the setting is refused").to_string();
        for text in [
            problem(&format!("{name} = '{value}'")),
            refusal(Sources { flags: &flags, ..Sources::default() }),
            refusal(Sources { environment: &environment, ..Sources::default() }),
        ] {
            assert!(text.contains("no longer exists; delete it") && text.contains(advice), "{text}");
        }
    }
}

#[test]
fn contradictory_client_settings_are_refused() {
    for (text, expected) in [
        ("redirect = 'always'", "redis_mode is standalone"),
        ("sentinel.port_offset = 65000", "accepted: an offset of at most"),
        ("sentinel.port_offset = 9\nsentinel.name = ''", "sentinel.name is empty"),
        ("sentinel.password = 'x'", "applies only to the Sentinel port"),
    ] {
        assert!(problem(text).contains(expected), "{text}");
    }
}

#[test]
fn replication_factor_is_checked_only_when_founding() {
    let founder = load_with("replication_factor = 3").expect("valid").config;
    assert_eq!(founder.check_founding(), Ok(()));
    let alone = "replication_factor = 3\n[[nodes]]\nname = \"n4\"\nclient = \"a:1\"\npeer = \"a:2\"";
    let joiner = load(Sources { file: Some(("f", alone)), ..Sources::default() }).expect("valid").config;
    assert_eq!(
        joiner.check_founding().expect_err("too few nodes").to_string(),
        "replication_factor is 3, but [[nodes]] has 1 entries; accepted: 1 to 1, or more nodes"
    );
}

#[test]
fn nodes_are_checked() {
    let file = |text: &str| {
        load(Sources { file: Some(("f", text)), ..Sources::default() })
            .expect_err("the configuration is invalid")
            .to_string()
    };
    assert_eq!(
        file(&THREE_NODES.replacen("name = \"n2\"", "name = \"n4\"", 1)),
        "name is \"n4\"; accepted: one of the names under [[nodes]]: n1, n2, n3 (the nearest is n1), or a new \
         name if listen.client and listen.peer are addresses that others can reach"
    );
    assert_eq!(
        file(&THREE_NODES.replacen("name = \"n2\"", "", 1)),
        "name is not set; accepted: one of the names under [[nodes]]: n1, n2, n3"
    );
    assert!(
        file(&THREE_NODES.replace("8003", "7001"))
            .contains("peer of node n3 is 127.0.0.1:7001, which is also client")
    );
    assert!(file(&THREE_NODES.replace("\"n3\"", "\"n1\"")).contains("two entries of nodes have the name n1"));
    assert_eq!(
        file(&THREE_NODES.replace("127.0.0.1:8003", "8003")),
        "f: peer of entry 3 of nodes is \"8003\"; accepted: an address such as \"10.0.0.1:7000\""
    );
    assert_eq!(
        file(&THREE_NODES.replace("peer = \"127.0.0.1:8003\"", "pear = 1")),
        "f: entry 3 of nodes has an unknown field pear; did you mean peer?\n\
         f: entry 3 of nodes has no peer; accepted: an address such as \"10.0.0.1:7000\""
    );
}

#[test]
fn nodes_in_one_line() {
    let flags = pairs(&[("nodes", "a=h1:1/h1:2, b=[::1]:3/h2:4"), ("name", "b")]);
    let config = load(Sources { file: None, environment: &[], flags: &flags }).expect("valid").config;
    assert_eq!(config.nodes[0].peer.to_string(), "h1:2");
    assert_eq!(config.listen_client.to_string(), "[::1]:3");
}

#[test]
fn printed_configuration_round_trips() {
    let text =
        "password = 'a\"b'\npeer_secret = \"s\"\nlog = \"info,consort=debug\"\n[tokens]\nretention = '7m'";
    let config = load_with(text).expect("valid").config;
    for explained in [false, true] {
        let printed = config.to_toml(explained, true);
        let again = load(Sources { file: Some(("printed", &printed)), ..Sources::default() });
        assert_eq!(again.expect("valid").config, config, "{printed}");
    }
    assert!(!config.to_toml(true, false).contains("a\\\"b"), "secrets stay hidden");
}

#[test]
fn every_field_is_documented_and_printable() {
    let config: Config = load_with("").expect("valid").config;
    for field in fields() {
        assert!(field.about.ends_with('.') && field.about.len() > 40, "{}", field.path);
        assert!(!(field.get)(&config).is_empty(), "{}", field.path);
    }
}

#[test]
fn the_reference_in_the_docs_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/configuration.md");
    let defaults = load(Sources::default()).expect("valid").config;
    let reference = crate::print::reference(&defaults);
    if std::env::var_os("CONSORT_WRITE_DOCS").is_some() {
        std::fs::write(path, &reference).expect("write the reference");
    }
    let written = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        written == reference,
        "regenerate it with CONSORT_WRITE_DOCS=1 cargo test -p consort-config reference"
    );
}

#[test]
fn values_and_names_may_be_spelled_as_people_type_them() {
    let expected = load_with(
        "maxmemory = '1536MiB'\nredis_mode = 'cluster'\nredirect = 'never'\ndisconnect_on_failover = 'yes'\n\
         maxmemory_policy = 'allkeys-lru'\nadmin.listen = '0.0.0.0:9001'\nreads.leases = 'yes'\n\
         limits.max_clients = 20000\nlimits.request_bytes = 64000000\ntiming.election_timeout = '500ms'\n\
         tokens.retention = '90m'",
    );
    let expected = expected.expect("valid").config;
    let typed = pairs(&[
        ("MaxMemory", "1.5GiB"),
        ("redis-mode", "Cluster"),
        ("redirect", "NEVER"),
        ("disconnect_on_failover", "true"),
        ("maxmemory-policy", "ALLKEYS_LRU"),
        ("admin.listen", ":9001"),
        ("reads.leases", "On\n"),
        ("limits.max_clients", "20_000"),
        ("limits.request_bytes", "64M"),
        ("Timing.election-timeout", "0.5s"),
        ("tokens.retention", "1h30m"),
    ]);
    let lines: Vec<String> = typed.iter().map(|(name, value)| format!("{name} = {value:?}")).collect();
    let variable = |name: &str| super::field::env_name(&name.replace('-', "_"));
    let environment: Vec<_> = typed.iter().map(|(name, value)| (variable(name), value.clone())).collect();
    let base = Sources { file: Some(("f", THREE_NODES)), ..Sources::default() };
    for loaded in [
        load_with(&lines.join("\n").replace("\"true\"", "true")),
        load(Sources { flags: &typed, ..base }),
        load(Sources { environment: &environment, ..base }),
    ] {
        assert_eq!(loaded.expect("valid").config, expected);
    }
    assert_eq!(load_with("admin.listen = false").expect("valid").config.listen_admin, None);
    assert_eq!(
        load_with("password = ' a '").expect("valid").config.password.current().as_deref(),
        Some(" a ")
    );
    assert!(problem("workers = 1\nWORKERS = 2").contains("workers is set twice"));
}

/// Covers fields that are added later, too.
#[test]
fn every_word_ignores_case_and_every_switch_takes_a_boolean() {
    let defaults = load(Sources::default()).expect("valid").config;
    for field in fields() {
        let default = (field.get)(&defaults).trim_matches('"').to_owned();
        let accepts = field.accepts.to_string();
        let is_word = accepts.split([' ', ',']).any(|word| word == default && !word.is_empty());
        let boolean = [("yes", "TRUE"), ("no", "False")].into_iter().find(|(word, _)| *word == default);
        for value in boolean
            .map(|(_, value)| value.to_owned())
            .into_iter()
            .chain(is_word.then(|| default.to_uppercase()))
        {
            let flags = pairs(&[(field.path, &value)]);
            let config = load(Sources { flags: &flags, ..Sources::default() }).expect(field.path).config;
            assert!((field.get)(&config).trim_matches('"').eq_ignore_ascii_case(&default), "{}", field.path);
        }
    }
}

#[test]
fn malformed_quantities_get_their_reason() {
    for (line, reason) in [
        ("maxmemory = -1", "cannot be negative"),
        ("maxmemory = 0.5", "whole number of bytes"),
        ("maxmemory = '1,5GiB'", "comma is ambiguous"),
        ("hints.bytes = '99999999999TiB'", "too large"),
        ("timing.commit_delay = '500us'", "whole number of milliseconds"),
        ("limits.idle_timeout = 300", "needs a unit"),
        ("admin.listen = 'localhost'", "a port from 1 to 65535"),
    ] {
        assert!(problem(line).contains(reason), "{}", problem(line));
    }
}

#[test]
fn unknown_names_get_only_plausible_advice() {
    for (line, advice) in [
        ("requirepass = 'x'", "unknown field requirepass; it is a Redis setting: use password"),
        ("port = 6379", "use listen.client"),
        ("appendonly = true", "there is no equivalent: writes are synced"),
        ("hz = 10", "Redis' internals"),
        ("[timing]\nworkers = 1", "did you mean workers? In a file it belongs above the first section"),
        ("colour = 1", "unknown field colour; consort config --explain lists the fields"),
    ] {
        assert!(problem(line).contains(advice), "{}", problem(line));
    }
    let environment = pairs(&[("CONSORT_REQUIREPASS", "x")]);
    let loaded = load(Sources { environment: &environment, ..Sources::default() }).expect("valid");
    assert!(loaded.warnings[0].ends_with("use password"), "{:?}", loaded.warnings);
}

#[test]
fn a_redis_conf_is_explained_without_its_values() {
    let text =
        "# Redis\nbind 0.0.0.0\nPORT 6379\nrequirepass hunter2=\nsave 60 1\nsave 9 9\nhunter2\nmaxmemory 1gb";
    let ConfigError(lines) =
        load(Sources { file: Some(("f", text)), ..Sources::default() }).expect_err("not TOML");
    assert!(lines[0].starts_with("f: this is a Redis configuration"), "{lines:?}");
    let starts =
        ["bind, port: use listen.client", "requirepass: use password", "save: there is no", "maxmemory: use"];
    for (line, start) in lines[1..].iter().zip(starts) {
        assert!(line.starts_with(&format!("f: {start}")), "{line}");
    }
    assert_eq!(lines[5..], ["f: no equivalent is known for the settings on lines 7"]);
    assert!(!lines.concat().contains("hunter2"));
}
