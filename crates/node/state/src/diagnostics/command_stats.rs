//! The counters behind `INFO commandstats`, `INFO latencystats` and `LATENCY HISTOGRAM`.

use std::sync::MutexGuard;
use std::time::Duration;

use bytes::Bytes;
use consort_data::Command;
use consort_process::sync::Mutex;
use consort_types::histogram::Histogram;

/// A command or subcommand, as a position in the command table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandId {
    row: u16,
    /// 0 for the command itself, otherwise 1 plus the subcommand's index.
    subcommand: u16,
}

impl CommandId {
    pub fn of(command: &'static Command, arguments: &[Bytes]) -> CommandId {
        let resolved = command.resolve(arguments);
        let index = command.subcommands.iter().position(|row| std::ptr::eq(row, resolved));
        CommandId { row: command.number() as u16, subcommand: index.map_or(0, |index| index as u16 + 1) }
    }

    /// `name` is a full name, such as `object|encoding`.
    pub fn named(name: &Bytes) -> Option<CommandId> {
        let words: Vec<Bytes> = name.split(|byte| *byte == b'|').map(|word| name.slice_ref(word)).collect();
        Some(CommandId::of(Command::lookup(&words[0])?, &words))
    }

    pub fn command(self) -> &'static Command {
        let row = &Command::all()[usize::from(self.row)];
        usize::from(self.subcommand).checked_sub(1).map_or(row, |index| &row.subcommands[index])
    }

    #[inline]
    pub fn is_audited(self) -> bool {
        static MAY_BE_AUDITED: std::sync::LazyLock<Vec<bool>> = std::sync::LazyLock::new(|| {
            let may_be = |row: &Command| row.is_audited() || row.subcommands.iter().any(Command::is_audited);
            Command::all().iter().map(may_be).collect()
        });
        MAY_BE_AUDITED[usize::from(self.row)] && self.command().is_audited()
    }

    /// For storage in an atomic.
    pub fn to_bits(self) -> u32 {
        u32::from(self.row) << 16 | u32::from(self.subcommand)
    }

    pub fn from_bits(bits: u32) -> CommandId {
        CommandId { row: (bits >> 16) as u16, subcommand: bits as u16 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    Succeeded,
    /// The command ran and replied with an error, or its outcome is unknown.
    Failed,
    /// The command did not run.
    Rejected,
}

#[derive(Clone, Debug, Default)]
pub struct CommandTotals {
    /// Includes the failed calls, but not the rejected ones.
    pub calls: u64,
    pub micros: u64,
    pub rejected: u64,
    pub failed: u64,
    /// Omits the calls inside transactions and scripts, which are not timed separately.
    pub durations: Histogram,
}

/// Indexed by [`CommandId`], and grown on demand.
#[derive(Debug, Default)]
pub struct CommandStats(Vec<Vec<CommandTotals>>);

impl CommandStats {
    pub fn record(&mut self, id: CommandId, completion: Completion, duration: Duration, calls: u64) {
        let totals = self.count(id, completion, calls);
        if completion != Completion::Rejected {
            totals.micros += duration.as_micros() as u64 * calls;
            totals.durations.add_many(duration, calls);
        }
    }

    /// Counts calls without timing them.
    pub fn count(&mut self, id: CommandId, completion: Completion, calls: u64) -> &mut CommandTotals {
        let totals = grown_to(grown_to(&mut self.0, id.row), id.subcommand);
        match completion {
            Completion::Succeeded => totals.calls += calls,
            Completion::Failed => {
                (totals.calls, totals.failed) = (totals.calls + calls, totals.failed + calls)
            }
            Completion::Rejected => totals.rejected += calls,
        }
        totals
    }

    fn merge(&mut self, other: &CommandStats) {
        for (row, subcommands) in (0..).zip(&other.0) {
            for (subcommand, more) in (0..).zip(subcommands) {
                let totals = grown_to(grown_to(&mut self.0, row), subcommand);
                totals.calls += more.calls;
                totals.micros += more.micros;
                totals.rejected += more.rejected;
                totals.failed += more.failed;
                totals.durations.merge(&more.durations);
            }
        }
    }

    /// The commands that were called or rejected, with their names.
    pub fn used(&self) -> impl Iterator<Item = (&'static str, &CommandTotals)> {
        let all = (0..).zip(&self.0).flat_map(|(row, subcommands)| {
            (0..).zip(subcommands).map(move |(subcommand, totals)| (CommandId { row, subcommand }, totals))
        });
        all.filter(|(_, totals)| totals.calls + totals.rejected > 0)
            .map(|(id, totals)| (id.command().name, totals))
    }
}

/// Each worker counts by itself, so that none waits for another.
#[derive(Debug)]
pub struct NodeCommandStats(Vec<WorkerStats>);

/// The alignment keeps the locks out of each other's cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
struct WorkerStats(Mutex<CommandStats>);

impl NodeCommandStats {
    pub fn new(workers: usize) -> NodeCommandStats {
        NodeCommandStats((0..workers.max(1)).map(|_| WorkerStats::default()).collect())
    }

    pub fn of_worker(&self, worker: usize) -> MutexGuard<'_, CommandStats> {
        self.0[worker].0.lock()
    }

    pub fn total(&self) -> CommandStats {
        let mut total = CommandStats::default();
        self.0.iter().for_each(|worker| total.merge(&worker.0.lock()));
        total
    }

    pub fn reset(&self) {
        self.0.iter().for_each(|worker| *worker.0.lock() = CommandStats::default());
    }
}

fn grown_to<T: Default>(items: &mut Vec<T>, index: u16) -> &mut T {
    let index = usize::from(index);
    if items.len() <= index {
        items.resize_with(index + 1, T::default);
    }
    &mut items[index]
}
