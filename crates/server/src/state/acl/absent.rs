//! Commands and categories that Redis or Valkey have and this program has not. Rules of users may speak of them, as those of the people who come from there do:
//! such a rule says nothing, and is kept for when there is something to say.

/// The categories of Redis.
pub const CATEGORIES: &str = "admin bitmap blocking connection dangerous fast geo hash hyperloglog keyspace list pubsub \
    read scripting set slow sortedset stream string transaction write";

/// The commands of Redis 8.8 and Valkey 9.1 that are none here.
const COMMANDS: &str = "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop arring \
    arscan arseek arset bgrewriteaof bgsave clusterscan commandlog debug failover hexpire hexpireat hexpiretime \
    hgetex hotkeys hpersist hpexpire hpexpireat hpexpiretime hpttl hsetex httl lastsave lolwut migrate module \
    move pfdebug pfselftest replicaof restore-asking save slaveof swapdb \
    trimslots vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim \
    xcfgset xidmprecord xnack";

/// Subcommands of what there is here, that only Redis has.
const SUBCOMMANDS: &str = "acl|load acl|save client|pause client|unpause cluster|addslots \
    cluster|addslotsrange cluster|bumpepoch cluster|count-failure-reports cluster|delslots cluster|delslotsrange \
    cluster|failover cluster|flushslots cluster|forget cluster|meet cluster|migration cluster|replicate cluster|reset \
    cluster|saveconfig cluster|set-config-epoch cluster|setslot cluster|slot-stats cluster|syncslots config|rewrite \
    latency|doctor latency|graph latency|histogram latency|history memory|malloc-stats script|debug";

/// Is it a category of Redis?
pub fn has_category(name: &str) -> bool {
    CATEGORIES.split_ascii_whitespace().any(|known| known == name)
}

/// Is it a command that only others have, or a subcommand?
pub fn has_command(name: &str) -> bool {
    COMMANDS.split_ascii_whitespace().chain(SUBCOMMANDS.split_ascii_whitespace()).any(|known| known == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn none_of_them_is_a_command_here() {
        for name in COMMANDS.split_ascii_whitespace() {
            assert!(consort_data::Command::lookup(name.as_bytes()).is_none(), "{name}");
        }
    }
}
