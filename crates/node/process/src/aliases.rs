//! Standard names for released fields and settings. Output carries both names, and input accepts either.
//!
//! The rest of the code uses the released names. `docs/metrics.md` lists the pairs.

use consort_resp::Value;

/// Pairs of a released name and its standard name.
pub struct Aliases(&'static [(&'static str, &'static str)]);

/// Top-level `INFO` fields.
pub const INFO_FIELDS: Aliases = Aliases(&[
    ("goes_by_last_known", "serving_from_checkpoint"),
    ("read_copies", "read_replicas"),
    ("reads_taken_elsewhere", "reads_rerouted"),
]);

/// Fields in the `name=value,...` rows of `INFO consort`.
pub const ROW_FIELDS: Aliases = Aliases(&[
    ("away", "excluded"),
    ("handed_over", "handed_off"),
    ("held", "buffered"),
    ("in_sync_at_least", "smallest_in_sync"),
    ("kept", "retained"),
    ("kept_bytes", "retained_bytes"),
    ("not_everywhere", "unreplicated"),
    ("origin", "replica_id"),
    ("quiet", "quiesced"),
    ("stand_ins", "fallback_nodes"),
]);

/// Fields in the map replies of Consort's own commands.
const REPLY_FIELDS: Aliases = Aliases(&[
    ("away", "excluded"),
    ("changes_of_keyspaces_and_members", "catalogue_changes"),
    ("commands_elsewhere", "commands_ignored"),
    ("hears_nothing", "drops_incoming"),
    ("in_sync_at_least", "smallest_in_sync"),
    ("kept_by", "stored_on"),
    ("keys_elsewhere", "keys_ignored"),
    ("keys_left_out", "keys_skipped"),
    ("moves_at_once", "concurrent_moves"),
    ("partitions_wanted", "target_partitions"),
    ("quiet", "quiesced"),
    ("readers", "read_replicas"),
    ("sends_nothing", "drops_outgoing"),
    ("take_part", "member_count"),
    ("take_part_at_least", "smallest_active"),
]);

pub const CONFIG_FIELDS: Aliases = Aliases(&[
    ("membership.moves_at_once", "membership.concurrent_moves"),
    ("reads.hot", "reads.replica_threshold"),
]);

/// The names of `NODE SETTING`.
pub const NODE_SETTINGS: Aliases = Aliases(&[("moves-at-once", "concurrent-moves")]);

impl Aliases {
    pub fn standard(&self, name: &str) -> Option<&'static str> {
        self.0.iter().find(|(released, _)| *released == name).map(|(_, standard)| *standard)
    }

    /// Translates a standard name to its released one, and returns any other name unchanged.
    pub fn released<'a>(&self, name: &'a str) -> &'a str {
        self.0.iter().find(|(_, standard)| *standard == name).map_or(name, |(released, _)| released)
    }

    /// Builds a map reply. The standard names come last, so that released fields keep their positions.
    pub fn map(&self, fields: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
        let (mut entries, mut repeated) = (Vec::new(), Vec::new());
        for (name, value) in fields {
            repeated.extend(self.standard(name).map(|standard| (Value::bulk(standard), value.clone())));
            entries.push((Value::bulk(name), value));
        }
        entries.append(&mut repeated);
        Value::Map(entries)
    }
}

/// The standard name of a reply's field or of a cluster-wide setting, if `name` is its older alias.
pub fn standard_name(name: &str) -> Option<&'static str> {
    REPLY_FIELDS.standard(name).or(NODE_SETTINGS.standard(name))
}

/// Builds a map reply with text keys, and adds the standard names.
pub fn map(fields: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    REPLY_FIELDS.map(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_names_follow_the_released_fields() {
        let field = |name: &'static str, number| (Value::bulk(name), Value::Integer(number));
        assert_eq!(
            map([("away", Value::Integer(1)), ("groups", Value::Integer(2))]),
            Value::Map(vec![field("away", 1), field("groups", 2), field("excluded", 1)])
        );
    }

    #[test]
    fn every_alias_is_documented() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/metrics.md"))
            .unwrap();
        for table in [INFO_FIELDS, ROW_FIELDS, REPLY_FIELDS, CONFIG_FIELDS, NODE_SETTINGS] {
            for (released, standard) in table.0 {
                assert!(page.contains(&format!("| `{standard}` | `{released}` |")), "{standard}");
                assert_eq!(table.released(standard), *released, "{standard} is used twice");
            }
        }
    }
}
