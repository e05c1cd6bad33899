//! Planted bugs, enabled one at a time to prove that the simulator detects them. A normal build cannot run
//! them.

use serde::{Deserialize, Serialize};

consort_types::enum_with_all! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum Bug {
        /// A blocking pop is repeated although it may have taken an element.
        UnknownPopRetried,
        /// A blocking pop continues after its client has disconnected.
        PopsForClosedClient,
        /// The commands pipelined behind a blocking command do not wait for it.
        BlockedCommandOvertaken,
        /// The leader is not told which keys a client waits for.
        WaitsWithoutKeys,
        /// A blocking command times out when its wait should be renewed.
        TimesOutAtRenewal,
        /// Blocked clients go to the back of the queue when their wait is renewed.
        RenewalLosesPlace,
        /// Blocked clients repeat their commands when their wait is renewed.
        RetriesAtRenewal,
        /// A leader that has lost a wait list learns only of new clients.
        WaitersNotResent,
        /// Each attempt of `XREAD BLOCK` reads `$` anew.
        LastIdNotResolved,
        /// `WAIT` counts the copies of a new primary's log, which may lack the writes.
        WaitIgnoresFailover,
        /// `WAIT` asks only one of the written groups.
        WaitAsksOneGroup,
        /// `PUBLISH` does not wait for the connection's earlier commands.
        PublishOvertakesWrite,
        /// A transaction publishes its messages before it is known to have run.
        PublishesBeforeExec,
        /// A message that is on its way is sent although the client has unsubscribed.
        MessageAfterUnsubscribe,
        /// Other nodes are not told that a channel has lost its last subscriber.
        FormerSubscriberCounted,
        /// A node that has missed a report of subscriptions does not ask for them again.
        MissedSubscriptionsIgnored,
        /// An invalidation overtakes the reply that it concerns.
        InvalidationOvertakesReply,
        /// The invalidation for a connection's own write waits for the commands pipelined behind that.
        InvalidationAwaitsPipeline,
        /// Keys whose changes the node cannot see are tracked like the others.
        UnobservedKeysKept,
        /// Caches are kept when a snapshot replaces the keys, or their partition moves away.
        MissedChangesIgnored,
        /// A follower answers pipelined reads although their read index has failed.
        OlderReadIndexAccepted,
        /// The read index of a pipeline also serves the connection's later reads.
        ReadIndexOutlivesPipeline,
        /// A command overtakes the one pipelined before it, which goes to another group.
        PipelineOvertakesAcrossGroups,
        /// The clients whose transactions have run as one get each other's replies.
        BatchRepliesShifted,
        /// Transactions run again separately although their batch may have committed.
        UnknownBatchRepeated,
        /// Later commands overtake a script that computes its keys.
        ComputingScriptOvertaken,
        /// The other groups of a batch commit the requests behind a script that has left its slots.
        BatchCommitsBeyondScript,
        /// A long transaction stays silent towards the groups that it does not need for a while.
        LocksNotRenewed,
        /// Only the first command of a run needs a permission.
        RunChecksOnlyFirstPermission,
        /// `EXEC` relies on the permissions with which its commands were queued.
        ExecIgnoresRevocation,
        /// A run always uses database 0.
        RunIgnoresDatabase,
        /// All script calls of a run get the source of the first.
        RunCallsFirstScript,
        /// The keys that a run reads are not tracked for client-side caching.
        RunIsNotTracked,
        /// A `SELECT` in a transaction does not affect the commands queued behind it.
        QueuedSelectIgnored,
        /// A write for several groups is sent although one of them must refuse its acknowledgement level.
        WeakAckRefusedInPart,
        /// A connection forgets its watched keys when it moves to another worker.
        WatchLostBetweenWorkers,
        /// A message is lost if it was published while a subscription's report was on its way.
        WithheldMessageNeverSent,
        /// Later messages do not wait for such a message.
        WithheldMessageOvertaken,
        /// A read without locks accepts the writes up to a position that was learned after it began.
        PositionLearnedTooLate,
        /// A read without locks accepts replies that hold at different times.
        UnlockedReadIgnoresTime,
        /// Each round trip of a script without locks has its own positions.
        PositionsRenewedEachRound,
        /// An independent request commits although it has seen a write that is dropped.
        DroppedWriteSeen,
        /// Independent steps commit although their replies hold at different times.
        IndependentStepIgnoresTime,
    }
}
