//! The labels of the metrics, with the meaning of each value. `docs/reference/metrics.md` is generated from them, and a
//! test compares the values with those that the code exports.

/// The values that a label can have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Values {
    /// A fixed set. Each entry is a value and its meaning.
    Listed(&'static [(&'static str, &'static str)]),
    /// A set that is not listed here. The text describes it.
    Described(&'static str),
}

use Values::{Described, Listed};

pub(super) const VERSION: Values = Described("The version of metasrv, as `metasrv --version` prints it.");

pub(super) const COMMIT: Values = Described("The Git commit from which metasrv was built.");

pub(super) const VERDICT: Values = Listed(&[
    ("healthy", "Every region has a writer that responds and has a renewed lease."),
    (
        "settling",
        "No region has lost its writer, but some regions are opening or moving, or a new leader has not \
         heard from their datanode yet.",
    ),
    ("planned", "Some regions have no writer, but only because their datanodes are in an announced restart."),
    ("unhealthy", "A region may have no writer, or this replica reports a condition with severity `bad`."),
]);

pub(super) const CONDITION: Values = Described("The name of a condition, such as `storage_down`.");

pub(super) const KEYSPACE: Values = Described("The name of a keyspace.");

pub(super) const EXIT_CODE: Values =
    Described("The application's last exit code, or 128 plus the number of a signal.");

pub(super) const ROLE: Values = Listed(&[
    ("datanode", "A process that holds regions."),
    ("frontend", "A client that routes keys to datanodes."),
    ("flownode", "A stream-processing node of GreptimeDB. It sends heartbeats, but holds no regions."),
]);

pub(super) const HEARTBEAT_RESULT: Values = Listed(&[
    ("ok", "The leader accepted the heartbeat."),
    ("error", "The heartbeat failed, and its stream was closed."),
    ("not_leader", "This replica does not lead, and told the node so."),
]);

pub(super) const HEARTBEAT_REFUSAL: Values = Listed(&[
    ("invalid_argument", "The heartbeat was malformed."),
    ("resource_exhausted", "A limit was exceeded, such as the size of a message."),
    ("too_slow", "The node missed a deadline, for example because it stopped reading its responses."),
    ("replaced", "The node has opened another heartbeat stream, or another process uses the same node id."),
    ("identity", "The node's certificate does not permit this heartbeat."),
    ("other_installation", "The node belongs to another installation of metasrv."),
    ("internal", "Any other error occurred."),
]);

pub(super) const CONNECTION_END: Values = Listed(&[
    ("silent", "The client did not complete the TLS or HTTP/2 handshake in time."),
    ("exhausted", "The replica had no file descriptor left for the connection."),
]);

pub(super) const DATAGRAM_OUTCOME: Values = Listed(&[
    ("renewed", "The leader renewed the datanode's leases."),
    ("declined", "The leases were not renewed. The datanode must renew them on its heartbeat stream."),
    ("repeated", "The datagram was a duplicate, or a newer datagram had already arrived."),
    ("invalid", "The datagram was malformed, or failed authentication."),
]);

pub(super) const ELECTION_OUTCOME: Values = Listed(&[
    ("won", "This replica became the leader."),
    ("lost", "The campaign ended before this replica became the leader."),
]);

pub(super) const STEP_DOWN: Values = Listed(&[
    ("deadline_passed", "The leader could not renew its lease in etcd in time."),
    ("lease_gone", "etcd reported that the leader's lease no longer exists."),
    ("fence_lost", "The leader's election key no longer exists in the metadata store."),
    ("term_not_raised", "This replica won the election, but the transaction that starts its term failed."),
    ("task_died", "A background task that the leader needs has stopped."),
    (
        "unproved",
        "The leader kept failing its self-test, a heartbeat to its own port, while another replica was \
         available to lead.",
    ),
    ("handed_over", "The leader handed leadership to another replica."),
]);

pub(super) const DEPOSITION_EVIDENCE: Values = Listed(&[
    ("gone", "The leader's port refused connections, so its process had exited."),
    ("silent", "A majority of the replicas got no response from the leader."),
]);

pub(super) const TAKEOVER_SOURCE: Values = Listed(&[
    ("mirror", "The new leader started from its own copy of the metadata."),
    ("list", "The new leader had to read all records from the metadata store."),
]);

pub(super) const RELOAD: Values = Listed(&[
    ("list", "Reading the keys from the metadata store failed."),
    ("watch", "The watch on the metadata store could not be opened, or ended."),
    ("compacted", "The metadata store had already compacted the changes that the watch needed."),
    (
        "silent",
        "The watch sent nothing for 3 s, and a direct read of the metadata store then failed or showed newer \
         changes.",
    ),
    ("behind", "The etcd member that served the watch lagged behind its cluster."),
    (
        "quiet",
        "The metadata store's revision advanced, but the watch delivered no change for 10 s. This is normal \
         if other applications use the same etcd.",
    ),
    ("order", "The watch delivered a change out of order."),
    ("set_back", "The metadata store's revision went down, because it was restored from a backup."),
    (
        "taken",
        "This replica became the leader, and moved the data that the watch had collected into the leader's \
         state.",
    ),
]);

pub(super) const WATCH_START: Values = Listed(&[
    (
        "resumed",
        "The client already had the routes up to some revision, and received only the later changes.",
    ),
    ("snapshot", "The client first received all routes."),
    ("again", "A running watch had to receive all routes again."),
    ("refused", "The replica had too many watchers, or was not ready to serve routes."),
]);

pub(super) const NODE_HEALTH: Values = Listed(&[
    ("alive", "The datanode's heartbeats arrive on time."),
    ("suspect", "The datanode's heartbeats are overdue, but the leader does not consider it dead yet."),
    ("lost", "The leader considers the datanode dead. A dead datanode is counted only while it has regions."),
]);

pub(super) const UNFIT_STATE: Values = Listed(&[
    (
        "impaired",
        "Five test writes to the datanode's storage, or five attempts to connect to its port, failed in a \
         row.",
    ),
    ("probation", "The datanode was `impaired`, and has been working again for less than 60 s."),
]);

pub(super) const FAILOVER_HOLD: Values = Listed(&[
    ("paused", "An operator paused failovers."),
    ("maintenance", "Maintenance mode is on."),
    (
        "too_many_silent",
        "The failover brake has suspended failovers. Too many datanodes stopped sending heartbeats at the same \
         time, which suggests a network fault.",
    ),
    (
        "calming_down",
        "Enough silent datanodes have returned to release the failover brake. Failovers resume after a 10 s \
         wait.",
    ),
    (
        "stalled",
        "The leader's own process stalled, so missing heartbeats do not prove that a datanode failed.",
    ),
]);

pub(super) const INSTRUCTION: Values = Listed(&[
    ("open_regions", "Open regions for writing."),
    ("open_candidate", "Open a region read-only, as the target of a migration."),
    ("flush", "Write a region's in-memory data to the storage."),
    ("downgrade", "Stop writing to a region."),
    ("pause", "Hold back new writes to a region briefly."),
    ("catch_up", "On the target of a migration, read the writes that the source datanode has made."),
    ("upgrade", "Start writing to a migrated region."),
    ("close", "Close a region."),
    ("follow_regions", "Open followers of regions."),
    ("close_followers", "Close followers of regions."),
]);

pub(super) const INSTRUCTION_OUTCOME: Values = Listed(&[
    ("sent", "The leader sent the instruction, and did not wait for a reply."),
    ("not_sent", "The leader could not send the instruction."),
    ("replied", "The datanode replied in time."),
    ("timed_out", "The datanode did not reply in time."),
]);

pub(super) const REPLY: Values = Listed(&[
    ("reply", "The reply arrived while the leader was waiting for it."),
    (
        "reply_unawaited",
        "The reply arrived while the leader was not waiting for it, for example after a timeout.",
    ),
]);

pub(super) const COMMIT_OUTCOME: Values = Listed(&[
    ("done", "The transaction was committed."),
    ("term_over", "This replica had stopped leading, so nothing was written."),
    ("leadership_ended", "This replica stopped leading during the write, so the outcome is unknown."),
    ("conflict", "Another writer had changed one of the records, so nothing was written."),
    ("refused", "The metadata store rejected the transaction or was unreachable, so nothing was written."),
]);

pub(super) const BATCH_OUTCOME: Values = Listed(&[
    ("done", "The batch was committed."),
    ("conflict", "One of the records had changed in the metadata store. The batch is retried."),
    ("refused", "The metadata store was unavailable or full. The batch is retried."),
    (
        "dropped",
        "The metadata store rejected the batch with a permanent error, so the leader discarded the batch.",
    ),
    ("ended", "This replica stopped leading before the batch was known to be committed."),
]);

pub(super) const PROCEDURE: Values = Listed(&[
    ("migration", "One region moves between two live datanodes."),
    ("drain", "All regions move off one datanode."),
]);

pub(super) const MIGRATION_OUTCOME: Values = Listed(&[
    ("done", "The region moved to the target datanode."),
    ("undone", "The migration was rolled back."),
]);

pub(super) const BALANCE_RULE: Values = Listed(&[
    ("zones", "The region was in a zone that its keyspace does not allow."),
    ("capacity", "The source datanode had more regions than its limit, such as `--max-regions`."),
    ("count", "The source datanode had more regions per unit of weight than the target datanode."),
    ("load", "The source datanode was overloaded, or the target was underloaded."),
]);

pub(super) const MOVE_OUTCOME: Values =
    Listed(&[("done", "The region moved."), ("failed", "The move was refused or rolled back.")]);

pub(super) const FOLLOWER_STATE: Values = Listed(&[
    ("wanted", "The configured number of followers, summed over all regions."),
    ("warm", "Followers that are loaded and up to date."),
    ("loading", "Followers that are still loading, or that lag too far behind."),
    ("failed", "Followers that failed three times in a row while opening or updating."),
]);

pub(super) const FAILOVER_TARGET: Values = Listed(&[
    ("warm", "The new datanode had an up-to-date follower of the region."),
    ("loading", "The new datanode had a follower that was still loading or lagging."),
    ("cold", "The new datanode had no usable follower of the region."),
]);

pub(super) const SHARDING_STEP: Values = Listed(&[
    ("split", "Split a region in two."),
    ("merge", "Merge two neighbouring regions."),
    ("move", "Move a region to another datanode."),
]);

pub(super) const SHARDING_OUTCOME: Values = Listed(&[
    ("done", "A split or merge succeeded."),
    ("begun", "A move started. `metasrv_migrations_total` counts how it ends."),
    ("refused", "The step was refused or failed."),
    (
        "advised",
        "The leader only recommended the step. The step is counted again each time that the leader repeats \
         the recommendation.",
    ),
]);

pub(super) const ETCD_OPERATION: Values = Listed(&[
    ("commit", "Write a transaction."),
    ("get", "Read individual keys."),
    ("list", "Read a range of keys."),
    ("read_the_revision", "Read etcd's current revision, to check that a watch is up to date."),
    ("grant_a_lease", "Create the etcd lease that keeps a replica in the leader election."),
    ("keep_a_lease_alive", "Renew the etcd lease that keeps a replica in the leader election."),
    ("revoke_a_lease", "Revoke the etcd lease that keeps a replica in the leader election."),
    ("read_the_election_key", "Check that this replica's election key exists."),
    ("read_the_queue", "Read the list of replicas that stand for election."),
    ("watch_the_queue", "Open a watch on the list of replicas that stand for election."),
]);

pub(super) const ETCD_OUTCOME: Values = Listed(&[
    ("ok", "The request succeeded."),
    ("refused", "etcd rejected the request."),
    ("unavailable", "etcd was unavailable, and the request had no effect."),
    ("unknown", "No definite response arrived, so the request may have had an effect."),
]);

pub(super) const TLS_REFUSAL: Values = Listed(&[
    ("no_certificate", "The client presented no certificate."),
    ("expired", "The client's certificate has expired."),
    ("not_valid_yet", "The client's certificate is not valid yet."),
    ("unknown_issuer", "The client's certificate is not signed by a trusted authority."),
    ("invalid_certificate", "The client's certificate is invalid for another reason."),
    ("not_tls", "The client did not speak TLS."),
    (
        "refused_by_peer",
        "The client aborted the handshake, usually because it rejected the replica's certificate.",
    ),
    ("handshake", "The TLS handshake failed for another reason."),
    ("identity", "The certificate is valid, but the identity in it is not allowed to make this call."),
]);

pub(super) const METHOD: Values = Described("The call's name in snake case, such as `get_status`.");

pub(super) const CODE: Values = Described("The gRPC status code, such as `Ok` or `FailedPrecondition`.");
