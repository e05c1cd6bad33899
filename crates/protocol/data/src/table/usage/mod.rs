//! Accounts for a table's memory by keyspace, and ranks the keys for eviction.
//!
//! Only keyspaces with a memory limit have an [`Account`]; without any, a table pays one branch per mutation.
//! Accounts are local to a replica: they are in no digest, log or snapshot. They are built by a scan that
//! proceeds in steps, so that setting a limit does not stall a large table. The keys before the scan's
//! position are counted exactly, and the others not at all.

mod candidates;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use candidates::Candidates;
use consort_types::Random;

use crate::entry::Entry;
use crate::eviction::{Accesses, Coldness, Eviction, RestoredAccesses};
use crate::location::longest_prefix;
use crate::mutation::{FieldChange, Mutation, Operation, Operations};
use crate::table::{Hint, Position, Table, position_of};

/// The bytes that a key counts for besides its name and value: its slot, header and record of accesses.
pub const KEY_OVERHEAD_BYTES: u64 = 48;

/// The number of random keys of which the coldest is evicted.
const VICTIM_SAMPLES: usize = 16;
/// A position does not tell its account, so each is tried.
const MAX_PREFETCHED_ACCOUNTS: usize = 4;

/// The policies of the accounted keyspaces by prefix, and `None` for other keyspaces nested in them.
pub type AccountingRules = BTreeMap<Bytes, Option<Eviction>>;

/// The memory that a keyspace takes in one table, or a change of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub bytes: u64,
    pub keys: u64,
    /// The part of `bytes` that the policy may evict.
    pub evictable_bytes: u64,
}

impl Usage {
    fn increase(&mut self, by: Usage) {
        self.bytes += by.bytes;
        self.keys += by.keys;
        self.evictable_bytes += by.evictable_bytes;
    }

    fn decrease(&mut self, by: Usage) {
        self.bytes -= by.bytes;
        self.keys -= by.keys;
        self.evictable_bytes -= by.evictable_bytes;
    }
}

#[derive(Debug)]
struct Account {
    eviction: Eviction,
    usage: Usage,
    /// The part of `usage` that the preparation of a split has found in the upper half.
    upper: Usage,
    candidates: Candidates,
    /// The records from before the rules changed, until the scan has carried them over.
    former: Candidates,
}

#[derive(Debug)]
pub(super) struct Accounting {
    rules: Arc<AccountingRules>,
    accounts: BTreeMap<Bytes, Account>,
    /// The first position that is not counted yet; `None` once the scan is complete.
    unscanned: Option<Position>,
    /// The local monotonic time.
    now_ms: u64,
    random: Random,
}

/// An entry's contribution to its account.
#[derive(Clone, Copy, Debug)]
struct Footprint {
    bytes: u64,
    expire_at_ms: Option<u64>,
}

impl Footprint {
    fn of(entry: &Entry<'_>) -> Footprint {
        let bytes = (entry.key.len() + entry.value.bytes()) as u64 + KEY_OVERHEAD_BYTES;
        Footprint { bytes, expire_at_ms: entry.expire_at_ms }
    }
}

impl Account {
    fn may_evict(&self, footprint: Footprint) -> bool {
        self.eviction.may_evict(footprint.expire_at_ms.is_some())
    }

    fn usage_of(&self, footprint: Footprint) -> Usage {
        let evictable_bytes = if self.may_evict(footprint) { footprint.bytes } else { 0 };
        Usage { bytes: footprint.bytes, keys: 1, evictable_bytes }
    }

    fn add(&mut self, position: Position, is_upper: bool, footprint: Footprint, accesses: Accesses) {
        self.usage.increase(self.usage_of(footprint));
        if is_upper {
            self.upper.increase(self.usage_of(footprint));
        }
        if self.may_evict(footprint) {
            let expiry = footprint.expire_at_ms.filter(|_| self.eviction == Eviction::VolatileTtl);
            self.candidates.set(position, expiry.map_or(accesses, Accesses::expiring));
        }
    }

    /// Leaves the candidates unchanged: another key may have the same position.
    fn subtract(&mut self, is_upper: bool, footprint: Footprint) {
        self.usage.decrease(self.usage_of(footprint));
        if is_upper {
            self.upper.decrease(self.usage_of(footprint));
        }
    }
}

impl Accounting {
    fn new(rules: Arc<AccountingRules>, unscanned: Option<Position>, now_ms: u64, seed: u64) -> Accounting {
        let account = |(prefix, eviction): (&Bytes, &Option<Eviction>)| {
            let (usage, upper, candidates, former) = Default::default();
            Some((prefix.clone(), Account { eviction: (*eviction)?, usage, upper, candidates, former }))
        };
        let accounts = rules.iter().filter_map(account).collect();
        Accounting { rules, accounts, unscanned, now_ms, random: Random::new(seed) }
    }

    /// The same rules with empty accounts.
    pub(super) fn emptied(&mut self, unscanned: Option<Position>) -> Accounting {
        Accounting::new(self.rules.clone(), unscanned, self.now_ms, self.random.draw())
    }

    pub(super) fn count_upper(&mut self, position: Position, entry: &Entry<'_>) {
        if self.is_counted(position)
            && let Some(account) = self.account_mut(entry.key)
        {
            account.upper.increase(account.usage_of(Footprint::of(entry)));
        }
    }

    pub(super) fn forget_upper(&mut self) {
        self.accounts.values_mut().for_each(|account| account.upper = Usage::default());
    }

    /// See [`Candidates::divide`].
    pub(super) fn divide(&mut self, at: Position, budget: &mut usize) -> bool {
        self.accounts.values_mut().all(|Account { usage, upper, candidates, .. }| {
            candidates.divide(at, [usage.keys - upper.keys, upper.keys], budget)
        })
    }

    /// The accounts of the keys that are split off.
    pub(super) fn take_upper(&mut self) -> Accounting {
        let mut moved = self.emptied(self.unscanned);
        for (from, to) in self.accounts.values_mut().zip(moved.accounts.values_mut()) {
            (to.usage, to.candidates) = (std::mem::take(&mut from.upper), from.candidates.take_upper());
            from.usage.decrease(to.usage);
        }
        moved
    }

    pub(super) fn prefetch(&self, positions: impl Iterator<Item = Position> + Clone) {
        if self.accounts.len() <= MAX_PREFETCHED_ACCOUNTS {
            self.accounts.values().for_each(|account| account.candidates.prefetch(positions.clone()));
        }
    }

    fn is_counted(&self, position: Position) -> bool {
        self.unscanned.is_none_or(|unscanned| position < unscanned)
    }

    fn account_of(&self, key: &[u8]) -> Option<(&Bytes, &Account)> {
        match self.rules.len() == self.accounts.len() {
            true => longest_prefix(&self.accounts, key),
            false => self.accounts.get_key_value(longest_prefix(&self.rules, key)?.0),
        }
    }

    fn account_mut(&mut self, key: &[u8]) -> Option<&mut Account> {
        self.accounts.get_mut(longest_prefix(&self.rules, key)?.0)
    }
}

impl Table {
    /// Starts, changes or, with empty `rules`, ends accounting. Also sets the time of later accesses.
    pub fn set_accounting(&mut self, rules: &Arc<AccountingRules>, now_ms: u64, seed: u64) {
        if let Some(accounting) = &mut self.accounting
            && (Arc::ptr_eq(&accounting.rules, rules) || accounting.rules == *rules)
        {
            (accounting.rules, accounting.now_ms) = (rules.clone(), now_ms);
            return;
        }
        let former = self.accounting.take();
        if rules.is_empty() {
            return;
        }
        let mut accounting = Accounting::new(rules.clone(), Some(0), now_ms, seed);
        for (prefix, former) in former.into_iter().flat_map(|former| former.accounts) {
            let holds_accesses = former.eviction.counts_writes();
            if let Some(account) = accounting.accounts.get_mut(&prefix).filter(|_| holds_accesses) {
                account.former = former.candidates;
            }
        }
        self.accounting = Some(Box::new(accounting));
    }

    #[inline]
    pub fn is_accounted(&self) -> bool {
        self.accounting.is_some()
    }

    /// Continues the scan for about `budget` keys, which it deducts. Returns true if the scan is complete.
    pub fn scan_usage(&mut self, budget: &mut usize) -> bool {
        let Some(from) = self.accounting.as_ref().and_then(|accounting| accounting.unscanned) else {
            return true;
        };
        let Some(mut accounting) = self.accounting.take() else { return true };
        let (first, mut last) = (Accesses::first(accounting.now_ms), None);
        accounting.unscanned = None;
        for (position, entry) in self.entries_from(from) {
            if *budget == 0 && last != Some(position) {
                accounting.unscanned = Some(position);
                break;
            }
            (*budget, last) = (budget.saturating_sub(1), Some(position));
            if let Some(account) = accounting.account_mut(entry.key) {
                account.add(
                    position,
                    self.totals.is_upper(position),
                    Footprint::of(&entry),
                    account.former.get(position).unwrap_or(first),
                );
            }
        }
        let is_complete = accounting.unscanned.is_none();
        if is_complete {
            accounting.accounts.values_mut().for_each(|account| account.former = Candidates::default());
        }
        self.accounting = Some(accounting);
        is_complete
    }

    /// The usage of each accounted keyspace. Empty until the scan is complete.
    pub fn usage(&self) -> impl Iterator<Item = (&Bytes, Usage)> {
        let complete = self.accounting.iter().filter(|accounting| accounting.unscanned.is_none());
        complete.flat_map(|accounting| &accounting.accounts).map(|(prefix, account)| (prefix, account.usage))
    }

    /// [`Table::apply`] for a table with accounts.
    pub(super) fn apply_accounted<'o>(
        &mut self,
        (first, hint): (&Operation<'o>, Option<Hint>),
        batch: Vec<Operation<'o>>,
        mut rest: Operations<'o>,
    ) {
        let mut previous = None;
        let mut apply =
            |table: &mut Table, operation: &Operation<'o>, hint: Option<Hint>| match (hint, operation) {
                (
                    Some(hint),
                    Operation::Set { key, expire_at_ms, .. } | Operation::Increase { key, expire_at_ms, .. },
                ) if table.overwrite(hint, operation) => {
                    previous = Some(*key);
                    table.record_overwrite(table.position_at(&hint), *expire_at_ms);
                }
                _ => {
                    table.next_hint = hint.or(table.next_hint);
                    table.apply_one_accounted(operation, &mut previous);
                }
            };
        apply(self, first, hint);
        self.apply_prefetched(batch, &mut rest, |table, operation, hint| apply(table, operation, Some(hint)));
        rest.map_while(Result::ok).for_each(|operation| apply(self, &operation, None));
    }

    /// For a write that changes neither the key's size nor whether it expires.
    fn record_overwrite(&mut self, position: Position, expire_at_ms: Option<u64>) {
        let Some(Accounting { accounts, now_ms, random, .. }) = self.accounting.as_deref_mut() else {
            return;
        };
        for Account { eviction, candidates, .. } in accounts.values_mut() {
            let Some(accesses) = candidates.get_mut(position) else { continue };
            match expire_at_ms {
                Some(at_ms) if *eviction == Eviction::VolatileTtl => *accesses = Accesses::expiring(at_ms),
                _ if eviction.counts_writes() => accesses.record(*eviction, *now_ms, random),
                _ => {}
            }
            return;
        }
    }

    /// `previous` is the last key that the mutation changed: changing several elements is one access.
    pub(super) fn apply_one_accounted<'o>(
        &mut self,
        operation: &Operation<'o>,
        previous: &mut Option<&'o [u8]>,
    ) {
        // Flushes and renames update the accounts themselves.
        match operation.key().filter(|_| !matches!(operation, Operation::Rename { .. })) {
            Some(key) => {
                let is_access = previous.replace(key) != Some(key);
                self.change_accounted(key, is_access, |table| table.apply_one(operation));
            }
            None => self.apply_one(operation),
        }
    }

    /// Runs `change`, which affects only `key`, and updates the key's account.
    pub(super) fn change_accounted(&mut self, key: &[u8], is_access: bool, change: impl FnOnce(&mut Table)) {
        let Some(mut accounting) = self.accounting.take() else { return change(self) };
        let (position, before) = self.footprint_of(key);
        change(self);
        let is_counted = accounting.is_counted(position);
        let Accounting { rules, accounts, now_ms, random, .. } = &mut *accounting;
        if let Some((prefix, _)) = longest_prefix(rules, key).filter(|_| is_counted)
            && let Some(account) = accounts.get_mut(prefix)
        {
            let (_, after) = self.footprint_of(key);
            let mut accesses = account.candidates.get(position);
            if let Some(accesses) =
                accesses.as_mut().filter(|_| is_access && account.eviction.counts_writes())
            {
                accesses.record(account.eviction, *now_ms, random);
            }
            before.into_iter().for_each(|before| account.subtract(self.totals.is_upper(position), before));
            if let Some(after) = after {
                account.add(
                    position,
                    self.totals.is_upper(position),
                    after,
                    accesses.unwrap_or(Accesses::first(*now_ms)),
                );
            }
            let has_left = accesses.is_some() && !after.is_some_and(|after| account.may_evict(after));
            if has_left && self.evictable_at(position, rules, prefix).is_none() {
                account.candidates.remove(position);
            }
        }
        self.accounting = Some(accounting);
    }

    fn footprint_of(&mut self, key: &[u8]) -> (Position, Option<Footprint>) {
        let (position, leaf, found) = self.locate(key);
        (position, found.ok().map(|index| Footprint::of(&self.leaves.leaf(leaf).entry(index))))
    }

    /// An entry at `position` that belongs to the keyspace and that its policy may evict.
    fn evictable_at(&self, position: Position, rules: &AccountingRules, prefix: &[u8]) -> Option<Entry<'_>> {
        let entries = self.entries_from(position).take_while(|(other, _)| *other == position);
        entries.map(|(_, entry)| entry).find(|entry| {
            longest_prefix(rules, entry.key).is_some_and(|(owner, eviction)| {
                owner == prefix
                    && eviction.is_some_and(|policy| policy.may_evict(entry.expire_at_ms.is_some()))
            })
        })
    }

    /// Estimates how much a mutation that is not applied yet adds to each accounted keyspace that it writes
    /// to. What it removes is left out. `is_pending` selects the keys that earlier such mutations write.
    pub fn growth_of(&self, mutation: &Mutation, is_pending: impl Fn(&[u8]) -> bool) -> Vec<(Bytes, Usage)> {
        let (mut all, mut previous): (Vec<(Bytes, Usage)>, _) = (Vec::new(), None);
        let Some(accounting) = &self.accounting else { return all };
        for operation in mutation.operations().map_while(Result::ok) {
            let Some(key) = operation.key() else { continue };
            let Some((prefix, account)) = accounting.account_of(key) else { continue };
            let entry = self.get(key);
            let is_repeated = previous.replace(key) == Some(key) || is_pending(key);
            let (present, expiry) =
                entry.map_or((0, None), |entry| (entry.value.bytes(), entry.expire_at_ms));
            let (added, expiry) = match operation {
                Operation::Set { value, expire_at_ms, .. }
                | Operation::SetCollection { content: value, expire_at_ms, .. } => {
                    (if is_repeated { 0 } else { value.len().saturating_sub(present) }, expire_at_ms)
                }
                Operation::SetRange { bytes, .. } if is_repeated => (bytes.len(), expiry),
                Operation::SetRange { offset, bytes, .. } => {
                    ((offset as usize + bytes.len()).saturating_sub(present), expiry)
                }
                Operation::SetElement { name, value, is_new, .. } => {
                    (if is_new { name.len() + value.len() } else { 0 }, expiry)
                }
                Operation::SetField { name, value, change, .. } => {
                    (if change == FieldChange::New { name.len() + value.len() } else { 0 }, expiry)
                }
                Operation::Rename { from, .. }
                    if accounting.account_of(from).is_none_or(|(other, _)| other != prefix) =>
                {
                    let Some(moved) = self.get(from) else { continue };
                    (moved.value.bytes().saturating_sub(present), moved.expire_at_ms)
                }
                _ => continue,
            };
            let keys = u64::from(entry.is_none() && !is_repeated);
            let bytes = added as u64 + keys * (key.len() as u64 + KEY_OVERHEAD_BYTES);
            let index = all.iter().position(|(known, _)| known == prefix).unwrap_or_else(|| {
                all.push((prefix.clone(), Usage::default()));
                all.len() - 1
            });
            let growth = &mut all[index].1;
            growth.keys += keys;
            growth.bytes += bytes;
            growth.evictable_bytes += if account.eviction.may_evict(expiry.is_some()) { bytes } else { 0 };
        }
        all
    }

    /// Whether some policy ranks keys by their reads.
    #[inline]
    pub fn counts_reads(&self) -> bool {
        let counts = |account: &Account| account.eviction.counts_reads();
        self.accounting.as_ref().is_some_and(|accounting| accounting.accounts.values().any(counts))
    }

    /// Records reads of the keys at these positions, and passes on those that a policy counts. The cache
    /// misses of one call overlap.
    pub fn record_reads(&mut self, positions: &[Position], mut on_counted: impl FnMut(Position)) {
        let Some(Accounting { accounts, now_ms, random, .. }) = self.accounting.as_deref_mut() else {
            return;
        };
        for account in accounts.values_mut().filter(|account| account.eviction.counts_reads()) {
            for batch in positions.chunks(Table::PREFETCH_BATCH) {
                if batch.len() > 1 {
                    account.candidates.prefetch(batch.iter().copied());
                }
                for &position in batch {
                    if let Some(accesses) = account.candidates.get_mut(position) {
                        accesses.record(account.eviction, *now_ms, random);
                        on_counted(position);
                    }
                }
            }
        }
    }

    /// Has no effect unless the key's policy ranks by this kind of record.
    pub fn restore_accesses(&mut self, key: &[u8], restored: RestoredAccesses) {
        let Some(accounting) = self.accounting.as_deref_mut() else { return };
        let (now_ms, is_frequency) = (accounting.now_ms, matches!(restored, RestoredAccesses::Frequency(_)));
        if let Some(Account { eviction, candidates, .. }) = accounting.account_mut(key)
            && eviction.counts_writes()
            && eviction.counts_frequency() == is_frequency
            && let Some(accesses) = candidates.get_mut(position_of(key))
        {
            *accesses = Accesses::restored(restored, now_ms);
        }
    }

    pub fn set_access_time(&mut self, now_ms: u64) {
        if let Some(accounting) = &mut self.accounting {
            accounting.now_ms = now_ms;
        }
    }

    /// `None` unless the key's policy tracks accesses.
    pub(crate) fn idle_ms(&self, key: &[u8]) -> Option<u64> {
        let accounting = self.accounting.as_ref()?;
        let (_, account) =
            accounting.account_of(key).filter(|(_, account)| account.eviction.counts_writes())?;
        Some(account.candidates.get(position_of(key))?.idle_ms(accounting.now_ms))
    }

    /// `None` unless the key's policy is LFU.
    pub(crate) fn frequency(&self, key: &[u8]) -> Option<u8> {
        let accounting = self.accounting.as_ref()?;
        let (_, account) =
            accounting.account_of(key).filter(|(_, account)| account.eviction.counts_frequency())?;
        let accesses = account.candidates.get(position_of(key));
        Some(accesses.map_or(0, |accesses| accesses.frequency(accounting.now_ms)))
    }

    fn sample(&self, prefix: &[u8], random: &mut Random) -> Option<(Coldness, Position)> {
        let accounting = self.accounting.as_ref()?;
        let account = accounting.accounts.get(prefix)?;
        let (position, accesses) = account.candidates.sample(random)?;
        Some((account.eviction.coldness(accesses, accounting.now_ms, random), position))
    }

    /// The coldness of `count` random evictable keys of a keyspace, the coldest first.
    pub fn sample_coldness(&self, prefix: &[u8], count: usize, random: &mut Random) -> Vec<Coldness> {
        let mut samples: Vec<Coldness> =
            (0..count).filter_map(|_| Some(self.sample(prefix, random)?.0)).collect();
        samples.sort_unstable_by(|one, other| other.cmp(one));
        samples
    }

    /// The coldest of a few random evictable keys of a keyspace that `is_exempt` does not select, and the
    /// bytes that it counts for.
    pub fn victim(
        &self,
        prefix: &[u8],
        is_exempt: impl Fn(&[u8]) -> bool,
        random: &mut Random,
    ) -> Option<(&[u8], u64)> {
        let rules = &self.accounting.as_ref()?.rules;
        let mut samples: [_; VICTIM_SAMPLES] = std::array::from_fn(|_| self.sample(prefix, random));
        samples.sort_unstable();
        let positions = samples.into_iter().rev().flatten().map(|(_, position)| position);
        let mut entries = positions.filter_map(|position| self.evictable_at(position, rules, prefix));
        entries.find(|entry| !is_exempt(entry.key)).map(|entry| (entry.key, Footprint::of(&entry).bytes))
    }
}
