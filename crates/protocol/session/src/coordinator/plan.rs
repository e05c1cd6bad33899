//! Divides commands into steps that need no reply from another group.

use std::ops::Range;

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::model::request::Call;
use consort_data::registry::{Kind, Spread};
use consort_data::route::{Gather, keys_read};
use consort_data::{Command, KeyLocator, Route};
use consort_resp::Value;
use consort_types::PartitionId;

/// A command whose keys are in one `raft` group.
#[derive(Debug)]
pub(super) struct GroupCommand {
    pub group: PartitionId,
    pub command: &'static Command,
    pub arguments: Vec<Bytes>,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub steps: Vec<GroupCommand>,
    /// The commands that are divided, each with its steps.
    divided: Vec<(Range<usize>, Gather)>,
}

impl Plan {
    /// `None` if a command may use keys that it does not name, or carries values from one group to another.
    pub fn of(call: &Call, placement: &Placement) -> Option<Plan> {
        let mut plan = Plan::default();
        for (command, arguments) in call.commands() {
            let is_on_keys = command.kind != Kind::Server
                && matches!(command.resolve(arguments).spread, Spread::OneSlot | Spread::Parts(_));
            let keys = keys_read(command, arguments).filter(|_| is_on_keys)?;
            let mut groups = keys.iter().map(|at| placement.group_at(placement.location_of(&arguments[*at])));
            let (first, step) =
                (groups.next()?, |group, arguments| GroupCommand { group, command, arguments });
            if groups.all(|group| group == first) {
                plan.steps.push(step(first, arguments.to_vec()));
                continue;
            }
            let Ok(Route::Scatter { parts, gather }) = consort_data::route(command, arguments, placement, 0)
            else {
                return None;
            };
            plan.divided.push((plan.steps.len()..plan.steps.len() + parts.len(), gather));
            plan.steps.extend(parts.into_iter().map(|part| step(PartitionId(part.group), part.arguments)));
        }
        (!plan.steps.is_empty() && plan.steps.iter().all(|step| placement.elects(step.group))).then_some(plan)
    }

    pub fn only_group(&self) -> Option<PartitionId> {
        Some(self.steps[0].group).filter(|first| self.steps.iter().all(|step| step.group == *first))
    }

    pub fn has_write(&self) -> bool {
        self.steps.iter().any(|step| !step.command.is_read())
    }

    /// Whether the step is a part of a command, which must not fail while the others succeed.
    pub fn is_part(&self, step: usize) -> bool {
        self.divided.iter().any(|(steps, _)| steps.contains(&step))
    }

    /// Turns the replies to the steps into that to the call.
    pub fn reply_to(&self, call: &Call, mut replies: impl Iterator<Item = Value>) -> Value {
        if matches!(call, Call::Command { .. }) {
            return match self.divided.first() {
                Some((_, gather)) => gather.join(replies.collect()),
                None => replies.next().expect("every step has a reply"),
            };
        }
        let (mut joined, mut next) = (Vec::with_capacity(self.steps.len()), 0);
        for (steps, gather) in &self.divided {
            joined.extend(replies.by_ref().take(steps.start - next));
            joined.push(gather.join(replies.by_ref().take(steps.len()).collect()));
            next = steps.end;
        }
        joined.extend(replies);
        Value::Array(joined)
    }
}
