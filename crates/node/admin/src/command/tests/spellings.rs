//! Tests that commands accept values as people type them, and explain the values that they reject.

use super::*;

fn fixture() -> Fixture {
    let fixture = Fixture::new(&[]);
    let cluster = &fixture.context.cluster;
    consort_state::cluster_view::testing::load_catalogue(cluster, cluster.state().nodes.clone());
    fixture
}

#[test]
fn keyspace_options_have_several_spellings() {
    let mut fixture = fixture();
    for (typed, released) in [
        (
            "Primary_Replica ACK semi_sync 1 MAX-LAG-BYTES 32mb max_lag_ms 1.5s READ bounded 0.5s",
            "primary-replica ACK semi-sync 1 MAX-LAG-BYTES 33554432 MAX-LAG-MS 1500 READ bounded 500",
        ),
        (
            "MULTI-PRIMARY MAXMEMORY 1.5GiB REPLICAS ALL_ZONES",
            "multi-primary MAXMEMORY 1536mb REPLICAS all-zones",
        ),
        ("leaderless SLOPPY true R LOCAL_QUORUM", "leaderless SLOPPY yes R local-quorum"),
    ] {
        let [typed, released] =
            [typed, released].map(|words| fixture.action(&format!("KEYSPACE CREATE a: STRATEGY {words}")));
        assert!(matches!(released, Action::Change(_)), "{released:?}");
        assert_eq!(typed, released);
    }
}

#[test]
fn keyspace_help_lists_every_option() {
    let mut fixture = fixture();
    let Value::Array(lines) = fixture.reply("KEYSPACE HELP") else { panic!("expected lines") };
    let error = fixture.error("KEYSPACE CREATE a: STRATEGY raft FAST");
    for name in error.split("accepted: ").nth(1).expect("lists the options").split(", ") {
        let is_usage =
            |line: &Value| matches!(line, Value::Simple(text) if text.starts_with(&format!("{name} ")));
        assert!(lines.iter().any(is_usage), "{name}");
    }
}

#[test]
fn settings_take_units() {
    let mut fixture = fixture();
    let line = "CONFIG SET timeout 1.5m request-timeout 0.5s slowlog-log-slower-than 2ms maxmemory 1.5GiB \
                cluster-redirect NEVER appendonly true dynamic-hz off local";
    assert_eq!(fixture.reply(line), Value::OK);
    for (name, value) in [
        ("timeout", "90"),
        ("request-timeout", "500"),
        ("slowlog-log-slower-than", "2000"),
        ("maxmemory", "1610612736"),
        ("cluster-redirect", "never"),
        ("dynamic-hz", "no"),
    ] {
        assert_eq!(field(&fixture.reply(&format!("CONFIG GET {name}")), name), &Value::bulk(value));
    }
    assert_eq!(fixture.reply("CONFIG SET slowlog-log-slower-than -1 LOCAL"), Value::OK);
    assert_eq!(fixture.reply("CLIENT CONSISTENCY BOUNDED 1m0.5s"), Value::OK);
    assert_eq!(fixture.reply("CLIENT CONSISTENCY"), Value::bulk("bounded 60500"));
    let Action::BuildChange(builder) = fixture.action("NODE SETTING REPLACE_AFTER 1h30m") else { panic!() };
    let change = builder.build(fixture.context.cluster.state().catalogue.as_ref().unwrap());
    assert!(matches!(change, Ok(Change::Settings(settings)) if settings.replace_after_ms == 5_400_000));
}

#[test]
fn errors_give_the_reason_or_the_equivalent() {
    let mut fixture = fixture();
    let create = "KEYSPACE CREATE a: STRATEGY primary-replica ACK sync";
    for (line, reason) in [
        (format!("{create} MAX-LAG-BYTES -1").as_str(), "cannot be negative"),
        (&format!("{create} MAX-LAG-MS 0.5"), "whole number of milliseconds"),
        (&format!("{create} MAXMEMORY 99999999999tb"), "too large"),
        (&format!("{create} READ strong READ session"), "READ is given twice"),
        ("NODE SETTING move-bytes-per-second 0.1", "whole number of bytes"),
        ("CONFIG SET timeout 500ms", "whole number of seconds"),
        ("CONFIG SET timeout -1", "must be between 0 and"),
        ("CONFIG SET maxmemory 1,5gb", "comma is ambiguous"),
        ("CONFIG SET port 1", "use listen.client"),
        ("CONFIG SET masterauth x", "peer_secret"),
        ("CONFIG SET timing.heartbeat 1s", "set in the configuration file"),
    ] {
        let error = fixture.error(line);
        assert!(error.contains(reason), "{line}: {error}");
    }
}
