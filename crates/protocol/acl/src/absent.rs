//! Commands and categories that Redis or Valkey have and Consort lacks. ACL rules migrated from those servers
//! may name them. Such a rule has no effect, but is kept in case the command is added later.

pub const CATEGORIES: &str = "admin bitmap blocking connection dangerous fast geo hash hyperloglog keyspace list pubsub \
    read scripting set slow sortedset stream string transaction write";

/// The commands of Redis 8.8 and Valkey 9.1 that Consort lacks.
const COMMANDS: &str = "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop arring \
    arscan arseek arset debug failover lolwut \
    pfdebug pfselftest \
    trimslots vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim \
    xidmprecord";

/// Their subcommands that are missing from commands that Consort has.
const SUBCOMMANDS: &str = "cluster|addslots \
    cluster|addslotsrange cluster|bumpepoch cluster|count-failure-reports cluster|delslots cluster|delslotsrange \
    cluster|failover cluster|flushslots cluster|forget cluster|meet cluster|migration cluster|replicate cluster|reset \
    cluster|saveconfig cluster|set-config-epoch cluster|setslot cluster|syncslots \
    module|load module|loadex module|unload script|debug client|capa \
    client|import-source cluster|cancelslotmigrations cluster|flushslot cluster|getslotmigrations cluster|migrateslots";

pub fn has_category(name: &str) -> bool {
    // Redis 8.8 has this category for its arrays. `ACL CAT` lists only those of Redis 7.
    name == "array" || CATEGORIES.split_ascii_whitespace().any(|known| known == name)
}

pub fn has_command(name: &str) -> bool {
    COMMANDS.split_ascii_whitespace().chain(SUBCOMMANDS.split_ascii_whitespace()).any(|known| known == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_commands_are_not_implemented() {
        for name in COMMANDS.split_ascii_whitespace() {
            assert!(consort_data::Command::lookup(name.as_bytes()).is_none(), "{name}");
        }
    }
}
