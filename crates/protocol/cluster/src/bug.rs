//! The planted bugs of replicas, shards and cluster operations. Causal delivery and health list their own.

consort_types::planted_bugs! {
    pub enum Bug {
        /// The log is trimmed when a snapshot starts rather than when it is durable.
        LogTruncatedTooEarly,
        /// A forwarded request that the network duplicated is executed twice.
        DuplicateApply,
        /// Only the leader remembers idempotency tokens.
        TokenLost,
        /// Idempotency tokens expire only when further ones arrive.
        IdleTokensKept,
        /// Followers delete expired keys by their own clocks.
        ExpiryByFollower,
        /// Followers evict keys themselves when a keyspace exceeds its limit.
        EvictionByFollower,
        /// A key is evicted although a write to it is proposed and not yet applied.
        PendingKeyEvicted,
        /// The victim's neighbour in the table is evicted, whatever its keyspace.
        EvictionCrossesKeyspaces,
        /// After a burst of writes, each shard divides the whole excess at once.
        BurstEvictedAtOnce,
        /// A replica is dropped as soon as the local catalogue omits it, regardless of its log.
        DroppedTooEarly,
        /// A replica that the catalogue omits is dropped unless it knows of a newer membership change,
        /// although it may be becoming a voter.
        DroppedByRecord,
        /// The controller's catalogue changes apply at any epoch.
        ChangeOfAnyEpoch,
        /// A split partition keeps serving its child's keys.
        ServesChildKeys,
        /// The parent's log is trimmed after a split before a majority holds the child.
        SplitForgottenTooEarly,
        /// A node's room is judged without the copies that are on their way to it.
        CopiesUnderWayIgnored,
        /// A node that becomes full goes on receiving its incomplete copies.
        CopyNotAbandoned,
        /// A node refuses writes while it waits for its abandoned copies to be dropped.
        RefusesBeforeCopyIsGone,
        /// A cache that is not full evicts keys for the memory of an incomplete copy.
        EvictsForCopy,
        /// A node does not report that it has abandoned a copy, and so is sent it again and again.
        AbandonedCopyRetried,
        /// A new replica of a `raft` keyspace's group takes the group's target nodes for its founders.
        FoundersFromRecord,
        /// A split's child is not made durable promptly, and the parent's log does not wait for it.
        SnapshotBeforeChildIsDurable,
        /// A replica ignores the session position of a read.
        SessionIgnored,
        /// A replica ignores the staleness bound of a read.
        BoundIgnored,
        /// An export continues after a failover rolled back writes that it had sent.
        ExportKeepsLostWrites,
        /// An export continues although the leader has not tracked all changes since the last request.
        ExportSkipsChanges,
        /// An export reports keys that were split off as missing.
        ExportMissesChildKeys,
        /// A replica does not tell a node without one that its forward was applied.
        OutcomeOmitted,
        /// Replicas use the local wall clock instead of cluster time.
        OwnClockTrusted,
        /// A backup is cut before the log entries that make its slices exact have been read.
        BackupEndsEarly,
        /// A local snapshot lacks a value that was renamed before its slice was taken.
        RenamedValueNotSaved,
        /// A snapshot transfer continues after a rename.
        TransferSpansRename,
        /// A backup continues to copy a group after a rename.
        BackupSpansRename,
        /// A tap returns entries that are not stable.
        BackupTakesUnstable,
        /// A backup is cut although the child of a split is not among its groups.
        BackupMissesChild,
        /// Each leader names its state at about the same time, without holding its proposals.
        BackupCutByClock,
        /// A backup continues on another merged replica without copying it, so its state is not causally
        /// closed.
        BackupMixesReplicas,
        /// A merged replica names its state without catching up with its peers.
        BackupSkipsCatchUp,
        /// Replicas ignore their seals, so only the catalogue fences the source of a keyspace move.
        SealOnlyInCatalogue,
        /// A leader confirms a seal before it is stable.
        SwitchBeforeSealIsStable,
        /// A sealed ordered replica still serves reads.
        ReadAfterSeal,
        /// A keyspace move does not copy idempotency tokens.
        MoveDropsTokens,
        /// Every replica of a merged target loads the keys.
        CounterLoadedTwice,
        /// A keyspace move switches before the target has replicated the last loads.
        SwitchBeforeLoadIsReplicated,
        /// A keyspace move does not wait for hints.
        MoveIgnoresHints,
        /// A new `multi-primary` replica serves while it has only some of the keys that a move has loaded.
        ServesWithoutMovedKeys,
        /// A keyspace move goes on without a silent merged replica, although it was not forced.
        MoveSkipsSilentReplica,
        /// A keyspace move switches although another change has ended its seals.
        SwitchAfterSealEnded,
        /// A node deletes its replica of a moved keyspace's old group before it has the new ones.
        FormerGroupDropped,
        /// A replica applies a move's purge without keeping the keys.
        PurgedKeysNotKept,
        /// A replica installs a snapshot without keeping the keys that a move or split has taken from it.
        SnapshotReplacesFormerCopy,
        /// The copy that is kept before a snapshot lacks the writes that were logged but not applied.
        UnappliedWritesNotKept,
        /// A forced recovery commits the purge of a move's target without keeping the keys.
        TargetPurgeNotKept,
        /// A write's feed entries get a log entry of their own.
        FeedEntryLoggedApart,
        /// Expired and evicted keys get no feed entry.
        FeedOmitsExpiry,
        /// Keys expire in a group that has handed them over, or does not own them yet.
        FeedExpiresMovingKeys,
        /// A group does not log that it has a feed, so a leader with an old catalogue omits entries.
        FeedNotSealed,
        /// A batch is appended whatever the stream's cursor is.
        FeedCursorIgnored,
        /// A primary passes on entries that a failover can undo.
        FeedShowsUnstable,
        /// The entries of a split's child do not wait for those of its parent.
        FeedChildBeforeParent,
        /// A move switches before the streams have its source's entries.
        FeedNotDrained,
        /// Another merged replica continues a feed at its own latest change.
        FeedSkipsAtNewReplica,
        /// A snapshot transfer continues inside a value that has been replaced.
        TransferMixesValues,
        /// A voter that missed a split does not vote in the child once the child's membership has changed.
        MissedSplitCostsVote,
        /// A forced recovery ignores the keys that only the target of an unfinished move holds.
        MoveTargetNotSalvaged,
        /// A forced recovery reopens a keyspace outside its regions.
        RecoveryLeavesRegions,
        /// A recovery plan does not name the moved keys that the survivors lack.
        PlanOmitsMovedKeys,
        /// A forced recovery continues a group from the survivor with the shortest log.
        ShorterSurvivorChosen,
        /// A forced recovery prefers a voter's log to the longer one of a learner.
        RecoveryIgnoresLearners,
        /// After a forced recovery, survivors exchange messages with the nodes that were declared dead.
        OldMajorityReadmitted,
        /// A write is proposed and then refused with `OOM`.
        OomAfterProposing,
        /// Writes are refused only for the memory of the node that prepares them.
        FollowerPressureIgnored,
        /// Deletes are refused too when memory is full.
        DeletesRefused,
        /// Writes are refused as soon as a node is full, although the default keyspace evicts.
        EvictionNotAwaited,
        /// A leader that has not read the catalogue yet assumes that nothing evicts.
        OomBeforePolicyIsKnown,
        /// After a split, a waiting request follows its keys into a keyspace with other guarantees.
        ReroutedAcrossKeyspaces,
        /// A merged replica that could not load keys once gives that reply to every retry.
        LoadRefusedForever,
        /// A forward that arrives out of order gets no reply.
        OvertakenForwardDropped,
        /// Damaged entries are trimmed before the snapshot that replaces them is durable.
        RepairFreesSegmentEarly,
        /// A run of a copied folder is taken for the original's run of the same number.
        RunsComparedByNumber,
        /// A copied folder counts its own later writes towards the position that its peers have seen.
        LaterWritesHideRollback,
        /// A node's second process is admitted although the first one answers.
        SecondProcessAdmitted,
        /// A late handshake of an ended process displaces its successor.
        LateHandshakeAdmitted,
        /// Writes are admitted however congested the links are.
        AllWritesAdmitted,
        /// Overload is served in order, after its clients have given up.
        OldestWritesServed,
        /// Requests that have waited for admission run in reverse order.
        AdmittedOutOfOrder,
        /// A write that has waited beyond its deadline is still proposed.
        ExpiredWriteProposed,
        /// A waiting request's timeout runs although its queue makes progress.
        PatientClientRefused,
        /// A worker runs requests in the order of their arrival, however long they take.
        UnfairTurns,
        /// A peer counts as faster because its link is idle.
        IdleLinkTrusted,
        /// The watchdog sends notices however long a worker is busy.
        BusyWithoutLimit,
        /// The watchdog sends notices for a worker that is blocked.
        StuckCountsAsBusy,
        /// An unfit leader keeps leading.
        UnfitLeaderStays,
        /// Leadership returns to the preferred node although that is unfit.
        UnfitNodePreferred,
        /// An unfit leader hands over to a node that is just as slow.
        FitnessNotCompared,
        /// A node that was throttled under load counts as fit once it is idle.
        IdleNodeTrusted,
        /// A node stays fit although its disk is much slower than its peers'.
        SlowDiskTolerated,
        /// A shard acts on a catalogue before its checkpoint is durable.
        CheckpointNotAwaited,
        /// A leader whose disk has failed hands over without knowing that the others can store their votes.
        HandoverToFullDisks,
        /// A full node keeps accepting entries after it has let its peers go on without it.
        FullNodeKeepsGrowing,
        /// A primary that hears no other node removes its replicas from the in-sync set.
        DeafPrimaryExpels,
        /// A move that resumes overlooks the keys written since its checkpoint.
        MoveResumesWithoutChanges,
        /// A move stores no checkpoints, so each attempt copies everything.
        MoveStartsAgain,
        /// A merged replica continues another's tap without sending what has changed in between.
        TapResumesWithoutChanges,
        /// Replicas trim their logs past the checkpoints of absent readers.
        LogTrimmedPastCheckpoint,
        /// A forward is sent again when its link changes its route.
        ForwardResentOnNewRoute,
        /// A follower overlooks its forwarded write in the log, and retries it after the election.
        LoggedReplyIgnored,
        /// A leader answers reads in place although its lease has ended.
        ReadInPlaceWithoutLease,
        /// A run is prepared without the writes that are proposed before it.
        RunMissesPendingWrites,
        /// A run whose outcome is unknown answers a read that has seen an uncommitted write.
        PendingValueSpared,
        /// A deposed primary refuses a run whose first entries have survived.
        PartialRunRefused,
        /// A read does not wait for an unapplied entry that renames another key to its own.
        RenameTargetNotIndexed,
        /// A follower's read does not wait for an unapplied intent.
        UnappliedIntentIgnored,
        /// Hints go to fallback nodes outside the keyspace's regions.
        HintsLeaveRegions,
        /// A dead node's copies are repaired outside the keyspace's regions.
        RepairLeavesRegions,
        /// The nodes of a region that is out are replaced like any others.
        RegionOutageReplaced,
        /// The controller places replicas without regard to the home region.
        HomeIgnored,
        /// A snapshot trims the entries that an absent member lacks, however few they are.
        LogTrimmedPastMember,
        /// A leader reports the region rule as soon as the catalogue asks for it.
        RegionRuleReportedEarly,
        /// The child of a split has no region rule.
        SplitForgetsRegionRule,
        /// A forwarded write is answered before the caches of the node's clients are invalidated.
        ReplyBeforeInvalidation,
        /// A forwarded script is looked up by its number alone, whichever node has assigned that.
        ScriptOfOtherNodeRun,
        /// A read is answered although its key has an intent.
        ReadIgnoresIntent,
        /// The request that establishes a session's position waits only for the writes of its own keys.
        PositionCoversOwnKeys,
        /// A transaction across groups locks only the keys that it writes.
        ReadKeysUnlocked,
        /// A script writes a locked key that it has not declared.
        ComputedKeyIgnoresLock,
        /// A new leader does not lock the keys of the intents in its table.
        IntentUnlockedAtFailover,
        /// A home group reports an outcome without confirming its leadership and its log.
        DeposedHomeDecides,
        /// A home group commits a transaction that it has reported as aborted.
        CommitAfterAbort,
        /// A decision is deleted before its intents are resolved.
        DecisionForgottenEarly,
        /// A new leader deletes the staged value of an open intent.
        StagedValueDropped,
        /// A split or a move does not wait for open intents.
        KeysLeaveWithIntent,
        /// A backup is cut between a decision and its resolution.
        CutIgnoresIntent,
        /// Each group runs its part of a transaction by its own clock.
        GroupUsesOwnTime,
        /// A transaction keeps its time although it locks a key that was written later.
        LaterWriteIgnored,
        /// A group does not learn the `TIME` that a script has got in a transaction across groups.
        ScriptTimeRepeated,
        /// A group's clock stays behind the time of a transaction that it has taken part in.
        ClockBehindTransaction,
        /// The target of a keyspace move stays behind the clocks of its sources.
        MoveLosesTime,
        /// A follower sends slices of a snapshot whose index it has not applied yet.
        DonorBehindSnapshot,
        /// A watched key that the leader does not list counts as unwritten, without a search of the log.
        WatchIgnoresEarlierLeaders,
        /// A primary takes over the watches of one whose last writes it lacks.
        WatchOutlivesLostWrites,
        /// Keys are served with the catalogue of a release that is too old.
        ServesBeforeConversion,
        /// A follower answers the reads of a run after the entries that are committed together with it.
        RunReadsTooLate,
        /// A follower answers a run's read although the run writes its key.
        WrittenKeyReadAtFollower,
        /// The replies to a run that was taken apart are joined in the order of their arrival.
        PartsJoinedAsTheyArrive,
        /// A read without locks overlooks the intents on its keys.
        UnlockedReadIgnoresIntent,
        /// An independent step runs although another transaction has locked its key.
        IndependentStepIgnoresLock,
        /// A decision is stored without its dropped steps, so an orphan commits them.
        DroppedStepsNotStored,
        /// A connection's later requests overtake the commands of a run that was sent back.
        SeparatedRunOvertaken,
        /// The connections of a shared run all get the reply to its first command.
        SharedRunHasOneReply,
        /// The commands of a shared run are sent again although its outcome is unknown.
        UnknownSharedRunRepeated,
    }
}
