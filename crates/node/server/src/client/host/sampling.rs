//! Notes which commands are used on which [key prefixes](consort_state::diagnostics::prefixes).

use std::cell::RefCell;

use bytes::Bytes;
use consort_cluster::model::replica_set::is_conditional_write;
use consort_cluster::model::request::Call;
use consort_data::registry::Spread;
use consort_data::route::keys_of;
use consort_data::slot::key_slot;
use consort_data::{Command, database};
use consort_resp::{Limits, PeekedRequest};
use consort_session::short_path::Taken;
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
                    now_ms,
                );
            }
            "idempotent" => {
                let arguments = arguments.get(2..).unwrap_or_default();
                if let Some(inner) = arguments.first().and_then(|name| Command::lookup(name))
                    && inner.name != "idempotent"
                    && inner.check_arity(arguments).is_ok()
                {
                    self.sample_keys(Use::plain("idempotent"), keys(inner, arguments), true, now_ms);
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
                    now_ms,
                );
            }
        }
    }

    /// Looks at every command, because a single conditional write rules out a strategy.
    pub(super) fn sample_run(&self, call: &Call, now_ms: u64) {
        SAMPLER.with_borrow_mut(|sampler| {
            for (command, arguments) in call.commands() {
                let used = Use {
                    is_conditional: is_conditional_write(command, arguments),
                    ..Use::plain(command.name)
                };
                sampler.record(
                    self.context().diagnostics.prefixes(),
                    database::name_of(&arguments[1]),
                    &used,
                    1,
                    now_ms,
                );
            }
        });
    }

    fn sample_keys<'k>(
        &self,
        mut used: Use,
        mut keys: impl Iterator<Item = &'k [u8]>,
        are_together: bool,
        now_ms: u64,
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
                sampler.record(self.context().diagnostics.prefixes(), key, &used, 1, now_ms);
            }
        });
    }

    /// For the commands of the short path, most of which are only counted.
    #[inline]
    pub(super) fn sample_taken(
        &self,
        command: &'static Command,
        taken: &Taken,
        limits: &Limits,
        now_ms: u64,
    ) {
        SAMPLER.with_borrow_mut(|sampler| {
            let (mut rest, mut left) = (&taken.requests[..], taken.count as u32);
            while !sampler.skips(left, now_ms) {
                let Some(mut request) = PeekedRequest::new(rest, limits) else { return };
                if !sampler.skips(1, now_ms) {
                    let (count, mut seen) = (sampler.pick(), Vec::new());
                    for key in request.by_ref().skip(1).take(if command.has_one_key() { 1 } else { MAX_KEYS })
                    {
                        if !seen.contains(&prefix_of(key)) {
                            seen.push(prefix_of(key));
                            sampler.record(
                                self.context().diagnostics.prefixes(),
                                key,
                                &Use::plain(command.name),
                                count,
                                now_ms,
                            );
                        }
                    }
                }
                request.by_ref().for_each(drop);
                let Some(length) = request.end() else { return };
                (rest, left) = (&rest[length..], left - 1);
            }
        });
    }
}

fn keys<'a>(command: &Command, arguments: &'a [Bytes]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let indexes = keys_of(command, arguments).unwrap_or_default();
    indexes.into_iter().filter_map(|index| Some(database::name_of(arguments.get(index)?)))
}
