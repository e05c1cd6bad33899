//! The node's script cache, keyed by SHA1. `EVALSHA` is rewritten to `EVAL` here, so the leader of the keys
//! needs no cache.
//!
//! The cache is bounded client memory; the oldest scripts are evicted first, and clients send a script again
//! when they get `NOSCRIPT`. Nodes share it through `peer::script_exchange`.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use consort_data::Command;
use consort_data::script::{ScriptEnvelope, sha1_hex};
use consort_process::allocator;
use consort_process::charge::Charge;
use consort_process::sync::Mutex;
use consort_resp::Value;
use serde::{Deserialize, Serialize};

/// Memory for scripts from `SCRIPT LOAD`.
const LOADED_BYTES: usize = 32 << 20;
/// Memory for scripts from `EVAL`. It is separate so that one-off scripts cannot evict loaded ones.
const EVALUATED_BYTES: usize = 16 << 20;
/// The memory of a cache entry apart from its text.
const ENTRY_BYTES: usize = 256;

/// A script's SHA1 in lower-case hexadecimal.
pub type Name = Vec<u8>;

/// The command that brought a script into the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    Load,
    Eval,
}

#[derive(Debug, Default)]
pub struct ScriptCache {
    pools: Mutex<Pools>,
}

#[derive(Debug, Default)]
struct Pools {
    loaded: Pool,
    evaluated: Pool,
}

/// Scripts that share a memory limit.
#[derive(Debug, Default)]
struct Pool {
    texts: BTreeMap<Name, Bytes>,
    oldest_first: VecDeque<Name>,
    charge: Charge,
}

impl Pool {
    fn insert(&mut self, name: &[u8], text: &[u8], limit: usize) {
        if self.texts.contains_key(name) {
            return;
        }
        let _counts = allocator::defer_counts();
        // A copy, because the text is a slice of a larger read buffer.
        self.texts.insert(name.to_vec(), Bytes::copy_from_slice(text));
        self.oldest_first.push_back(name.to_vec());
        self.charge.add(text.len() + ENTRY_BYTES);
        while self.charge.bytes() > limit
            && let Some(evicted) = self.oldest_first.pop_front().and_then(|name| self.texts.remove(&name))
        {
            self.charge.set(self.charge.bytes() - evicted.len() - ENTRY_BYTES);
        }
    }
}

impl ScriptCache {
    /// Caches a script and returns its SHA1.
    pub fn insert(&self, text: &[u8], origin: Origin) -> String {
        let name = sha1_hex(text);
        let mut pools = self.pools.lock();
        match origin {
            Origin::Load => pools.loaded.insert(name.as_bytes(), text, LOADED_BYTES),
            Origin::Eval if pools.loaded.texts.contains_key(name.as_bytes()) => {}
            Origin::Eval => pools.evaluated.insert(name.as_bytes(), text, EVALUATED_BYTES),
        }
        name
    }

    /// Looks up a script by SHA1, ignoring case.
    pub fn get(&self, name: &[u8]) -> Option<(Bytes, Origin)> {
        let (name, pools) = (name.to_ascii_lowercase(), self.pools.lock());
        let find = |pool: &Pool, origin| Some((pool.texts.get(&name)?.clone(), origin));
        find(&pools.loaded, Origin::Load).or_else(|| find(&pools.evaluated, Origin::Eval))
    }

    pub fn contains(&self, name: &[u8]) -> bool {
        self.get(name).is_some()
    }

    /// Whether `name` is a well-formed SHA1 that is not cached.
    pub fn lacks(&self, name: &[u8]) -> bool {
        name.len() == 40 && !self.contains(name) && name.iter().all(u8::is_ascii_hexdigit)
    }

    /// The loaded scripts whose names follow `name`, in order, until they exceed `bytes`.
    pub fn loaded_after(&self, name: &[u8], bytes: usize) -> Vec<Bytes> {
        let (pools, mut taken) = (self.pools.lock(), 0);
        let following = pools.loaded.texts.range::<[u8], _>((Bound::Excluded(name), Bound::Unbounded));
        let page = following.map(|(_, text)| text.clone()).take_while(|text| {
            let has_room = taken < bytes;
            taken += text.len() + ENTRY_BYTES;
            has_room
        });
        page.collect()
    }

    /// The number of cached scripts and their size in bytes.
    pub fn size(&self) -> (usize, usize) {
        let Pools { loaded, evaluated } = &*self.pools.lock();
        (loaded.texts.len() + evaluated.texts.len(), loaded.charge.bytes() + evaluated.charge.bytes())
    }

    pub fn flush(&self) {
        *self.pools.lock() = Pools::default();
    }

    /// Rewrites `EVALSHA` as `EVAL`, or fails with `NOSCRIPT`, and caches the script of an `EVAL`.
    pub fn resolve_sha(
        &self,
        command: &'static Command,
        arguments: &mut [Bytes],
    ) -> Result<&'static Command, Value> {
        let full = match command.name {
            "evalsha" => "eval",
            "evalsha_ro" => "eval_ro",
            "eval" | "eval_ro" if ScriptEnvelope::has_header(&arguments[1]) => {
                return Err(Value::error(
                    "ERR Error compiling script (new function): user_script:1: unexpected symbol",
                ));
            }
            "eval" | "eval_ro" => {
                if arguments[1].len() <= consort_data::script::MAX_SCRIPT_BYTES {
                    self.insert(&arguments[1], Origin::Eval);
                }
                return Ok(command);
            }
            _ => return Ok(command),
        };
        let text = self.get(&arguments[1]).map(|(text, _)| text);
        arguments[1] = text.ok_or(Value::error("NOSCRIPT No matching script. Please use EVAL."))?;
        arguments[0] = Bytes::from_static(full.as_bytes());
        Ok(Command::lookup(full.as_bytes()).expect("EVAL is in the command table"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(scripts: &ScriptCache, name: &str, script: &str) -> Result<Vec<Bytes>, Value> {
        let mut arguments = [name, script, "0"].map(|word| Bytes::from(word.to_owned())).to_vec();
        let command = Command::lookup(name.as_bytes()).expect("a command");
        scripts.resolve_sha(command, &mut arguments).map(|_| arguments)
    }

    #[test]
    fn evaluated_script_is_cached() {
        let scripts = ScriptCache::default();
        let name = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
        assert!(resolved(&scripts, "EVALSHA", name).is_err_and(|error| error.is_error()));
        resolved(&scripts, "EVAL", "return 1").expect("EVAL needs no cache entry");
        for name in [name.to_owned(), name.to_uppercase()] {
            let full = ["eval", "return 1", "0"].map(Bytes::from);
            assert_eq!(resolved(&scripts, "EVALSHA", &name), Ok(full.to_vec()));
            assert!(scripts.contains(name.as_bytes()));
        }
        scripts.flush();
        assert!(!scripts.contains(name.as_bytes()));
    }

    #[test]
    fn client_cannot_supply_an_envelope() {
        assert!(resolved(&ScriptCache::default(), "EVAL", "\0\x01return 1").is_err());
    }

    #[test]
    fn oversized_script_evicts_nothing() {
        let scripts = ScriptCache::default();
        let name = scripts.insert(b"return 1", Origin::Eval);
        resolved(&scripts, "EVAL", &"x".repeat(EVALUATED_BYTES)).expect("it is only refused when it is run");
        assert!(scripts.contains(name.as_bytes()));
    }

    #[test]
    fn oldest_scripts_are_evicted_and_eval_spares_loaded_ones() {
        let scripts = ScriptCache::default();
        let loaded = scripts.insert(b"return 1", Origin::Load);
        for (origin, limit) in
            [(Origin::Eval, EVALUATED_BYTES), (Origin::Load, EVALUATED_BYTES + LOADED_BYTES)]
        {
            let insert = |number: u8| scripts.insert(&vec![number + 64 * origin as u8; 1 << 20], origin);
            let names: Vec<String> = (0..40).map(insert).collect();
            assert!(scripts.size().1 <= limit);
            assert!(!scripts.contains(names[0].as_bytes()));
            assert!(names[25..].iter().all(|name| scripts.contains(name.as_bytes())));
            assert_eq!(scripts.contains(loaded.as_bytes()), origin == Origin::Eval);
        }
    }

    #[test]
    fn pages_list_every_loaded_script_once() {
        let scripts = ScriptCache::default();
        scripts.insert(b"return 'evaluated'", Origin::Eval);
        let load = |number| scripts.insert(format!("return {number}").as_bytes(), Origin::Load);
        let mut names: Vec<String> = (0..10).map(load).collect();
        names.sort();
        let mut listed: Vec<String> = Vec::new();
        for expected in [4, 4, 2, 0] {
            let after = listed.last().cloned().unwrap_or_default();
            let page = scripts.loaded_after(after.as_bytes(), 4 * ENTRY_BYTES);
            assert_eq!(page.len(), expected);
            listed.extend(page.iter().map(|text| sha1_hex(text)));
        }
        assert_eq!(listed, names);
    }
}
