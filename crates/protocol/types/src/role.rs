//! A replica's role in its group.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Follower,
    /// Checks whether an election could succeed, without raising the term.
    PreCandidate,
    Candidate,
    Leader,
    /// Receives the log but does not vote.
    Learner,
}
