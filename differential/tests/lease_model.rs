//! A model of follower leases and commit announcements (`docs/design/local-reads.md`), for one write in a
//! group of three. With the region rule (`docs/design/two-sites.md`), either follower is on the other site.
//!
//! The first follower asks for leases, and both take announcements. A message may arrive at any later time,
//! repeatedly or never. All clocks show the same time; the simulator covers drift.

use std::collections::BTreeSet;

use stateright::{Checker, Model, Property};

const HOLDER: usize = 0;
const MAX_REQUESTS: u8 = 2;
/// A lease lasts for one tick.
const MAX_TIME: u8 = 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Entry {
    #[default]
    Absent,
    Received,
    Synced,
    Applied,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Message {
    Request(u8),
    Grant { request: u8, needs_entry: bool },
    Receipt,
    Announce(usize),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    time: u8,
    /// The follower in the second region, if there is a rule.
    abroad: Option<usize>,
    leader: Entry,
    followers: [Entry; 2],
    /// The leader's view of the holder.
    granted_until: u8,
    has_receipt: bool,
    has_announced: bool,
    is_deposed: bool,
    /// The holder's requests so far, and the time of the last one unless it is forgotten.
    requests: u8,
    requested_at: Option<u8>,
    /// Its end, and whether it counts only with the entry.
    lease: Option<(u8, bool)>,
    has_holder_voted: bool,
    /// A later leader may commit writes that the holder never sees.
    has_successor: bool,
    messages: BTreeSet<Message>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    Propose,
    Append(usize),
    Sync(Option<usize>),
    Commit,
    Announce(usize),
    Request,
    Deliver(Message),
    RestartHolder,
    Revoke,
    StepDown,
    Transfer,
    /// The other follower wins with the vote of the holder, or else of the former leader.
    Elect {
        by_holder: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Correct,
    LeaseTimedFromReceipt,
    CommitIgnoresHolder,
    ReceiptSurvivesRestart,
    TransferWithoutRevocation,
    DeposedLeaderVotes,
    VoterKeepsLease,
    AnnouncesBeforeSync,
    AnnouncementIgnoresHolder,
    ReadIgnoresAnnouncement,
    CommitInOneRegion,
    AnnouncementInOneRegion,
}

impl State {
    fn copies(&self, least: Entry) -> usize {
        self.followers.iter().chain([&self.leader]).filter(|entry| **entry >= least).count()
    }

    /// Whether the region rule holds, or would once `syncing` has synced.
    fn spans_regions(&self, syncing: Option<usize>) -> bool {
        let holds = |node| self.followers[node] >= Entry::Synced || syncing == Some(node);
        self.abroad.is_none_or(|abroad| holds(abroad) && (self.leader >= Entry::Synced || holds(1 - abroad)))
    }

    fn is_visible(&self) -> bool {
        self.copies(Entry::Applied) > 0
    }

    fn has_grant(&self) -> bool {
        self.time < self.granted_until
    }

    fn awaits_holder(&self) -> bool {
        self.has_grant() && !self.has_receipt
    }

    fn holder_has_lease(&self) -> bool {
        let has_entry = self.followers[HOLDER] != Entry::Absent;
        self.lease.is_some_and(|(until, needs_entry)| self.time < until && (has_entry || !needs_entry))
    }

    fn drop_lease(&mut self) {
        (self.lease, self.requested_at) = (None, None);
    }
}

impl Protocol {
    fn deliver(self, state: &mut State, message: Message) -> Option<()> {
        match message {
            Message::Request(request) if !state.is_deposed => {
                let needs_entry = match self {
                    Protocol::ReceiptSurvivesRestart => state.leader == Entry::Applied || state.has_announced,
                    _ => state.leader != Entry::Absent,
                };
                state.granted_until = state.time + 1;
                state.messages.insert(Message::Grant { request, needs_entry });
            }
            Message::Grant { request, needs_entry } if request == state.requests => {
                let requested_at = state.requested_at.take()?;
                let start = if self == Protocol::LeaseTimedFromReceipt { state.time } else { requested_at };
                state.lease = Some((start + 1, needs_entry));
            }
            Message::Receipt => state.has_receipt = true,
            Message::Announce(to) if state.followers[to] == Entry::Synced => {
                state.followers[to] = Entry::Applied
            }
            _ => return None,
        }
        Some(())
    }

    fn allows(self, state: &State, action: Action) -> bool {
        let leads = !state.is_deposed;
        match action {
            Action::Tick => state.time < MAX_TIME,
            Action::Propose => leads && state.leader == Entry::Absent,
            Action::Append(to) => state.leader != Entry::Absent && state.followers[to] == Entry::Absent,
            Action::Sync(node) => node.map_or(state.leader, |node| state.followers[node]) == Entry::Received,
            Action::Commit => {
                leads
                    && state.copies(Entry::Synced) >= 2
                    && (state.spans_regions(None) || self == Protocol::CommitInOneRegion)
                    && (!state.awaits_holder() || self == Protocol::CommitIgnoresHolder)
            }
            Action::Announce(to) => {
                let least =
                    if self == Protocol::AnnouncesBeforeSync { Entry::Received } else { Entry::Synced };
                leads
                    && state.leader >= least
                    && (state.spans_regions(Some(to)) || self == Protocol::AnnouncementInOneRegion)
                    && (to == HOLDER || !state.awaits_holder() || self == Protocol::AnnouncementIgnoresHolder)
            }
            Action::Request => state.requests < MAX_REQUESTS && !state.has_holder_voted,
            Action::Transfer => leads && (!state.has_grant() || self == Protocol::TransferWithoutRevocation),
            Action::Elect { by_holder } => {
                by_holder
                    || (state.is_deposed && (!state.has_grant() || self == Protocol::DeposedLeaderVotes))
            }
            Action::Deliver(_) | Action::RestartHolder | Action::Revoke | Action::StepDown => true,
        }
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        [None, Some(0), Some(1)].map(|abroad| State { abroad, ..State::default() }).into()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([
            Tick,
            Propose,
            Sync(None),
            Commit,
            Request,
            RestartHolder,
            Revoke,
            StepDown,
            Transfer,
        ]);
        actions.extend((0..2).flat_map(|node| [Append(node), Sync(Some(node)), Announce(node)]));
        actions.extend([false, true].map(|by_holder| Elect { by_holder }));
        actions.extend(state.messages.iter().copied().map(Deliver));
        actions.retain(|action| self.allows(state, *action));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::Tick => state.time += 1,
            Action::Propose => state.leader = Entry::Received,
            Action::Append(to) => {
                state.followers[to] = Entry::Received;
                state.messages.extend((to == HOLDER).then_some(Message::Receipt));
            }
            Action::Sync(node) => {
                *node.map_or(&mut state.leader, |it| &mut state.followers[it]) = Entry::Synced
            }
            Action::Commit => state.leader = Entry::Applied,
            Action::Announce(to) => {
                state.has_announced = true;
                state.messages.insert(Message::Announce(to));
            }
            Action::Request => {
                (state.requests, state.requested_at) = (state.requests + 1, Some(state.time));
                // Grants for earlier requests are ignored from now on.
                state.messages.retain(|message| !matches!(message, Message::Grant { .. }));
                state.messages.insert(Message::Request(state.requests));
            }
            Action::Deliver(message) => self.deliver(&mut state, message)?,
            Action::RestartHolder => {
                state.drop_lease();
                if state.followers[HOLDER] == Entry::Received {
                    state.followers[HOLDER] = Entry::Absent;
                }
            }
            Action::Revoke => {
                state.drop_lease();
                state.granted_until = 0;
            }
            Action::StepDown => state.is_deposed = true,
            Action::Transfer => (state.is_deposed, state.has_successor) = (true, true),
            Action::Elect { by_holder } => {
                (state.has_successor, state.has_holder_voted) = (true, state.has_holder_voted || by_holder);
                if by_holder && *self != Protocol::VoterKeepsLease {
                    state.drop_lease();
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("the holder misses nothing", |_, state| {
                let misses_entry = state.is_visible() && state.followers[HOLDER] == Entry::Absent;
                !(state.holder_has_lease() && (misses_entry || state.has_successor))
            }),
            Property::<Self>::always("the leader misses nothing", |protocol, state| {
                let waits = state.has_announced && *protocol != Protocol::ReadIgnoresAnnouncement;
                !state.is_visible() || state.leader == Entry::Applied || waits
            }),
            Property::<Self>::always("durable", |_, state| {
                !state.is_visible() || state.copies(Entry::Synced) >= 2
            }),
            Property::<Self>::always("either site has it", |_, state| {
                !state.is_visible() || state.spans_regions(None)
            }),
            Property::<Self>::sometimes("the other site commits first", |_, state| {
                state.abroad.is_some_and(|it| state.followers[it] == Entry::Applied)
                    && state.leader < Entry::Applied
            }),
            Property::<Self>::sometimes("a follower commits first, beside a lease", |_, state| {
                state.followers[1] == Entry::Applied
                    && state.leader < Entry::Applied
                    && state.holder_has_lease()
            }),
        ]
    }
}

#[test]
fn local_reads_miss_no_visible_write() {
    Protocol::Correct.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    for (protocol, property) in [
        (Protocol::LeaseTimedFromReceipt, "the holder misses nothing"),
        (Protocol::CommitIgnoresHolder, "the holder misses nothing"),
        (Protocol::ReceiptSurvivesRestart, "the holder misses nothing"),
        (Protocol::TransferWithoutRevocation, "the holder misses nothing"),
        (Protocol::DeposedLeaderVotes, "the holder misses nothing"),
        (Protocol::VoterKeepsLease, "the holder misses nothing"),
        (Protocol::AnnouncementIgnoresHolder, "the holder misses nothing"),
        (Protocol::AnnouncesBeforeSync, "durable"),
        (Protocol::CommitInOneRegion, "either site has it"),
        (Protocol::AnnouncementInOneRegion, "either site has it"),
        (Protocol::ReadIgnoresAnnouncement, "the leader misses nothing"),
    ] {
        let checker = protocol.checker().finish_when(stateright::HasDiscoveries::AnyFailures);
        checker.spawn_bfs().join().assert_any_discovery(property);
    }
}
