//! Per-connection overrides of keyspace options: consistency level, acknowledgement level and leaderless
//! quorums.
//!
//! A client sets them with `CLIENT CONSISTENCY`, `CLIENT ACK` and `CLIENT QUORUM`. For clients limited to
//! Redis commands, a database number (`select.profiles`) or a user (`ACL SETUSER`) can carry them as the
//! rules `consistency=`, `ack=`, `r=` and `w=`. The client's own setting takes precedence over the
//! database's, and that over the user's.

use bytes::Bytes;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::replica_set::{Level, Quorum};
use consort_raft::group::Acknowledgement;

use crate::InvalidRule;

/// A set of overrides. `None` leaves the keyspace's option in force.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Profile {
    pub consistency: Option<Consistency>,
    pub acknowledgement: Option<Acknowledgement>,
    pub quorum: Quorum,
}

impl Profile {
    pub fn rules(&self) -> impl Iterator<Item = String> {
        let to_rule_value = |name: String| name.to_ascii_lowercase().replace(' ', ":");
        let consistency =
            self.consistency.map(|level| format!("consistency={}", to_rule_value(level.name())));
        let acknowledgement = self
            .acknowledgement
            .map(|acknowledgement| format!("ack={}", to_rule_value(acknowledgement.name())));
        let read = self.quorum.read.map(|level| format!("r={}", to_rule_value(level.name())));
        let write = self.quorum.write.map(|level| format!("w={}", to_rule_value(level.name())));
        [consistency, acknowledgement, read, write].into_iter().flatten()
    }

    pub fn quorum(&self) -> Option<Quorum> {
        (self.quorum != Quorum::default()).then_some(self.quorum)
    }

    /// Applies one rule.
    pub fn set(&mut self, rule: &[u8]) -> Result<(), InvalidRule> {
        let text = std::str::from_utf8(rule).map_err(|_| "Syntax error")?;
        let (name, value) = text.split_once('=').ok_or("Syntax error")?;
        let rules: Vec<Bytes> =
            value.split(':').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let is_default = value.eq_ignore_ascii_case("default");
        let count = || match parse_quorum(value.as_bytes()) {
            _ if is_default => Ok(None),
            Some(level) => Ok(Some(level)),
            None => Err("r= and w= take a number of replicas, one, quorum, all, local-quorum or default"),
        };
        match &name.to_ascii_lowercase()[..] {
            "consistency" if is_default => self.consistency = None,
            "consistency" => match parse_consistency(&rules) {
                Some((level, consumed)) if consumed == rules.len() => self.consistency = Some(level),
                _ => {
                    return Err(
                        "consistency= takes strong, bounded:<ms>, session, eventual or default".into()
                    );
                }
            },
            "ack" if is_default => self.acknowledgement = None,
            "ack" => match parse_ack_level(&rules) {
                Ok((acknowledgement, consumed)) if consumed == rules.len() => {
                    self.acknowledgement = Some(acknowledgement)
                }
                _ => return Err("ack= takes async, semi-sync:<replicas>, sync or default".into()),
            },
            "r" => self.quorum.read = count()?,
            "w" => self.quorum.write = count()?,
            _ => return Err("Syntax error".into()),
        }
        Ok(())
    }

    /// Fills unset fields from `other`.
    pub fn or(self, other: &Profile) -> Profile {
        Profile {
            consistency: self.consistency.or(other.consistency),
            acknowledgement: self.acknowledgement.or(other.acknowledgement),
            quorum: Quorum {
                read: self.quorum.read.or(other.quorum.read),
                write: self.quorum.write.or(other.quorum.write),
            },
        }
    }
}

/// The canonical spelling of an argument that is a keyword.
pub fn keyword(argument: &[u8]) -> String {
    consort_parse::word(&String::from_utf8_lossy(argument))
}

pub fn parse_quorum(word: &[u8]) -> Option<Level> {
    Level::parse(keyword(word).as_bytes())
}

/// Like [`Consistency::parse`], but the bound may also be a duration.
pub fn parse_consistency(words: &[Bytes]) -> Option<(Consistency, usize)> {
    let mut canonical = vec![Bytes::from(keyword(words.first()?))];
    let bound = words.get(1).and_then(|bound| consort_parse::milliseconds(str::from_utf8(bound).ok()?).ok());
    canonical.extend(bound.map(|ms| Bytes::from(ms.to_string())));
    Consistency::parse(&canonical)
}

/// Parses `async`, `semi-sync <n>` or `sync`, and returns the number of words consumed.
pub fn parse_ack_level(words: &[Bytes]) -> Result<(Acknowledgement, usize), InvalidRule> {
    let invalid = "ACK must be one of async, semi-sync <replicas>, sync";
    match keyword(words.first().ok_or(invalid)?).as_str() {
        "async" => return Ok((Acknowledgement::Async, 1)),
        "sync" => return Ok((Acknowledgement::Sync, 1)),
        "semi-sync" => {}
        _ => return Err(invalid.into()),
    }
    let copies = words.get(1).and_then(|bytes| consort_parse::number::<u32>(str::from_utf8(bytes).ok()?));
    let copies = copies
        .filter(|copies| *copies > 0)
        .ok_or("ACK semi-sync takes the number of replicas besides the primary: at least 1")?;
    Ok((Acknowledgement::SemiSync(copies), 2))
}
