//! Follows a connection's commands from arrival to reply, and adds them to the node's
//! [diagnostics](crate::state::diagnostics) before the replies are sent.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consort_resp::Value;

use crate::state::Context;
use crate::state::clients::Client;
use crate::state::diagnostics::{CommandId, Completion, LatencyEvents, SlowLog};
use crate::worker::bus::Bus;

/// One command of a client.
#[derive(Debug)]
pub struct Invocation {
    command: CommandId,
    /// `None` for a blocking command, whose wait does not count.
    started: Option<Instant>,
    /// The first arguments, for the slow log.
    arguments: Box<[Bytes]>,
    argument_count: usize,
    /// For `EXEC`: the commands of the transaction.
    pub queued: Box<[CommandId]>,
}

impl Invocation {
    pub fn new(command: CommandId, arguments: &[Bytes], started: Instant, context: &Context) -> Invocation {
        let retained = if slow_threshold(context).is_some() { SlowLog::MAX_ARGUMENTS } else { 0 };
        Invocation {
            command,
            started: Some(started),
            arguments: arguments[..arguments.len().min(retained)].into(),
            argument_count: arguments.len(),
            queued: Box::default(),
        }
    }

    pub(super) fn exclude_wait(&mut self) {
        self.started = None;
    }
}

fn slow_threshold(context: &Context) -> Option<Duration> {
    let micros = context.settings.slow_log_micros.get();
    (micros as i64 >= 0).then(|| Duration::from_micros(micros))
}

#[derive(Debug)]
pub struct Recorder {
    bus: Arc<Bus>,
    client: Arc<Client>,
    /// With each command that partitions answered, whether it is a write.
    answered: Vec<(Invocation, Completion, Option<bool>)>,
}

impl Recorder {
    pub fn new(bus: Arc<Bus>, client: Arc<Client>) -> Recorder {
        Recorder { bus, client, answered: Vec::new() }
    }

    /// `is_write` is `None` if the node answered the command itself.
    pub(super) fn add(
        &mut self,
        invocation: Invocation,
        reply: &Value,
        has_run: bool,
        is_write: Option<bool>,
    ) {
        if let (Value::Array(replies), false) = (reply, invocation.queued.is_empty()) {
            let context = self.bus.context();
            let mut commands = context.diagnostics.commands.lock();
            for (command, reply) in invocation.queued.iter().zip(replies) {
                commands.count(*command, completion_of(reply), 1);
                if let Value::Error(text) = reply {
                    context.stats.error(text);
                }
            }
        }
        let completion = if has_run { completion_of(reply) } else { Completion::Rejected };
        self.answered.push((invocation, completion, is_write));
    }

    /// Records the answered commands as ending now, and returns that time if there were any.
    pub(super) fn flush(&mut self) -> Option<Instant> {
        if self.answered.is_empty() {
            return None;
        }
        let (context, now) = (self.bus.context(), Instant::now());
        let (settings, diagnostics) = (&context.settings, &context.diagnostics);
        let (slow, spike_ms) = (slow_threshold(context), settings.latency_threshold_ms.get());
        let mut commands = diagnostics.commands.lock();
        for (invocation, completion, is_write) in self.answered.drain(..) {
            let duration = invocation.started.map_or(Duration::ZERO, |started| now - started);
            commands.record(invocation.command, completion, duration);
            if let (Some(is_write), Some(_)) = (is_write, invocation.started) {
                context.stats.record_latency(is_write, duration);
            }
            if completion == Completion::Rejected {
                continue;
            }
            if slow.is_some_and(|slow| duration >= slow) && !invocation.arguments.is_empty() {
                let arguments = (&invocation.arguments[..], invocation.argument_count);
                let (command, limit) =
                    (invocation.command.command(), settings.slow_log_entries.get() as usize);
                diagnostics.slow_log.lock().add(command, arguments, duration, &self.client, limit);
            }
            if LatencyEvents::is_spike(duration, spike_ms) {
                let is_fast = invocation.command.command().has_flag("fast");
                diagnostics.events.lock().add(if is_fast { "fast-command" } else { "command" }, duration);
            }
        }
        Some(now)
    }
}

fn completion_of(reply: &Value) -> Completion {
    if reply.is_error() { Completion::Failed } else { Completion::Succeeded }
}
