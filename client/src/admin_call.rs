//! Sends admin RPCs to the leader or to any replica, and retries them where that is safe. Requests to
//! datanodes are retried by the `retry` module instead.
//!
//! Calls to the leader follow the retry rules that are documented on [`crate::AdminClient`]. A
//! call is sent only on a connection that has just carried a successful probe, which checks the replica's cluster. A replica that shuts down
//! resets connections that it has not accepted yet, and the client could not tell that from a lost response.
//! If the connection closes before the request is written, nothing was sent, and the call is retried.
//!
//! Calls that any replica can serve are hedged: replicas are queried one after another, each after a delay,
//! and the first response wins. An unresponsive replica costs only that delay, and normally just one replica
//! does the work.

use std::future::Future;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::client::{Leader, MetaClient};
use crate::error::{ClientError, describe, group_by_reason, never_sent, rounded, sent_by_peer};

/// Metadata key in which a standby returns the leader's address.
const LEADER_KEY: &str = "metasrv-leader";

/// Metadata key that marks a FAILED_PRECONDITION as sent by a replica that does not lead. The value is ignored.
const NOT_LEADER_KEY: &str = "metasrv-not-leader";

/// Time after which a call fails if no replica is reachable. Waiting longer would help only while a replica
/// restarts.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends admin RPCs, with one deadline for all attempts of a call. Clones are cheap.
#[derive(Clone)]
pub(crate) struct AdminCaller {
    pub(crate) client: MetaClient,
    pub(crate) limit: Duration,
}

/// Whether a call can safely be sent again after its response was lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Idempotency {
    /// The call only reads, or executing it twice has the same effect as once.
    Idempotent,
    /// A retry could execute the change twice.
    NonIdempotent,
}

/// The failure of one attempt to call the leader.
enum LeaderCallError {
    /// A retry is safe and may succeed.
    Retryable(ClientError),
    /// The call must not be retried.
    Final(ClientError),
}

/// The failure of a call to a single replica.
enum ReplicaCallError {
    /// The replica returned an error status.
    Rejected(Status),
    /// The connection failed, or the call timed out.
    NoResponse(ClientError),
}

impl AdminCaller {
    /// Creates a caller that uses the client's configured admin timeout.
    pub(crate) fn new(client: MetaClient) -> AdminCaller {
        let limit = client.config().timeouts.admin;
        AdminCaller { client, limit }
    }

    /// Returns the maximum size of a sent or received message, in bytes.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.client.config().max_message_bytes
    }

    /// Sends a call that any replica can serve, and returns the first successful response. Stops at an error
    /// that every replica would return.
    pub(crate) async fn call_any_replica<T, F>(
        &self,
        what: &'static str,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.call_freshest_replica(what, call, |_| 0).await
    }

    /// Like [`AdminCaller::call_any_replica`], but returns a response with an `age` above 0 only if no other
    /// replica has a fresher one.
    pub(crate) async fn call_freshest_replica<T, F>(
        &self,
        what: &'static str,
        call: impl Fn(Channel) -> F,
        age: impl Fn(&T) -> u64,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let started = Instant::now();
        self.client.choose_cluster().await?;
        let result = self.hedge(started, what, &call, &age).await;
        if result.is_err() && self.client.follow_successor().await {
            return self.hedge(started, what, &call, &age).await;
        }
        result
    }

    async fn hedge<T, F>(
        &self,
        started: Instant,
        what: &'static str,
        call: &impl Fn(Channel) -> F,
        age: &impl Fn(&T) -> u64,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut stale: Option<T> = None;
        let configured = self.client.peers();
        let leader = self.client.leader().map(|leader| leader.addr).filter(|addr| !configured.contains(addr));
        let ask = |addr| async move {
            let left = self.limit.saturating_sub(started.elapsed());
            (addr, self.send_to_replica(left, what, addr, |channel| self.checked(addr, channel, call)).await)
        };
        let mut asked = FuturesUnordered::new();
        let mut peers = configured.iter().chain(&leader).map(String::as_str);
        let (mut said, mut lost) = (Vec::new(), Vec::new());
        loop {
            let next = peers.next().map(|addr| asked.push(ask(addr)));
            // While more replicas remain, or a stale response is at hand, wait only briefly. Otherwise wait
            // until the call's deadline.
            let patience =
                if next.is_some() || stale.is_some() { self.replica_timeout() } else { self.limit };
            match tokio::time::timeout(patience, asked.next()).await {
                Ok(Some((_, Ok(answer)))) if age(&answer) == 0 => return Ok(answer),
                Ok(Some((_, Ok(answer)))) => stale = stale.into_iter().chain([answer]).min_by_key(age),
                Ok(Some((addr, Err(ReplicaCallError::Rejected(status))))) => {
                    match definitive_error(&status) {
                        Some(word) => return Err(word),
                        None => said.push((addr.to_owned(), describe(&status))),
                    }
                }
                Ok(Some((addr, Err(ReplicaCallError::NoResponse(error))))) => {
                    let why = match error {
                        ClientError::Transport { why, .. } => why,
                        ClientError::TimedOut { .. } => {
                            format!("no response within {:?}", rounded(self.limit))
                        }
                        other => other.to_string(),
                    };
                    lost.push((addr.to_owned(), why));
                }
                Ok(None) if next.is_none() => break,
                Err(_) if next.is_none() && stale.is_some() => break,
                Ok(None) | Err(_) => {}
            }
        }
        if let Some(answer) = stale {
            return Ok(answer);
        }
        // An error from a replica is more informative than a connection failure, so prefer it.
        Err(match said.is_empty() {
            true => ClientError::nobody_reachable(lost),
            false => ClientError::Failed(format!("could not {what}: {}", group_by_reason(said))),
        })
    }

    /// Runs `call` if `channel` leads to the client's cluster.
    pub(crate) async fn checked<T, F>(
        &self,
        addr: &str,
        channel: Channel,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.client.check_channel(addr, channel.clone()).await?;
        call(channel).await
    }

    /// Calls a single replica, with a timeout of [`AdminCaller::replica_timeout`].
    pub(crate) async fn call_replica<T, F>(
        &self,
        what: &'static str,
        addr: &str,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.call_replica_within(self.replica_timeout(), what, addr, call).await
    }

    /// Returns how long a single replica may take to start responding.
    pub(crate) fn replica_timeout(&self) -> Duration {
        self.client.config().timeouts.ask.min(self.limit)
    }

    /// Calls a single replica, with a timeout of `limit`.
    pub(crate) async fn call_replica_within<T, F>(
        &self,
        limit: Duration,
        what: &'static str,
        addr: &str,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.send_to_replica(limit, what, addr, call).await.map_err(|missed| match missed {
            ReplicaCallError::Rejected(status) => ClientError::transport(addr, &status),
            ReplicaCallError::NoResponse(error) => error,
        })
    }

    /// Calls one replica with the full time limit. The inner error is the replica's refusal.
    pub(crate) async fn call_replica_for_answer<T, F>(
        &self,
        what: &'static str,
        addr: &str,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<Result<T, ClientError>, ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        match self.send_to_replica(self.limit, what, addr, |channel| self.checked(addr, channel, call)).await
        {
            Ok(value) => Ok(Ok(value)),
            Err(ReplicaCallError::Rejected(status)) if is_not_leader(&status) => {
                Err(ClientError::NotLeader { addr: addr.to_owned(), leader: None, term: 0 })
            }
            Err(ReplicaCallError::Rejected(status)) => {
                let refused = || ClientError::Refused(status.message().to_owned());
                match definitive_error(&status) {
                    Some(error) => Ok(Err(error)),
                    None if status.code() == Code::FailedPrecondition => Ok(Err(refused())),
                    None => Err(ClientError::transport(addr, &status)),
                }
            }
            Err(ReplicaCallError::NoResponse(error)) => Err(error),
        }
    }

    async fn send_to_replica<T, F>(
        &self,
        limit: Duration,
        what: &'static str,
        addr: &str,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<T, ReplicaCallError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let lent = self.client.channels().get(addr).map_err(ReplicaCallError::NoResponse)?;
        let answer = tokio::time::timeout(limit, call(lent.channel.clone())).await;
        // A refusal shows that the connection works. After an eviction, a heartbeat stream would keep it, and the pool would open
        // a second one, whose failure nothing detects.
        if !answer.as_ref().is_ok_and(|answer| answer.as_ref().err().is_none_or(sent_by_peer)) {
            self.client.channels().evict(&lent);
        }
        match answer {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(status)) if sent_by_peer(&status) => Err(ReplicaCallError::Rejected(status)),
            Ok(Err(status)) => {
                let why = self.client.channels().diagnose(addr, &status).await;
                Err(ReplicaCallError::NoResponse(ClientError::Transport { addr: addr.to_owned(), why }))
            }
            Err(_) => {
                let why = format!("{addr} did not respond");
                Err(ReplicaCallError::NoResponse(ClientError::TimedOut { what, after: limit, why }))
            }
        }
    }

    /// Calls the leader, discovering it if needed. Retries until the deadline, as far as `repeat` allows.
    pub(crate) async fn call_leader<T, F>(
        &self,
        what: &'static str,
        repeat: Idempotency,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let started = Instant::now();
        let mut waits = self.client.config().back_off.start();
        loop {
            let left = self.limit.saturating_sub(started.elapsed());
            let error = match self.attempt(what, repeat, left, &call).await {
                Ok(value) => return Ok(value),
                Err(LeaderCallError::Final(error)) => return Err(error),
                Err(LeaderCallError::Retryable(error)) => error,
            };
            let given_up = match &error {
                ClientError::NobodyReachable { .. } => UNREACHABLE_TIMEOUT.min(self.limit),
                _ => self.limit,
            };
            let wait = if error.names_leader() { Duration::from_millis(1) } else { waits.next_wait() };
            if started.elapsed() + wait >= given_up {
                return Err(match error {
                    ClientError::NobodyReachable { .. } | ClientError::NoLeader { .. } => error,
                    other => ClientError::TimedOut { what, after: self.limit, why: other.to_string() },
                });
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Sends an idempotent call to the leader once. The outer error is one that another attempt may cure.
    pub(crate) async fn call_leader_once<T, F>(
        &self,
        what: &'static str,
        call: impl Fn(Channel) -> F,
    ) -> Result<Result<T, ClientError>, ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        match self.attempt(what, Idempotency::Idempotent, self.limit, call).await {
            Ok(value) => Ok(Ok(value)),
            Err(LeaderCallError::Final(error)) => Ok(Err(error)),
            Err(LeaderCallError::Retryable(error)) => Err(error),
        }
    }

    async fn attempt<T, F>(
        &self,
        what: &'static str,
        repeat: Idempotency,
        left: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, LeaderCallError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let leader = match self.client.leader() {
            Some(leader) => leader,
            None => self.client.ask_leader().await.map_err(|error| match error.is_retryable() {
                true => LeaderCallError::Retryable(error),
                false => LeaderCallError::Final(error),
            })?,
        };
        // Use a dedicated connection. If opening it fails, the request was certainly not sent.
        let channel = match self.client.channels().connect(&leader.addr).await {
            Ok(channel) => channel,
            Err(error) => {
                self.client.forget_leader(&leader);
                return Err(LeaderCallError::Retryable(error));
            }
        };
        let limit =
            if repeat == Idempotency::Idempotent { left } else { self.client.config().timeouts.connect };
        let began = Instant::now();
        if let Err(error) = self.verify_connection(&leader, channel.clone(), limit).await {
            self.client.forget_leader(&leader);
            return Err(LeaderCallError::Retryable(error));
        }
        match tokio::time::timeout_at(began + left, call(channel)).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                Err(self.classify_precondition_failure(&leader, &status).await)
            }
            Ok(Err(status)) => {
                let failure = classify_failure(what, repeat, &leader, &status);
                if matches!(failure, LeaderCallError::Retryable(_)) {
                    self.client.forget_leader(&leader);
                }
                Err(failure)
            }
            Err(_) => {
                self.client.forget_leader(&leader);
                let why = format!("{} did not respond in time", leader.addr);
                Err(LeaderCallError::Final(match repeat {
                    Idempotency::Idempotent => ClientError::TimedOut { what, after: self.limit, why },
                    Idempotency::NonIdempotent => ClientError::Unknown { what, why },
                }))
            }
        }
    }

    /// Probes the replica to verify that it has accepted this connection, and belongs to the client's cluster.
    async fn verify_connection(
        &self,
        leader: &Leader,
        channel: Channel,
        limit: Duration,
    ) -> Result<(), ClientError> {
        match tokio::time::timeout(limit, self.client.check_channel(&leader.addr, channel)).await {
            Ok(checked) => checked.map_err(|status| ClientError::transport(&leader.addr, &status)),
            Err(_) => {
                let why = format!("no response within {:?}", rounded(limit));
                Err(ClientError::Transport { addr: leader.addr.clone(), why })
            }
        }
    }

    /// Classifies a FAILED_PRECONDITION, which is either a standby's redirect or the leader's rejection. If
    /// the metadata does not distinguish the two, discovers the leader again. A rejection by the leader is
    /// final.
    async fn classify_precondition_failure(&self, asked: &Leader, status: &Status) -> LeaderCallError {
        let named =
            status.metadata().get(LEADER_KEY).map(|value| value.to_str().unwrap_or_default().to_owned());
        let not_leader = |leader: Option<String>| {
            LeaderCallError::Retryable(ClientError::NotLeader {
                addr: asked.addr.clone(),
                leader,
                term: asked.term,
            })
        };
        self.client.forget_leader(asked);
        if let Some(named) = named {
            let followed = named != asked.addr && self.client.hint(&named, self.client.highest_term());
            return not_leader(followed.then_some(named));
        }
        match self.client.ask_leader().await {
            Ok(leader) if leader == *asked && !is_not_leader(status) => {
                LeaderCallError::Final(ClientError::Refused(status.message().to_owned()))
            }
            Ok(leader) if leader != *asked => not_leader(Some(leader.addr)),
            _ => not_leader(None),
        }
    }
}

/// Returns whether a replica rejected a call because it does not lead. A replica that lost leadership a moment ago may
/// still be named by the others.
fn is_not_leader(status: &Status) -> bool {
    status.metadata().contains_key(NOT_LEADER_KEY)
}

/// Maps the status of a failed call to a client error, and decides whether the call may be retried.
fn classify_failure(
    what: &'static str,
    repeat: Idempotency,
    leader: &Leader,
    status: &Status,
) -> LeaderCallError {
    let message = || status.message().to_owned();
    match status.code() {
        Code::NotFound => LeaderCallError::Final(ClientError::NotFound(message())),
        Code::InvalidArgument | Code::OutOfRange => {
            LeaderCallError::Final(ClientError::InvalidArgument(message()))
        }
        Code::ResourceExhausted | Code::AlreadyExists | Code::PermissionDenied | Code::Unauthenticated => {
            LeaderCallError::Final(ClientError::Refused(message()))
        }
        Code::Unimplemented => LeaderCallError::Final(ClientError::Refused(describe(status))),
        Code::Unavailable if sent_by_peer(status) && repeat == Idempotency::NonIdempotent => {
            LeaderCallError::Final(ClientError::Failed(message()))
        }
        _ if repeat == Idempotency::Idempotent || never_sent(status) => {
            LeaderCallError::Retryable(ClientError::transport(&leader.addr, status))
        }
        _ => LeaderCallError::Final(ClientError::Unknown {
            what,
            why: format!("{}: {}", leader.addr, describe(status)),
        }),
    }
}

/// Returns the client error for a status that every other replica would return too. Returns `None` if another
/// replica may succeed.
fn definitive_error(status: &Status) -> Option<ClientError> {
    let message = || status.message().to_owned();
    match status.code() {
        Code::NotFound => Some(ClientError::NotFound(message())),
        Code::InvalidArgument | Code::OutOfRange => Some(ClientError::InvalidArgument(message())),
        Code::PermissionDenied | Code::Unauthenticated | Code::ResourceExhausted => {
            Some(ClientError::Refused(message()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_non_leader_is_recognized_by_its_marker() {
        let mut status = Status::failed_precondition("any text");
        assert!(!is_not_leader(&status));
        status.metadata_mut().insert("metasrv-not-leader", "true".parse().unwrap());
        assert!(is_not_leader(&status));
    }
}
