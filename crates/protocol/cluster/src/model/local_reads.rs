//! The keyspace option `LOCAL-READS`: which followers of a `raft` group ask for a read lease.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LocalReads {
    /// Those near the leader, while their reads clearly outnumber the group's writes.
    #[default]
    Auto,
    /// Every one that has recently served a strong read.
    All,
    No,
}

impl LocalReads {
    pub fn name(self) -> &'static str {
        match self {
            LocalReads::Auto => "auto",
            LocalReads::All => "all",
            LocalReads::No => "no",
        }
    }

    pub fn parse(word: &[u8]) -> Option<LocalReads> {
        let all = [LocalReads::Auto, LocalReads::All, LocalReads::No];
        all.into_iter().find(|mode| word.eq_ignore_ascii_case(mode.name().as_bytes()))
    }
}
