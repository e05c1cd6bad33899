//! The first step of each alarm's entry in `docs/runbook.md`.

use super::AlarmKind;

/// Commands that an effect's text may name, and what they add to the remedy of its cause.
pub(super) const WAYS_OUT: [(&str, &str); 2] = [
    (
        "ack-regions 1",
        ". To accept writes without the other site, run NODE SETTING ack-regions 1 in the home region",
    ),
    ("recover plan", ". If the missing nodes are lost for good, run consort ctl recover plan"),
];

pub(super) fn remedy(kind: AlarmKind) -> &'static str {
    use AlarmKind::*;
    match kind {
        PeerUnreachable => "check that the nodes run, and the network between their peer ports",
        NodeUnfit => "repair that cause, and stop no other node meanwhile",
        PeerRejected => "compare the nodes' peer secrets and certificates before you restart either",
        LinkIndirect => "check the firewall and the routes between these nodes",
        DiskFull => "free space or grow the volume, but delete no file in the data folder",
        OutOfMemory => "delete keys, raise the limit with CONFIG SET maxmemory, or add nodes",
        LongScript => "wait for the script, or end it with SCRIPT KILL or FUNCTION KILL",
        ClientsNearLimit => "look for leaked connections in CLIENT LIST, or raise maxclients",
        Overloaded => "reduce the load or enlarge that resource; consort ctl top shows what uses it",
        FileDamaged => "do not restart the node; the repair needs free disk space and all nodes up",
        ClockSkew => "repair the time synchronization of the node whose clock is furthest off",
        ReplicasDiverged => "copy the data folders, report a bug, and rebuild the node whose digest differs",
        NoLeader => "bring back a majority of the replicas",
        KeyspaceUnavailable => "run CLUSTER PARTITIONS on the node, and bring back the nodes that it names",
        ReplicationLag => "if the lag does not fall, check the node's disk, processor and network",
        FeedStalled => "run KEYSPACE FEEDS, and restart the readers of a feed that is full",
        CommandsFailing => "look up the error in docs/guarantees.md; for OOM, check the keyspace's MAXMEMORY",
        NoRoom => "add memory, disk space or nodes, or delete keys",
        IncompleteCopies => "stop no other node until consort ctl moves --wait has ended",
        TooFewCopies => "rebuild or add nodes, or lower the number of replicas",
        AckRegionsLowered => "run NODE SETTING ack-regions 2, or set it to 1 again to keep that",
    }
}
