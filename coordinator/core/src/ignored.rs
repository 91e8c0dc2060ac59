/// The reason why an input was ignored. Used in tests and log output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum IgnoreReason {
    /// The sender or recipient is not a replica of this cluster.
    UnknownReplica,
    /// The sender belongs to another cluster with the same name, or was started with different members.
    OtherCluster,
    /// The message requires a handshake, which the sending process has not completed.
    UnknownProcess,
    NotAdmitted,
    /// The log is not writable, or the disk is full.
    NotWritable,
    /// The message belongs to a superseded ballot.
    StaleBallot,
    /// A response to a request from an earlier attempt, process or incarnation.
    StaleResponse,
    /// The slot is decided, or not in flight.
    StaleSlot,
    /// The slot is too far above the decided prefix.
    TooFarAhead,
    /// The slot is decided, but its local record is lost. The replica learns the value instead of accepting
    /// one.
    LostSlot,
    /// The message violates the protocol.
    Malformed,
    /// The entry admits the sender with a new data directory, so the sender's `Accepted` does not count
    /// toward its quorum.
    OwnAdmission,
    /// The entry that admitted the sender has not been applied locally yet.
    NotApplied,
    /// A second value for the same ballot and slot.
    Conflict,
    /// The decided values are not contiguous with the decided prefix.
    Discontinuous,
    /// The message is for the leader, and this replica is not the leader.
    NotLeading,
    /// An acknowledgement or hazard report for a branch that is not being delivered.
    UnknownDelivery,
    /// An unexpected vote: late, duplicate, or from a different instance than the one asked.
    UnknownVote,
    /// An inquiry with another coordinator's cluster id.
    ForeignClusterId,
}
