//! How a command was used, and whether a policy would refuse that use.

use std::borrow::Cow;
use std::fmt;

use consort_cluster::model::policy::Policy;
use consort_cluster::model::replica_set::Counters;
use consort_data::Command;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Use {
    pub command: Cow<'static, str>,
    pub is_conditional: bool,
    pub span: Span,
}

/// How far apart the keys are that a command needs in one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Span {
    #[default]
    OneSlot,
    Slots,
    Prefixes,
}

const BLOCKING: [&str; 8] =
    ["blpop", "brpop", "blmove", "brpoplpush", "blmpop", "bzpopmin", "bzpopmax", "bzmpop"];

impl Use {
    pub fn plain(command: &'static str) -> Use {
        Use { command: command.into(), ..Use::default() }
    }

    /// Whether a keyspace with this policy, created in a cluster of `partitions`, would refuse it.
    pub fn is_refused_by(&self, policy: &Policy, partitions: u32) -> bool {
        let is_one_group = match policy {
            Policy::Leaderless { .. } => false,
            Policy::MultiPrimary { .. } => policy.groups() <= 1,
            _ => policy.groups() == 1 || (policy.groups() == 0 && partitions == 1),
        };
        let is_too_wide = match self.span {
            Span::OneSlot => false,
            Span::Slots => !is_one_group,
            Span::Prefixes => *policy != Policy::Raft,
        };
        let (name, command) = (&*self.command, Command::lookup(self.command.as_bytes()));
        let needs_order = name == "idempotent"
            || BLOCKING.contains(&name)
            || command.is_some_and(|command| command.group == "stream");
        is_too_wide
            || match policy {
                Policy::MultiPrimary { options, .. } if options.counters == Counters::Bounded => {
                    needs_order || command.is_some_and(sets_string_or_expiry)
                }
                Policy::MultiPrimary { .. } => needs_order,
                Policy::Leaderless { .. } => needs_order || self.is_conditional || name == "watch",
                _ => matches!(name, "siblings" | "resolve" | "rights"),
            }
    }
}

fn sets_string_or_expiry(command: &Command) -> bool {
    let counts =
        command.name.starts_with("incr") || command.name.starts_with("decr") || command.name.contains("del");
    matches!(command.name, "expire" | "pexpire" | "expireat" | "pexpireat")
        || (matches!(command.group, "string" | "bitmap") && !command.is_read() && !counts)
}

impl fmt::Display for Use {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let condition = if self.is_conditional { "(conditional)" } else { "" };
        let span = match self.span {
            Span::OneSlot => "",
            Span::Slots => "(cross-slot)",
            Span::Prefixes => "(cross-prefix)",
        };
        write!(f, "{}{condition}{span}", self.command.to_uppercase())
    }
}
