//! Joins a write and the short commands behind it into a [run](consort_cluster::model::run).
//!
//! Each command is checked, counted and answered as if it were alone. Every request of the connection leaves
//! through here, so none overtakes the open run.

use bytes::Bytes;
use consort_cluster::model::request::{Call, RequestOptions};
use consort_cluster::model::run::{MAX_BYTES, MAX_COMMANDS, may_join, shared_limit};
use consort_cluster::model::version::Version;
use consort_data::Command;
use consort_types::{CATALOGUE, PartitionId, Time, planted};

use super::{Dispatch, Host};
use crate::bug::Bug;
use crate::node::{Node, ReplyTarget, Routed};

#[derive(Debug)]
pub(super) struct Run<N: Node> {
    route: (PartitionId, Routed),
    deadline: Time,
    /// The prefix of its keys' memory limit.
    limit: Option<Bytes>,
    commands: Vec<(&'static Command, Vec<Bytes>)>,
    target: ReplyTarget<N::Sink>,
}

impl<H: Host> Dispatch<H> {
    /// Like [`Node::submit`], but the request may wait for the end of the turn.
    #[inline]
    pub(super) fn submit(
        &mut self,
        route: (PartitionId, Routed),
        call: Call,
        options: Option<Box<RequestOptions>>,
        deadline: Time,
        ordered: bool,
        target: ReplyTarget<<H::Node as Node>::Sink>,
    ) {
        match call {
            Call::Command { command, arguments, token: None }
                if (self.run.is_some() || (self.has_more_input && !command.is_read()))
                    && ordered
                    && options.is_none()
                    && may_join(command, &arguments) =>
            {
                self.join_run(route, (command, arguments), deadline, target);
            }
            call => {
                if !planted!(self.options, Bug::RunOvertaken) {
                    self.end_run();
                }
                self.node.submit(route, call, options, deadline, ordered, target);
            }
        }
    }

    fn join_run(
        &mut self,
        route: (PartitionId, Routed),
        (command, arguments): (&'static Command, Vec<Bytes>),
        deadline: Time,
        target: ReplyTarget<<H::Node as Node>::Sink>,
    ) {
        let limit = shared_limit(&self.node.borrow_placement(), &arguments[1]).map(Option::<&_>::cloned);
        if let Some(run) = &mut self.run
            && (run.route, Some(&run.limit)) == (route, limit.as_ref())
            && run.commands.len() < MAX_COMMANDS
            && run.target.bytes + target.bytes <= MAX_BYTES
            && run.target.append(&target, command.is_read())
        {
            run.commands.reserve(MAX_COMMANDS - run.commands.len());
            return run.commands.push((command, arguments));
        }
        self.end_run();
        // A read before the first write needs neither the leader nor a commit.
        match limit.filter(|_| !command.is_read() && target.part == 0 && self.allows_runs(route.0)) {
            Some(limit) => {
                self.run = Some(Run { route, deadline, limit, commands: vec![(command, arguments)], target });
            }
            None => {
                let call = Call::Command { command, arguments, token: None };
                self.node.submit(route, call, None, deadline, true, target);
            }
        }
    }

    fn allows_runs(&self, group: PartitionId) -> bool {
        let placement = self.node.borrow_placement();
        self.sequence.is_in_turn
            && placement.version >= Version::V5
            && placement.elects(group)
            && group != CATALOGUE
            // These would refuse a whole run because of one command.
            && placement.feeds.is_empty()
            && placement.moving.is_none()
            && placement.regions.refusals.is_empty()
            // These act on a read when it is answered.
            && self.host.state().tracking.is_none()
            && !self.host.has_notifications()
    }

    /// The number of commands that wait for the end of the turn in a run.
    pub fn run_length(&self) -> usize {
        self.run.as_ref().map_or(0, |run| run.commands.len())
    }

    #[inline]
    pub(super) fn end_run(&mut self) {
        let Some(Run { route, deadline, mut commands, target, .. }) = self.run.take() else { return };
        let (call, options) = match commands.pop_if(|_| target.commands() == 1) {
            Some((command, arguments)) => (Call::Command { command, arguments, token: None }, None),
            None => (
                Call::Transaction { commands, watches: Vec::new() },
                Some(Box::new(RequestOptions { is_coalesced: true, ..RequestOptions::default() })),
            ),
        };
        self.node.submit(route, call, options, deadline, true, target);
    }
}
