//! An ordered replica's part in memory limits: it measures its share of each limited keyspace, refuses writes
//! to a full one, and evicts as much as the shard asks for (see `shard::limits`).
//!
//! An eviction is an ordinary logged delete that only the leader proposes. Every replica ranks its keys by
//! the writes that it applies and by the reads of all replicas, so a new leader knows which keys are hot.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::contract::wire::Message;
use consort_cluster::model::memory::keyspace_margin;
use consort_cluster::model::memory_limit::{MemoryLimit, Share};
use consort_cluster::model::placement::Placement;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Call;
use consort_data::eviction::{Coldness, RestoredAccesses, is_access};
use consort_data::feed::Cause;
use consort_data::table::{AccountingRules, Usage, position_of};
use consort_data::{Command, Mutation, MutationBuilder, Operation, Position, Prepared, events, route};
use consort_types::{Now, Random, Time, planted};

use super::Replica;

/// Bounds on one eviction entry, so that lowering a limit does not stall the worker.
const MAX_BATCH_KEYS: usize = 2048;
const MAX_BATCH_BYTES: usize = 256 << 10;
/// The default keyspace evicts by the nodes' memory, which falls only once the deletes are applied. At most
/// this part of a group, or this many bytes, is therefore under way, or a slow commit would empty the group.
const UNAPPLIED_DIVISOR: u64 = 8;
const MIN_UNAPPLIED_BYTES: u64 = 256 << 10;
/// Reads are passed on to the other replicas after this delay, or as soon as there are this many.
const SHARE_READS_AFTER: Duration = Duration::from_millis(10);
const SHARE_READS_COUNT: usize = 1024;
/// Reads in place do not wake the shard. Those beyond this number stay local until it runs.
const MAX_UNSHARED_READS: usize = 16 * SHARE_READS_COUNT;

/// A proposal's effect on one keyspace.
#[derive(Debug)]
struct Unapplied {
    index: u64,
    prefix: Bytes,
    usage: Usage,
    is_eviction: bool,
}

#[derive(Debug)]
pub(super) struct Evictions {
    /// This leader's proposals in `term`, in log order.
    unapplied: VecDeque<Unapplied>,
    term: u64,
    /// Their sums by prefix: what writes add, and what evictions remove.
    totals: BTreeMap<Bytes, [Usage; 2]>,
    /// The keys of this leader's unapplied `RESTORE` commands that set an access record, by log index.
    restored: VecDeque<(u64, Bytes, RestoredAccesses)>,
    /// The keys for [`Replica::record_accessed`].
    pub accessed: Vec<Position>,
    /// The keys that scripts have used since [`Replica::record_commands`], which they need not declare.
    used_by_scripts: RefCell<Vec<Position>>,
    /// The keys read here that the other replicas do not know of yet.
    read: Vec<Position>,
    share_reads_at: Time,
    random: Random,
}

fn combine(one: Usage, other: Usage, by: fn(u64, u64) -> u64) -> Usage {
    Usage {
        bytes: by(one.bytes, other.bytes),
        keys: by(one.keys, other.keys),
        evictable_bytes: by(one.evictable_bytes, other.evictable_bytes),
    }
}

fn millis(now: Now) -> u64 {
    now.time.0 / 1_000_000
}

/// Whether a command such as `LMOVE`, which does not grow a node, takes its element from another keyspace.
fn moves_into(call: &Call, prefix: &Bytes, outbox: &Outbox) -> bool {
    let moves = |command: &Command, arguments: &[Bytes]| {
        let source = || route::longest_prefix(&outbox.locations.memory_limits, arguments.get(1)?);
        !command.may_grow(arguments)
            && command.has_flag("denyoom")
            && source().is_none_or(|(source, _)| source != prefix)
    };
    match call {
        Call::Command { command, arguments, .. } => moves(command, arguments),
        Call::Transaction { commands, .. } => {
            commands.iter().any(|(command, arguments)| moves(command, arguments))
        }
        Call::Fingerprint { .. } | Call::Admin(_) => false,
    }
}

fn deletion_of(keys: &BTreeSet<Bytes>) -> Option<Mutation> {
    let mut mutation = MutationBuilder::new();
    keys.iter().for_each(|key| mutation.push(&Operation::Delete { key }));
    mutation.finish()
}

impl Evictions {
    pub fn new(seed: u64) -> Evictions {
        Evictions {
            unapplied: VecDeque::new(),
            term: 0,
            totals: BTreeMap::new(),
            restored: VecDeque::new(),
            accessed: Vec::new(),
            used_by_scripts: RefCell::default(),
            read: Vec::new(),
            share_reads_at: Time::NEVER,
            random: Random::new(seed),
        }
    }

    pub fn wake_at(&self) -> Time {
        self.share_reads_at
    }

    fn push(&mut self, term: u64, proposal: Unapplied) {
        self.keep_only(term);
        let total =
            &mut self.totals.entry(proposal.prefix.clone()).or_default()[usize::from(proposal.is_eviction)];
        *total = combine(*total, proposal.usage, u64::saturating_add);
        self.unapplied.push_back(proposal);
    }

    /// Forgets the proposals of other terms, whose fate is up to a later leader.
    fn keep_only(&mut self, term: u64) {
        if std::mem::replace(&mut self.term, term) != term {
            self.unapplied.clear();
            self.totals.clear();
            self.restored.clear();
        }
    }

    /// Returns the number of keys evicted up to `applied`.
    fn settle(&mut self, applied: u64) -> u64 {
        let mut evicted = 0;
        while let Some(proposal) = self.unapplied.pop_front_if(|proposal| proposal.index <= applied) {
            if let Some(totals) = self.totals.get_mut(&proposal.prefix) {
                let total = &mut totals[usize::from(proposal.is_eviction)];
                *total = combine(*total, proposal.usage, u64::saturating_sub);
            }
            evicted += if proposal.is_eviction { proposal.usage.keys } else { 0 };
        }
        evicted
    }
}

impl Replica {
    /// Brings the table's accounts up to date, scanning about `scan_budget` keys at most. Returns true if
    /// they are complete.
    pub fn account(
        &mut self,
        rules: &Arc<AccountingRules>,
        scan_budget: &mut usize,
        now: Now,
        outbox: &mut Outbox,
    ) -> bool {
        self.evictions.keep_only(if self.raft.is_leader() { self.raft.term() } else { 0 });
        let keys = self.evictions.settle(self.state.applied());
        if keys > 0 {
            outbox.event(Event::Evicted { partition: self.partition, keys });
        }
        self.state.account(rules, millis(now), self.seed, scan_budget)
    }

    /// A serving leader's share of each limited keyspace, without samples.
    pub fn shares(&self, now: Now) -> impl Iterator<Item = Share> {
        let usage = self.is_serving().then(|| self.state.table().usage()).into_iter().flatten();
        usage.map(move |(prefix, applied)| {
            let [added, evicted] = self.evictions.totals.get(prefix).copied().unwrap_or_default();
            Share {
                prefix: prefix.clone(),
                partition: self.partition,
                term: self.raft.term(),
                slots: self.state.slots(),
                usage: combine(combine(applied, added, u64::saturating_add), evicted, u64::saturating_sub),
                is_paused: !self.may_evict(now),
                samples: Vec::new(),
            }
        })
    }

    pub fn sample_coldness(&mut self, prefix: &[u8], count: usize) -> Vec<Coldness> {
        self.state.table().sample_coldness(prefix, count, &mut self.evictions.random)
    }

    /// A delete logged after a split would miss the keys that go to the child.
    fn may_evict(&self, now: Now) -> bool {
        self.is_serving() && self.may_delete() && !self.splits.is_proposed() && !self.must_delay_writes(now)
    }

    /// The part of `owed` to evict now. The rest waits until earlier proposals are applied.
    pub fn due_for_eviction(&self, prefix: &Bytes, limit: MemoryLimit, owed: u64) -> u64 {
        let [added, evicted] =
            self.evictions.totals.get(prefix).copied().unwrap_or_default().map(|it| it.bytes);
        let applied =
            self.state.table().usage().find(|it| it.0 == prefix).map_or(0, |(_, usage)| usage.bytes);
        if prefix.is_empty() && evicted > added + MIN_UNAPPLIED_BYTES.max(applied / UNAPPLIED_DIVISOR) {
            return 0;
        }
        if limit.max_bytes == 0 || !limit.eviction.may_choose_new_keys_first() {
            return owed;
        }
        // Keys of unapplied writes cannot be chosen, so room for a whole burst would cost the hot keys.
        let kept = (applied + added).saturating_sub(evicted + owed);
        owed.saturating_sub(added.saturating_sub(kept / UNAPPLIED_DIVISOR))
    }

    /// Chooses keys that count for about `bytes`, and returns them with their actual size.
    fn choose_victims(&mut self, prefix: &[u8], bytes: u64, placement: &Placement) -> (BTreeSet<Bytes>, u64) {
        let mut random = self.evictions.random.clone();
        let (table, pending) = (self.state.table(), self.proposals.pending());
        let ignores_pending = planted!(self.options.raft, Bug::PendingKeyEvicted);
        let (mut keys, mut freed, mut name_bytes) = (BTreeSet::new(), 0, 0);
        while freed < bytes && keys.len() < MAX_BATCH_KEYS && name_bytes < MAX_BATCH_BYTES {
            // A pending write may have removed the key's expiry, and it makes the key the most recent one.
            let is_exempt = |key: &[u8]| {
                keys.contains(key)
                    || (!ignores_pending && pending.position_of(key).is_some())
                    || self.is_feed_stream(key)
                    || self.transactions.is_locked(key)
                    || self.is_kept_for_feed(key, placement)
            };
            let Some((mut key, size)) = table.victim(prefix, is_exempt, &mut random) else {
                break;
            };
            if planted!(self.options.raft, Bug::EvictionCrossesKeyspaces) {
                let neighbour = table.entries_from(position_of(key)).nth(1).map(|(_, entry)| entry.key);
                key = neighbour.filter(|neighbour| !is_exempt(neighbour)).unwrap_or(key);
            }
            (freed, name_bytes) = (freed + size, name_bytes + key.len());
            keys.insert(Bytes::copy_from_slice(key));
        }
        self.evictions.random = random;
        (keys, freed)
    }

    /// Proposes to evict about `bytes` of a keyspace, or as much as fits one entry. Returns the bytes
    /// proposed.
    pub fn evict(&mut self, prefix: &Bytes, bytes: u64, now: Now, outbox: &mut Outbox) -> u64 {
        if !self.may_evict(now) {
            return 0;
        }
        let (keys, freed) = self.choose_victims(prefix, bytes, &outbox.locations);
        let Some(mutation) = deletion_of(&keys) else { return 0 };
        let events =
            events::evicted(keys.iter().map(|key| &key[..]), self.options.notification_filter.filter());
        let mutation =
            self.with_feed_entries(Cause::Eviction, mutation, (self.clock_ms(now), now), &outbox.locations);
        let Some(index) = self.propose_own(mutation, events, now) else { return 0 };
        let usage = Usage { bytes: freed, keys: keys.len() as u64, evictable_bytes: freed };
        self.evictions
            .push(self.raft.term(), Unapplied { index, prefix: prefix.clone(), usage, is_eviction: true });
        if self.options.announce_applied {
            let (partition, applied, keys) =
                (self.partition, self.state.applied(), keys.into_iter().collect());
            outbox.event(Event::EvictionProposed { partition, index, applied, keys });
        }
        freed
    }

    /// [`Bug::EvictionByFollower`].
    pub fn evict_without_the_log(&mut self, prefix: &[u8]) {
        if let Some(mutation) = deletion_of(
            &self
                .choose_victims(
                    prefix,
                    1,
                    &Placement { keyspaces_numbered: u16::MAX, ..Placement::default() },
                )
                .0,
        ) {
            self.state.apply(&mutation, None).expect("a locally built mutation is well formed");
        }
    }

    #[inline]
    pub(super) fn record_reads_of_write(&mut self, call: &Call, prepared: &Prepared, now: Now) {
        // A simple write counts as an access when it is applied. Others may also read keys.
        let is_simple = matches!(call, Call::Command { command, arguments, .. }
            if command.name == "mset" || route::keys_read(command, arguments).is_some_and(|keys| keys.len() == 1));
        if !is_simple || prepared.mutation.is_none() {
            self.record_commands(call.commands(), now);
        }
    }

    /// Returns what a prepared write adds to limited keyspaces, or its refusal if it may grow a full one.
    #[inline]
    pub(super) fn check_limits(
        &self,
        call: &Call,
        prepared: &Prepared,
        outbox: &Outbox,
    ) -> Result<Vec<(Bytes, Usage)>, Refusal> {
        if !self.state.table().is_accounted() {
            return Ok(Vec::new());
        }
        let growth = self.growth_of(prepared);
        let refusal = growth
            .iter()
            .filter(|(prefix, _)| prepared.grows || moves_into(call, prefix, outbox))
            .find_map(|(prefix, _)| {
                let limit = || outbox.locations.memory_limits.get(prefix).map_or(0, |limit| limit.max_bytes);
                outbox.headroom.refusal(prefix, || keyspace_margin(call, prepared, limit()))
            });
        refusal.map_or(Ok(growth), Err)
    }

    pub(super) fn growth_of(&self, prepared: &Prepared) -> Vec<(Bytes, Usage)> {
        let (table, pending) = (self.state.table(), self.proposals.pending());
        let mutation = prepared.mutation.as_ref().filter(|_| table.is_accounted());
        mutation.map_or_else(Vec::new, |mutation| {
            table.growth_of(mutation, |key| pending.position_of(key).is_some())
        })
    }

    pub(super) fn record_growth(&mut self, index: u64, growth: Vec<(Bytes, Usage)>, outbox: &mut Outbox) {
        for (prefix, usage) in growth {
            outbox.headroom.deduct(&prefix, usage.bytes - usage.evictable_bytes);
            self.evictions.push(self.raft.term(), Unapplied { index, prefix, usage, is_eviction: false });
        }
    }

    /// Keeps the `IDLETIME` and `FREQ` of a call that is about to be proposed at `index`.
    pub(super) fn record_restores(&mut self, index: u64, call: &Call) {
        self.evictions.keep_only(self.raft.term());
        let mut record = |command: &Command, arguments: &[Bytes]| {
            let accesses = consort_data::restored_accesses(command.name, arguments);
            let restored = accesses.map(|accesses| (index, Bytes::copy_from_slice(&arguments[1]), accesses));
            self.evictions.restored.extend(restored);
        };
        match call {
            Call::Command { command, arguments, .. } => record(command, arguments),
            Call::Transaction { commands, .. } => {
                commands.iter().for_each(|(command, arguments)| record(command, arguments));
            }
            Call::Fingerprint { .. } | Call::Admin(_) => {}
        }
    }

    #[inline]
    pub(super) fn apply_restores(&mut self, index: u64) {
        while let Some((_, key, accesses)) = self.evictions.restored.pop_front_if(|(at, ..)| *at <= index) {
            self.state.restore_accesses(&key, accesses);
        }
    }

    pub(super) fn record_script_key(&self, key: &[u8]) {
        let mut used = self.evictions.used_by_scripts.borrow_mut();
        if used.len() < MAX_UNSHARED_READS && self.state.table().counts_reads() {
            used.push(position_of(key));
        }
    }

    pub(super) fn record_commands<'c>(
        &mut self,
        commands: impl Iterator<Item = (&'static Command, &'c [Bytes])>,
        now: Now,
    ) {
        if self.state.table().is_accounted() {
            for (command, arguments) in commands.filter(|(command, _)| is_access(command.name)) {
                let keys = route::keys_of(command, arguments).unwrap_or_default();
                self.evictions.accessed.extend(keys.iter().map(|index| position_of(&arguments[*index])));
            }
            let Evictions { accessed, used_by_scripts, .. } = &mut self.evictions;
            if !used_by_scripts.get_mut().is_empty() {
                accessed.append(used_by_scripts.get_mut());
                used_by_scripts.get_mut().shrink_to(SHARE_READS_COUNT);
                accessed.sort_unstable();
                accessed.dedup();
            }
            self.record_accessed(now);
        }
    }

    pub(super) fn record_accessed(&mut self, now: Now) {
        let Evictions { accessed, read, share_reads_at, .. } = &mut self.evictions;
        let is_shared = read.len() < MAX_UNSHARED_READS;
        self.state.record_reads(accessed, millis(now), |position| {
            if is_shared {
                read.push(position);
            }
        });
        accessed.clear();
        accessed.shrink_to(SHARE_READS_COUNT);
        if !read.is_empty() {
            let delay = if read.len() < SHARE_READS_COUNT { SHARE_READS_AFTER } else { Duration::ZERO };
            *share_reads_at = (now.time + delay).min(*share_reads_at);
        }
    }

    /// When the other voters should learn of the reads here.
    #[inline]
    pub fn share_reads_at(&self) -> Option<Time> {
        (!self.evictions.read.is_empty()).then_some(self.evictions.share_reads_at)
    }

    /// Tells the other voters which keys were read here. A lost message only makes those keys seem colder.
    pub(super) fn share_reads(&mut self, now: Now, outbox: &mut Outbox) {
        if now.time < self.evictions.share_reads_at {
            return;
        }
        self.evictions.share_reads_at = Time::NEVER;
        let positions = std::mem::take(&mut self.evictions.read);
        for &node in self.raft.membership().voters.iter().filter(|node| **node != self.options.node) {
            outbox.send(node, Message::KeysRead { partition: self.partition, positions: positions.clone() });
        }
    }

    pub fn on_keys_read(&mut self, positions: &[Position], now: Now) {
        self.state.record_reads(positions, millis(now), drop);
    }
}
