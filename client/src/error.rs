//! [`ClientError`], the error of calls to metasrv, and helpers that classify gRPC statuses.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::time::Duration;

use metasrv_core::cluster_choice::describe_disagreement;
use metasrv_core::identity::Identity;
use tonic::{Code, Status};

use crate::config::ConfigError;
use crate::probe::ConnectionFault;

/// The error of a call or stream to metasrv.
///
/// [`ClientError::is_retryable`] returns whether a retry can help, and [`ClientError::advice`] suggests a
/// remedy.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The client's configuration is invalid.
    #[error("invalid client configuration: {0}")]
    Config(#[from] ConfigError),

    /// None of the configured replicas responded.
    #[error("no metasrv replica could be reached: {why}")]
    NobodyReachable {
        /// The failure of each replica.
        why: String,
    },

    /// Replicas responded, but none reported a usable leader.
    #[error("metasrv has no leader at the moment: {why}")]
    NoLeader {
        /// The response or failure of each replica.
        why: String,
    },

    /// The request reached a replica that is not the leader.
    #[error("{addr} is not the leader{}", leader.as_deref().map(|leader| format!("; the leader is {leader}")).unwrap_or_default())]
    NotLeader {
        /// Address of the replica that received the request.
        addr: String,
        /// Address of the leader, if the replica knows it.
        leader: Option<String>,
        /// The leader's term, or 0 if the replica did not report it.
        term: u64,
    },

    /// Another replica became leader while the client was waiting for a response.
    #[error("{addr} became the leader in term {term}")]
    LeaderChanged {
        /// Address of the new leader.
        addr: String,
        /// Term of the new leader.
        term: u64,
    },

    /// A response came from a deposed leader: its term is lower than the highest term seen.
    #[error("{addr} responded as the leader of term {term}, but term {highest} has already started")]
    LowerTerm {
        /// Address of the replica that responded.
        addr: String,
        /// Term of the rejected response.
        term: u64,
        /// The highest term that the client had seen.
        highest: u64,
    },

    /// metasrv already knows a process of this node with a higher `node_epoch`.
    #[error("metasrv knows a newer process with this node id (node epoch {known}): {message}")]
    StaleIncarnation {
        /// The `node_epoch` of the newer process.
        known: u64,
        /// The error message from metasrv.
        message: String,
    },

    /// A newer process of this node took over.
    #[error("this process was superseded by a newer process with the same node id: {message}")]
    Superseded {
        /// The error message from metasrv.
        message: String,
    },

    /// The replica belongs to a different metasrv installation than this node.
    #[error(
        "{addr} belongs to another metasrv installation ({theirs:#018x}), not to {}. Check the address. If etcd was emptied, \
         restore a snapshot",
        describe_expected(*ours)
    )]
    OtherInstallation {
        /// Address of the replica that responded.
        addr: String,
        /// Id of this node's installation, or 0 if it has only a pin.
        ours: u64,
        /// Id of the replica's installation, or 0 if it did not report one.
        theirs: u64,
    },

    /// The replica belongs to a copy of this node's cluster, such as a restored snapshot.
    #[error(
        "{addr} belongs to a copy ({theirs}) of this node's cluster ({ours}). If the copy has replaced the cluster, stop the \
         old replicas, and start the new ones at most of the configured addresses"
    )]
    OtherLineage {
        /// Address of the replica that responded.
        addr: String,
        /// The identity of this node's cluster.
        ours: Identity,
        /// The identity of the copy. It equals `ours` if etcd's files were copied.
        theirs: Identity,
    },

    /// The configured replicas belong to several installations, or to copies of one. Nothing was changed.
    #[error("{}", describe_disagreement(replicas))]
    SeveralClusters {
        /// The address and the identity of each replica that responded.
        replicas: Vec<(String, Identity)>,
    },

    /// The replica closed the stream without an error.
    #[error("{addr} closed the stream")]
    Ended {
        /// Address of the replica that closed the stream.
        addr: String,
    },

    /// The connection failed, or the replica closed a stream with an error.
    #[error("{addr}: {why}")]
    Transport {
        /// Address of the replica that the connection leads to.
        addr: String,
        /// Description of the transport failure.
        why: String,
    },

    /// The requested object, such as a region, node or keyspace, does not exist.
    #[error("{0}")]
    NotFound(String),

    /// The request is invalid. Nothing was changed.
    #[error("{0}")]
    InvalidArgument(String),

    /// metasrv rejected a well-formed request, for example because of a precondition or missing permission.
    /// Nothing was changed.
    #[error("{0}")]
    Refused(String),

    /// The call failed for a reason that an immediate retry would not fix.
    #[error("{0}")]
    Failed(String),

    /// The response to a non-idempotent call was lost. The change may have been applied, or may still be
    /// applied. Check the cluster's state before retrying.
    #[error(
        "the request to {what} may or may not have been applied, because its response was lost ({why}). \
         Run `metactl events` before you retry"
    )]
    Unknown {
        /// Name of the operation whose outcome is unknown.
        what: &'static str,
        /// Description of how the response was lost.
        why: String,
    },

    /// The deadline passed. The request was not executed, or is safe to repeat.
    #[error("could not {what} within {:?}: {why}", rounded(*after))]
    TimedOut {
        /// Name of the operation that timed out.
        what: &'static str,
        /// The timeout that elapsed.
        after: Duration,
        /// The last error before the deadline.
        why: String,
    },
}

impl ClientError {
    /// Returns a suggested remedy, to show to the user next to the error.
    pub fn advice(&self) -> &'static str {
        use ClientError::*;
        match self {
            Config(_) => "Correct the named fields of MetaClientConfig.",
            NobodyReachable { .. } | Transport { .. } => {
                "Check that metasrv is running, and that the addresses and TLS settings match its gRPC port."
            }
            NoLeader { .. } | TimedOut { .. } | Failed(_) => "Run `metactl status` to find the cause.",
            NotLeader { .. } | LeaderChanged { .. } | LowerTerm { .. } | Ended { .. } => {
                "Retry the call. The client finds the new leader automatically."
            }
            StaleIncarnation { .. } | Superseded { .. } => {
                "Stop this process, and give each datanode its own id."
            }
            OtherInstallation { .. } => "Check the addresses. If etcd was emptied, restore a snapshot.",
            OtherLineage { .. } | SeveralClusters { .. } => "List the replicas of only one cluster.",
            NotFound(_) => {
                "Check the name with `metactl keyspace list`, `metactl region list` or `metactl node list`."
            }
            InvalidArgument(_) | Refused(_) => {
                "Nothing was changed. Fix the cause that the error names, then retry."
            }
            Unknown { .. } => {
                "Run `metactl events` to check whether the change was applied before you retry."
            }
        }
    }

    /// Returns whether a retry is safe and may succeed without a change of configuration.
    pub fn is_retryable(&self) -> bool {
        match self {
            ClientError::NobodyReachable { .. }
            | ClientError::NoLeader { .. }
            | ClientError::NotLeader { .. }
            | ClientError::LeaderChanged { .. }
            | ClientError::LowerTerm { .. }
            | ClientError::OtherInstallation { .. }
            | ClientError::OtherLineage { .. }
            | ClientError::Ended { .. }
            | ClientError::Transport { .. }
            | ClientError::TimedOut { .. } => true,
            ClientError::Config(_)
            | ClientError::SeveralClusters { .. }
            | ClientError::StaleIncarnation { .. }
            | ClientError::Superseded { .. }
            | ClientError::NotFound(_)
            | ClientError::InvalidArgument(_)
            | ClientError::Refused(_)
            | ClientError::Failed(_)
            | ClientError::Unknown { .. } => false,
        }
    }

    /// Returns whether the error identifies the current leader, so that a retry needs no backoff.
    pub fn names_leader(&self) -> bool {
        matches!(self, ClientError::NotLeader { leader: Some(_), .. } | ClientError::LeaderChanged { .. })
    }

    /// Creates [`ClientError::SeveralClusters`] from each replica's address and identity.
    #[doc(hidden)]
    pub fn several_clusters(replicas: impl IntoIterator<Item = (String, Identity)>) -> ClientError {
        let mut replicas = Vec::from_iter(replicas);
        replicas.sort();
        ClientError::SeveralClusters { replicas }
    }

    /// Wraps the status of a failed call or stream in [`ClientError::Transport`].
    pub(crate) fn transport(addr: &str, status: &Status) -> ClientError {
        ClientError::Transport { addr: addr.to_owned(), why: describe(status) }
    }

    /// Creates [`ClientError::NobodyReachable`] from each replica's address and failure.
    pub(crate) fn nobody_reachable(failures: Vec<(String, String)>) -> ClientError {
        ClientError::NobodyReachable { why: group_by_reason(failures) }
    }
}

fn describe_expected(installation: u64) -> String {
    match installation {
        0 => "the one that --installation or the bundle names".to_owned(),
        _ => format!("this node's ({installation:#018x})"),
    }
}

/// Returns whether the peer sent this status. A status caused by a local connection failure has an error
/// source, and a received one has none.
pub(crate) fn sent_by_peer(status: &Status) -> bool {
    std::error::Error::source(status).is_none()
}

/// Returns whether a failed request was certainly not sent, because no connection could be opened, or the
/// connection closed before it took the request.
pub(crate) fn never_sent(status: &Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.any(|cause| {
        cause.is::<tonic::ConnectError>()
            || cause.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
    })
}

/// Returns whether a request failed because its connection or stream broke. The status code does not show
/// that: tonic picks `UNKNOWN`, `CANCELLED` or `INTERNAL`, depending on the moment of the break.
pub(crate) fn is_broken_connection(status: &Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.any(|cause| cause.is::<hyper::Error>())
}

/// Describes a failed call in one line: the peer's message, or the cause of the connection failure.
pub(crate) fn describe(status: &Status) -> String {
    if !sent_by_peer(status) {
        return TransportFailure::from_error(status).into_message();
    }
    match (status.code(), status.message()) {
        (Code::Unimplemented, "") => {
            "Unimplemented: the server is an older metasrv, or another gRPC service".to_owned()
        }
        // The peer's message alone does not show that the port or the certificate is wrong.
        (code @ (Code::Unimplemented | Code::PermissionDenied | Code::Unauthenticated), message) => {
            format!("{code:?}: {message}")
        }
        (code, "") => format!("the server returned the gRPC status {code:?}"),
        (_, message) => message.to_owned(),
    }
}

/// Rounds a duration for a message: to a tenth of a second, or to a millisecond if it is under a second.
pub(crate) fn rounded(duration: Duration) -> Duration {
    let step_ms: u64 = if duration < Duration::from_secs(1) { 1 } else { 100 };
    let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    Duration::from_millis(micros.saturating_add(step_ms * 500) / (step_ms * 1_000) * step_ms)
}

/// Formats pairs of address and reason as `a, b: reason; c: reason`. The text does not depend on their order.
pub(crate) fn group_by_reason(mut failures: Vec<(String, String)>) -> String {
    failures.sort_unstable();
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    failures.into_iter().for_each(|(addr, why)| by_reason.entry(why).or_default().push(addr));
    let mut groups: Vec<_> =
        by_reason.into_iter().map(|(why, addrs)| format!("{}: {why}", addrs.join(", "))).collect();
    groups.sort_unstable();
    groups.join("; ")
}

/// The description of a connection failure, derived from the types in its chain of causes.
pub(crate) enum TransportFailure {
    /// The error identifies the cause.
    Cause(String),
    /// The error is only a symptom. A probe may find the cause.
    Symptom(String),
}

impl TransportFailure {
    /// Classifies a transport error by its chain of causes.
    pub(crate) fn from_error(error: &(dyn std::error::Error + 'static)) -> TransportFailure {
        let causes = || std::iter::successors(Some(error), |cause| cause.source());
        let any_hyper =
            |test: fn(&hyper::Error) -> bool| causes().filter_map(|cause| cause.downcast_ref()).any(test);
        let kind = causes().filter_map(|cause| cause.downcast_ref()).map(io::Error::kind).last();
        let is_closed = any_hyper(|error| error.is_canceled() || error.is_closed())
            || matches!(
                kind,
                Some(ErrorKind::BrokenPipe | ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof)
            );
        match kind {
            Some(ErrorKind::ConnectionRefused) => Self::Cause(ConnectionFault::Refused.with_advice()),
            Some(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable) => {
                Self::Cause("the host is unreachable (check the address and the network)".to_owned())
            }
            _ if kind == Some(ErrorKind::TimedOut) || any_hyper(hyper::Error::is_timeout) => {
                Self::Cause("the connection timed out (check the address and the network)".to_owned())
            }
            _ if is_closed => Self::Symptom("the connection was closed".to_owned()),
            _ => Self::Symptom(format!("the connection failed: {}", causes().last().unwrap_or(error))),
        }
    }

    pub(crate) fn into_message(self) -> String {
        let (Self::Cause(message) | Self::Symptom(message)) = self;
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_printed_rounded() {
        for (nanos, printed) in [(1_999_552_673, "2s"), (1_540_000_000, "1.5s"), (199_700_000, "200ms")] {
            let after = Duration::from_nanos(nanos);
            let error = ClientError::TimedOut { what: "list regions", after, why: "busy".to_owned() };
            assert_eq!(error.to_string(), format!("could not list regions within {printed}: busy"));
        }
    }

    #[test]
    fn replicas_with_the_same_failure_are_listed_together() {
        let failures = [("c:1", "down"), ("b:1", "slow"), ("a:1", "down")];
        let failures = failures.map(|(addr, why)| (addr.to_owned(), why.to_owned()));
        assert_eq!(group_by_reason(failures.into()), "a:1, c:1: down; b:1: slow");
    }
}
