//! Notes which commands are used on which [key prefixes](consort_state::diagnostics::prefixes).

use std::cell::RefCell;
use std::ops::Range;

use bytes::Bytes;
use consort_cluster::model::replica_set::is_conditional_write;
use consort_cluster::model::run::keys_in;
use consort_data::registry::Spread;
use consort_data::route::keys_of;
use consort_data::slot::key_slot;
use consort_data::{Command, database};
use consort_session::run::Run;
use consort_session::transaction::Transaction;
use consort_state::diagnostics::prefixes::{Sampler, Span, Use, first_segment, prefix_of};

use super::ServerHost;

/// The keys of one command or transaction that are looked at.
const MAX_KEYS: usize = 16;

thread_local! {
    static SAMPLER: RefCell<Sampler> = RefCell::default();
}

impl ServerHost {
    pub(super) fn sample(
        &self,
        transaction: &Transaction,
        command: &'static Command,
        arguments: &[Bytes],
        now_ms: u64,
    ) {
        match command.name {
            "exec" => {
                let queued = transaction.queued_commands();
                self.sample_keys(
                    Use::plain("exec"),
                    queued.flat_map(|(command, arguments)| keys(command, arguments)),
                    true,
                    (1, now_ms),
                );
            }
            "idempotent" => {
                let arguments = arguments.get(2..).unwrap_or_default();
                if let Some(inner) = arguments.first().and_then(|name| Command::lookup(name))
                    && inner.name != "idempotent"
                    && inner.check_arity(arguments).is_ok()
                {
                    self.sample_keys(Use::plain("idempotent"), keys(inner, arguments), true, (1, now_ms));
                    self.sample(transaction, inner, arguments, now_ms);
                }
            }
            name => {
                let used =
                    Use { is_conditional: is_conditional_write(command, arguments), ..Use::plain(name) };
                self.sample_keys(
                    used,
                    keys(command, arguments),
                    matches!(command.spread, Spread::OneSlot),
                    (1, now_ms),
                );
            }
        }
    }

    /// Most reads and plain `SET`s are only counted. A single conditional write rules out a strategy.
    #[inline]
    pub(super) fn sample_run(&self, run: &Run, members: Range<usize>, now_ms: u64) {
        for (command, same) in run.list.by_command(members) {
            let is_plain = command.is_read() || run.has_only_sets();
            let skips = |count| is_plain && SAMPLER.with_borrow_mut(|sampler| sampler.skips(count, now_ms));
            if skips(same.len() as u32) {
                continue;
            }
            for member in run.list.members[same].iter().filter(|_| !skips(1)) {
                let arguments = run.list.arguments_of(member);
                let used = Use {
                    is_conditional: is_conditional_write(command, arguments),
                    ..Use::plain(command.name)
                };
                let count = if is_plain { SAMPLER.with_borrow_mut(Sampler::pick) } else { 1 };
                let names = keys_in(command, arguments).map(|key| database::name_of(key));
                self.sample_keys(used, names, matches!(command.spread, Spread::OneSlot), (count, now_ms));
            }
        }
    }

    fn sample_keys<'k>(
        &self,
        mut used: Use,
        mut keys: impl Iterator<Item = &'k [u8]>,
        are_together: bool,
        (count, now_ms): (u32, u64),
    ) {
        let Some(first) = keys.next() else { return };
        let mut others: Vec<&[u8]> = Vec::new();
        for key in keys.take(MAX_KEYS - 1) {
            if are_together && first_segment(key) != first_segment(first) {
                used.span = Span::Prefixes;
            } else if are_together && used.span == Span::OneSlot && key_slot(key) != key_slot(first) {
                used.span = Span::Slots;
            }
            if others.iter().chain([&first]).all(|other| prefix_of(other) != prefix_of(key)) {
                others.push(key);
            }
        }
        SAMPLER.with_borrow_mut(|sampler| {
            for key in others.into_iter().chain([first]) {
                sampler.record(self.context().diagnostics.prefixes(), key, &used, count, now_ms);
            }
        });
    }
}

fn keys<'a>(command: &Command, arguments: &'a [Bytes]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let indexes = keys_of(command, arguments).unwrap_or_default();
    indexes.into_iter().filter_map(|index| Some(database::name_of(arguments.get(index)?)))
}
