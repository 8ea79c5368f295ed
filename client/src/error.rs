//! [`ClientError`], the error of calls to metasrv, and helpers that classify gRPC statuses.

use std::time::Duration;

use tonic::{Code, Status};

use crate::config::ConfigError;

/// The error of a call or stream to metasrv.
///
/// [`ClientError::is_retryable`] returns whether a retry can help, and [`ClientError::advice`] suggests a
/// remedy.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// The client's configuration is invalid.
    #[error("bad configuration: {0}")]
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
    #[error("{addr} does not lead{}", leader.as_deref().map(|leader| format!("; {leader} does")).unwrap_or_default())]
    NotLeader {
        /// Address of the replica that received the request.
        addr: String,
        /// Address of the leader, if the replica knows it.
        leader: Option<String>,
        /// The leader's term, or 0 if the replica did not report it.
        term: u64,
    },

    /// Another replica became leader while the client was waiting for a response.
    #[error("{addr} leads now, in term {term}")]
    LeaderChanged {
        /// Address of the new leader.
        addr: String,
        /// Term of the new leader.
        term: u64,
    },

    /// A response came from a deposed leader: its term is lower than the highest term seen.
    #[error("{addr} speaks for term {term}, but term {highest} has been seen")]
    LowerTerm {
        /// Address of the replica that responded.
        addr: String,
        /// Term of the rejected response.
        term: u64,
        /// The highest term that the client had seen.
        highest: u64,
    },

    /// metasrv already knows a process of this node with a higher `node_epoch`.
    #[error("a newer process of this node is known, with node epoch {known}: {message}")]
    StaleIncarnation {
        /// The `node_epoch` of the newer process.
        known: u64,
        /// The error message from metasrv.
        message: String,
    },

    /// A newer process of this node took over.
    #[error("this process was superseded by a newer one of the same node: {message}")]
    Superseded {
        /// The error message from metasrv.
        message: String,
    },

    /// The replica belongs to a different metasrv installation than this node.
    #[error("{addr} belongs to another metasrv installation ({theirs:#018x}) than this node ({ours:#018x})")]
    OtherInstallation {
        /// Address of the replica that responded.
        addr: String,
        /// Id of this node's installation.
        ours: u64,
        /// Id of the replica's installation, or 0 if it did not report one.
        theirs: u64,
    },

    /// The replica closed the stream without an error.
    #[error("{addr} ended the stream")]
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
        "{what}: the answer was lost, so it may or may not have been done; look before you repeat it ({why})"
    )]
    Unknown {
        /// Name of the operation whose outcome is unknown.
        what: &'static str,
        /// Description of how the response was lost.
        why: String,
    },

    /// The deadline passed. The request was not executed, or is safe to repeat.
    #[error("{what}: no success within {after:?} ({why})")]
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
                "Check that metasrv runs, and that addresses and TLS settings are those of its gRPC port."
            }
            NoLeader { .. } | TimedOut { .. } | Failed(_) => "Run `metactl status`: it names the cause.",
            NotLeader { .. } | LeaderChanged { .. } | LowerTerm { .. } | Ended { .. } => {
                "Try again: the client follows the leader."
            }
            StaleIncarnation { .. } | Superseded { .. } => {
                "End this process, and give each datanode its own id."
            }
            OtherInstallation { .. } => "Check the addresses. If etcd was emptied, restore a snapshot.",
            NotFound(_) => {
                "Check the name, or create it: `metactl keyspace create`, `metactl region create`."
            }
            InvalidArgument(_) | Refused(_) => "Nothing was changed. Remove the named cause, then try again.",
            Unknown { .. } => "Look at `metactl events` before you repeat it.",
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
            | ClientError::Ended { .. }
            | ClientError::Transport { .. }
            | ClientError::TimedOut { .. } => true,
            ClientError::Config(_)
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

    /// Wraps the status of a failed call or stream in [`ClientError::Transport`].
    pub(crate) fn transport(addr: &str, status: &Status) -> ClientError {
        ClientError::Transport { addr: addr.to_owned(), why: describe(status) }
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

/// Formats a status and its chain of causes as one line.
pub(crate) fn describe(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = std::error::Error::source(status);
    while let Some(inner) = cause {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            if !text.is_empty() {
                text.push_str(": ");
            }
            text.push_str(&inner_text);
        }
        cause = inner.source();
    }
    if text.is_empty() || status.code() != Code::Unknown {
        text = format!("{:?}: {text}", status.code());
    }
    text.trim_end_matches(": ").to_owned()
}
