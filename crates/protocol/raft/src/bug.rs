//! The planted bugs of consensus, enabled one at a time to prove that the tests and the simulator detect
//! them. A normal build cannot run them.

consort_types::planted_bugs! {
    pub enum Bug {
        /// A candidate counts its own vote and requests others before its vote is durable.
        OwnVoteBeforeDurable,
        /// A leader counts its own log before it is durable.
        OwnLogBeforeDurable,
        /// A lease lasts three times as long as the followers' promise.
        LeaseTooLong,
        /// In a joint membership, a majority of the incoming voters suffices.
        JointNeedsOneMajority,
        /// A leader serves reads without a lease or a confirmation round.
        ReadWithoutConfirming,
        /// A truncated membership entry stays in force.
        MembershipNotReverted,
        /// An entry of an earlier term is committed by counting its copies.
        CommitOfEarlierTerm,
        /// Votes are granted regardless of the candidate's log.
        VoteWithoutLogCheck,
        /// An acknowledgement or a vote is sent before it is durable.
        AnswerBeforeDurable,
        /// A follower appends entries without checking the preceding one.
        AppendWithoutCheck,
        /// A restarted replica grants and requests votes at once, although a promise to a leader may still
        /// hold.
        NoPromiseAfterRestart,
        /// A leader keeps its lease during a leadership transfer.
        LeaseDuringTransfer,
        /// Installing a snapshot discards acknowledged entries after it.
        SnapshotDropsSuffix,
        /// The previous term and vote are persisted, and recovery does not take the term from the log either.
        VoteNotPersisted,
        /// A snapshot carries the previous snapshot's membership.
        SnapshotWithOldMembership,
        /// The last index is persisted as the commit index.
        CommitIndexAhead,
        /// A replica that has lost acknowledged entries votes before it has caught up.
        UnadmittedVotes,
        /// A member joins the in-sync set although it may know only configurations from before it was added.
        AdmitsWithStaleConfiguration,
        /// A primary acknowledges writes that only it holds, regardless of the acknowledgement level.
        AcknowledgedBeforeShipped,
        /// A primary treats entries as stable that in-sync members lack.
        StaleInSyncSet,
        /// A lagging replica leads as soon as it is appointed.
        LaggingReplicaPromoted,
        /// A primary acknowledges without a lease.
        MissingFence,
        /// A deposed primary drops the entries that its successor lacks without reporting them.
        SuffixNotSaved,
        /// A replica that lost the end of its log treats the log as complete.
        LostTailIgnored,
        /// A primary treats entries as stable that members have not synced.
        StableBeforeDurable,
        /// A follower mistakes a new leader's rounds for delayed rounds of the former leader.
        RoundsOfFormerLeader,
        /// A leader answers strong reads under its lease although `lease_reads` is off.
        LeaseSettingIgnored,
        /// Timeouts and leaderships ignore the measured round trips.
        DistanceIgnored,
        /// Followers ignore the notices of a busy leader.
        BusyLeaderDeposed,
        /// A leader that was busy blames its followers for the silence.
        OwnPauseCountsAsSilence,
        /// The time for which a leader was busy is added to its lease.
        PauseExtendsLease,
        /// Two copies in one region count as two regions.
        RegionCountedTwice,
        /// An elected leader commits without its region rule.
        CommitInOneRegion,
        /// Only voters count for a region rule, so a region's only voter cannot be replaced.
        RuleIgnoresLearners,
        /// An announcement lets a follower commit without the region rule.
        FollowerCommitsInOneRegion,
        /// A follower's lease runs from the arrival of the grant.
        LeaseTimedFromReceipt,
        /// The commit index does not wait for the holders of leases.
        CommitIgnoresHolders,
        /// A follower that once reported the entries as received may use a new lease without them.
        ReceiptSurvivesRestart,
        /// A leader hands over while followers hold leases.
        TransferWithoutRevocation,
        /// A leader that has stepped down votes while its grants last.
        DeposedLeaderVotes,
        /// An announcement counts copies that are not durable, such as the leader's.
        AnnouncedBeforeSync,
        /// An announcement does not wait for the other holders of leases.
        AnnouncementIgnoresHolders,
        /// A leader's reads and read indexes go by its commit index.
        ReadIgnoresAnnouncement,
        /// A leader assumes that its followers have its election timeout.
        LeaseFromOwnTimeout,
        /// A restarted replica keeps its promise only for its new election timeout.
        RestartShortensPromise,
        /// A leader accepts writes again, or is deposed, while its transfer is still under way.
        SwitchoverNotAwaited,
        /// A follower's request for a read index needs no round, although it and the leader are no majority.
        AnyFollowerConfirmsRead,
    }
}
