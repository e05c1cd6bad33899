//! Which commands are advised. `tests/it/growth.rs` runs such commands.

use super::advice::{Adviser, Keyspace, Sample};
use super::{Growth, Use};

fn keyspace(prefix: &str) -> Keyspace {
    Keyspace { prefix: prefix.into(), read: "strong".into(), ..Keyspace::default() }
}

/// Each of `uses` lists the prefixes of one command.
fn advised(keyspaces: Vec<Keyspace>, uses: &[&str], large: &str) -> String {
    let used = |prefixes: &&str| Use {
        command: String::new(),
        prefixes: prefixes.split(' ').map(String::from).collect(),
        more_prefixes: false,
        after_split: String::new(),
    };
    let growth = Growth {
        automatic: false,
        outgrown: true,
        summary: String::new(),
        cross_slot_uses: uses.iter().map(used).collect(),
    };
    let samples = [(large, 100 << 20), ("small:", 2 << 20)].map(|(prefix, bytes)| Sample {
        prefix: prefix.into(),
        bytes,
        is_cross_prefix: false,
    });
    let advice = Adviser { ctl: "ctl".into(), keyspaces }.on_prefixes(&growth, &samples);
    advice.into_iter().flat_map(|advice| advice.commands).collect()
}

#[test]
fn no_command_parts_keys_that_may_be_used_together() {
    let create = |groups| format!("ctl keyspace create app: --strategy raft --groups {groups} --adopt");
    assert_eq!(advised(vec![keyspace("")], &["job: queue:"], "app:cart:"), create(12));
    assert_eq!(advised(vec![keyspace("")], &["job: queue:", "app:"], "app:cart:"), create(1));
    for uses in [&["app:", "app: job:"][..], &["app"], &[""]] {
        assert_eq!(advised(vec![keyspace("")], uses, "app:cart:"), "", "{uses:?}");
    }
    for nested in ["app:cart:", "app:user:"] {
        assert_eq!(advised(vec![keyspace(""), keyspace(nested)], &["app:"], "app:cart:"), "", "{nested}");
    }
}

#[test]
fn no_command_lifts_a_limit_or_names_other_keys() {
    let limited = |prefix| Keyspace { has_limit: true, ..keyspace(prefix) };
    assert_eq!(advised(vec![limited("")], &[], "app:"), "");
    assert_eq!(
        advised(vec![limited(""), limited("app:")], &[], "app:"),
        "ctl keyspace alter app: --groups 12"
    );
    for prefix in ["", "a\nb:", r"\xff:"] {
        assert_eq!(advised(vec![keyspace("")], &[], prefix), "", "{prefix}");
    }
}

#[test]
fn keyspaces_made_by_growth_return_only_to_a_single_partition() {
    let made = |prefix, has_limit| Keyspace { is_made_by_growth: true, has_limit, ..keyspace(prefix) };
    let adviser = Adviser {
        ctl: "ctl".into(),
        keyspaces: vec![keyspace(""), made("a:", false), made("b:", true), keyspace("c:")],
    };
    let [unsplit, split] =
        [true, false].map(|is_unsplit| adviser.on_keyspaces_made_by_growth(is_unsplit).unwrap());
    assert_eq!(
        unsplit.commands,
        ["ctl keyspace drop a: --keep-keys", "ctl keyspace alter b: --groups default"]
    );
    assert!(split.commands.is_empty() && split.text.contains("'a:' 'b:' for"), "{split:?}");
}
