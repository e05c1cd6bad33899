//! The commands of a [run](consort_cluster::model::run) that have passed their connection's checks, and the
//! request that they become for each group. Each command is a *member* of the run.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use consort_cluster::model::command_list::CommandList;
use consort_cluster::model::request::{Call, RequestOptions};
use consort_data::Command;
use consort_data::read_run::Member;
use consort_types::PartitionId;

/// Stands in an [`Order`] for the position of a command that is the only one in its request.
pub(crate) const ALONE: u32 = u32::MAX;
const EXPECTED_COMMANDS: usize = 16;
/// The capacity for arguments that a reused run keeps. The list may have grown far beyond this, because the
/// command that ended the run was decoded into it, and may have had any number of arguments.
const MAX_SPARE_ARGUMENTS: usize = 1024;

thread_local! {
    /// The emptied lists of the last run, which the next one reuses so that most runs allocate nothing.
    static SPARE: Cell<Option<Arc<Run>>> = const { Cell::new(None) };
}

/// For each command of a run that spans several groups, the index of its request and its position in that
/// request.
pub(crate) type Order = Vec<(u32, u32)>;

#[derive(Debug, Default)]
pub struct Run {
    pub list: CommandList,
    /// The group of each member.
    pub(crate) groups: Vec<PartitionId>,
    /// The options for each group whose reads need any, because they are not
    /// [plain](crate::router::SessionRouter::is_plain).
    pub(crate) options: Vec<(PartitionId, RequestOptions)>,
    /// The approximate size of the run's requests.
    pub(crate) bytes: usize,
    /// The number of plain `SET`s at the start of the run.
    pub(crate) sets: usize,
    pub(crate) scripts: Vec<Script>,
}

/// A script that members of a run call.
#[derive(Debug)]
pub(crate) struct Script {
    /// The first two arguments of the call. `called` has them as the client sent them, and `expanded` as the
    /// leader gets them.
    pub called: [Bytes; 2],
    pub expanded: [Bytes; 2],
    pub command: &'static Command,
}

impl Run {
    /// Returns an empty run that is not shared, so the caller can fill it through [`Arc::get_mut`].
    pub(crate) fn empty() -> Arc<Run> {
        SPARE.take().unwrap_or_else(|| {
            let members = Vec::with_capacity(EXPECTED_COMMANDS);
            let list =
                CommandList { members, arguments: Vec::with_capacity(3 * EXPECTED_COMMANDS), latest: None };
            Arc::new(Run { list, groups: Vec::with_capacity(EXPECTED_COMMANDS), ..Run::default() })
        })
    }

    pub fn recycle(mut self: Arc<Run>) {
        let Some(run) = Arc::get_mut(&mut self) else { return };
        run.list.clear();
        run.list.arguments.shrink_to(MAX_SPARE_ARGUMENTS);
        run.groups.clear();
        run.options.clear();
        run.scripts.clear();
        (run.bytes, run.sets) = (0, 0);
        SPARE.set(Some(self));
    }

    #[inline]
    pub fn count(&self) -> usize {
        self.groups.len()
    }

    pub fn has_only_sets(&self) -> bool {
        self.count() == self.sets
    }

    pub fn has_scripts(&self) -> bool {
        !self.scripts.is_empty()
    }

    pub(crate) fn script_of(&self, arguments: &[Bytes]) -> Option<&Script> {
        self.scripts.iter().find(|script| arguments.starts_with(&script.called))
    }

    /// The group of the run's commands, if they all have the same one.
    #[inline]
    pub fn group(&self) -> Option<PartitionId> {
        self.groups.first().copied().filter(|first| self.groups.iter().all(|group| group == first))
    }

    #[inline]
    pub(crate) fn options_of(&self, group: PartitionId) -> Option<&RequestOptions> {
        self.options.iter().find(|(other, _)| *other == group).map(|(_, options)| options)
    }

    /// A bit mask of the commands that are reads. A longer run than the mask has only reads, or only `SET`s.
    pub fn reads(&self) -> u32 {
        let others = (0..).zip(&self.list.members).skip(self.sets);
        others
            .fold(0, |bits, (index, member)| bits | u32::from(member.command.is_read()).unbounded_shl(index))
    }

    pub(crate) fn call_of<'m>(&self, members: impl ExactSizeIterator<Item = &'m Member>) -> Call {
        let command_of = |member: &Member| {
            let arguments = self.list.arguments_of(member);
            match self.script_of(arguments) {
                Some(script) => (script.command, [&script.expanded, &arguments[2..]].concat()),
                None => (member.command, arguments.to_vec()),
            }
        };
        let (command, arguments) = if self.has_only_sets() {
            let mut arguments = Vec::with_capacity(1 + 2 * members.len());
            arguments.push(Bytes::from_static(b"MSET"));
            members.for_each(|member| arguments.extend_from_slice(&self.list.arguments_of(member)[1..]));
            (Command::lookup(b"MSET").expect("known command"), arguments)
        } else {
            let mut commands = Vec::from_iter(members.map(command_of));
            match commands[..] {
                [(only, _)] if may_go_alone(only) => commands.remove(0),
                _ => return Call::Transaction { commands, watches: Vec::new() },
            }
        };
        Call::Command { command, arguments, token: None }
    }

    pub(crate) fn calls_by_group(&self) -> (Vec<(PartitionId, Call)>, Order) {
        let (mut calls, mut order) = (Vec::new(), vec![(ALONE, ALONE); self.count()]);
        let mut same = Vec::with_capacity(self.count());
        for (first, &group) in self.groups.iter().enumerate() {
            if order[first].0 == ALONE {
                same.extend((first..self.count()).filter(|index| self.groups[*index] == group));
                let is_alone = same.len() == 1
                    && !self.has_only_sets()
                    && may_go_alone(self.list.members[first].command);
                for (place, index) in (0..).zip(&same) {
                    order[*index] = (calls.len() as u32, if is_alone { ALONE } else { place });
                }
                calls.push((group, self.call_of(same.drain(..).map(|index| &self.list.members[index]))));
            }
        }
        (calls, order)
    }
}

/// Whether a command may be sent as a plain call if it is the only one for its group. An `MSET` may not,
/// because it would be mistaken for a run of plain `SET`s.
fn may_go_alone(command: &Command) -> bool {
    command.name != "mset"
}
