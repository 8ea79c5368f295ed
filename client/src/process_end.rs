//! Reports the end of a datanode process to the leader.
//!
//! A process that is about to exit sends `Leave`, so that its regions move away. A supervisor that has reaped
//! a process sends `CertifyEnd`, so that failover need not wait for the lease. Both calls are idempotent, and
//! are retried across leader changes until the leader accepts them or rejects them permanently.

use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::admin::supervisor_client::SupervisorClient;
use metasrv_proto::admin::{
    CertifyCrashRequest, CertifyEndRequest, CertifyEndResponse, LeaveRequest, LeaveResponse,
    ReportStartFailureRequest,
};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::client::{Leader, MetaClient};
use crate::error::{ClientError, describe, sent_by_peer};

/// Metadata key in which a standby returns the leader's address.
const LEADER_KEY: &str = "metasrv-leader";

/// Time limit for reporting a failed start, which delays the exit.
const START_FAILURE_TIMEOUT: Duration = Duration::from_secs(2);

/// The failure of one attempt to deliver a report.
enum ExitReportError {
    /// A retry may succeed.
    Retryable(ClientError),
    /// A retry would fail in the same way.
    Final(ClientError),
}

/// A `Leave` or `CertifyEnd` call to deliver to the leader.
struct ExitReport<F> {
    what: &'static str,
    limit: Duration,
    send: F,
    /// Whether to send the call to every replica if the first attempt fails.
    relayed: bool,
}

impl MetaClient {
    /// Reports to the leader that a process of this node has exited and was reaped by its parent. The
    /// process's regions can then fail over without waiting for its lease.
    ///
    /// Retries with backoff until the leader accepts the report or knows a newer process of the node, for at
    /// most `limit`.
    ///
    /// # Errors
    /// [`ClientError::TimedOut`] if no leader confirmed the report in time. Calling again is safe.
    /// [`ClientError::InvalidArgument`] and [`ClientError::Refused`] are permanent.
    pub async fn certify_end(
        &self,
        request: &CertifyEndRequest,
        limit: Duration,
    ) -> Result<CertifyEndResponse, ClientError> {
        let request = *request;
        let send = move |mut stub: SupervisorClient<Channel>| async move { stub.certify_end(request).await };
        let call = ExitReport { what: "certify the exit of a process", limit, send, relayed: false };
        self.send_until_accepted(&call, |response| response.term).await
    }

    /// Like [`MetaClient::certify_end`], with the cause of the exit, and up to 1,024 regions whose calls were running.
    ///
    /// # Errors
    /// As for [`MetaClient::certify_end`].
    #[doc(hidden)]
    pub async fn certify_crash(
        &self,
        request: &CertifyCrashRequest,
        limit: Duration,
    ) -> Result<CertifyEndResponse, ClientError> {
        let send = |mut stub: SupervisorClient<Channel>| {
            let request = request.clone();
            async move { stub.certify_crash(request).await }
        };
        let call = ExitReport { what: "certify the exit of a process", limit, send, relayed: false };
        self.send_until_accepted(&call, |response| response.term).await
    }

    /// Reports the error with which this process is about to exit before its first heartbeat, so that `metactl status`
    /// can quote it. Makes one attempt of at most two seconds, and returns whether the leader has received it.
    pub async fn report_start_failure(&self, error: &str) -> bool {
        let (cluster_id, node_id) = (self.config().cluster_id, self.member_id());
        let send = |mut stub: SupervisorClient<Channel>| {
            let request = ReportStartFailureRequest { cluster_id, node_id, error: error.to_owned() };
            async move { stub.report_start_failure(request).await }
        };
        let call =
            ExitReport { what: "report a failed start", limit: START_FAILURE_TIMEOUT, send, relayed: false };
        // Nothing is stored, so the term of the receiver does not matter.
        let sent = tokio::time::timeout(call.limit, self.send_to_leader(&call, |_| u64::MAX)).await;
        matches!(sent, Ok(Ok(_)))
    }

    /// Reports to the leader that a process of this node is about to exit, or has stopped writing, so that
    /// its regions move to other datanodes.
    ///
    /// Retries like [`MetaClient::certify_end`]. If the first attempt fails, the request is also sent to
    /// every replica, which relays it to the next leader.
    ///
    /// # Errors
    /// As for [`MetaClient::certify_end`].
    pub async fn leave(&self, request: &LeaveRequest, limit: Duration) -> Result<LeaveResponse, ClientError> {
        let request = *request;
        let send = move |mut stub: SupervisorClient<Channel>| async move { stub.leave(request).await };
        let call = ExitReport { what: "announce the shutdown of a process", limit, send, relayed: true };
        self.send_until_accepted(&call, |response| response.term).await
    }

    async fn send_until_accepted<R, F, S>(
        &self,
        call: &ExitReport<S>,
        term: fn(&R) -> u64,
    ) -> Result<R, ClientError>
    where
        S: Fn(SupervisorClient<Channel>) -> F,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let mut waits = self.config().back_off.start();
        let mut last = None;
        let mut relayed = call.relayed;
        let attempts = async {
            loop {
                match self.send_to_leader(call, term).await {
                    Ok(response) => return Ok(response),
                    Err(ExitReportError::Final(error)) => return Err(error),
                    Err(ExitReportError::Retryable(error)) => last = Some(error),
                }
                if std::mem::take(&mut relayed) {
                    self.send_to_all_replicas(call).await;
                }
                waits.wait().await;
            }
        };
        let done = tokio::time::timeout(call.limit, attempts).await;
        done.unwrap_or_else(|_| {
            let why =
                last.map_or_else(|| "no replica responded in time".to_owned(), |error| error.to_string());
            Err(ClientError::TimedOut { what: call.what, after: call.limit, why })
        })
    }

    /// Sends the call to all replicas concurrently, and ignores their responses.
    async fn send_to_all_replicas<R, F, S>(&self, call: &ExitReport<S>)
    where
        S: Fn(SupervisorClient<Channel>) -> F,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let channels = self.replicas().into_iter().filter_map(|peer| self.channels().get(&peer).ok());
        let sent: Vec<F> = channels.map(|lent| (call.send)(SupervisorClient::new(lent.channel))).collect();
        // Only the leader's response matters, and the caller keeps retrying to get it.
        let _ = tokio::time::timeout(self.config().timeouts.ask, join_all(sent)).await;
    }

    async fn send_to_leader<R, F, S>(
        &self,
        call: &ExitReport<S>,
        term: fn(&R) -> u64,
    ) -> Result<R, ExitReportError>
    where
        S: Fn(SupervisorClient<Channel>) -> F,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let leader = match self.leader() {
            Some(leader) => leader,
            None => self.ask_leader().await.map_err(ExitReportError::Retryable)?,
        };
        let lent = self.channels().get(&leader.addr).map_err(ExitReportError::Retryable)?;
        let stub = SupervisorClient::new(lent.channel.clone());
        let after = self.config().timeouts.ask;
        match tokio::time::timeout(after, (call.send)(stub)).await {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                let (term, highest) = (term(&response), self.highest_term());
                if term < highest {
                    // The response came from a deposed leader, which may not have persisted the report.
                    self.forget_leader(&leader);
                    return Err(ExitReportError::Retryable(ClientError::LowerTerm {
                        addr: leader.addr,
                        term,
                        highest,
                    }));
                }
                Ok(response)
            }
            Ok(Err(status)) => {
                self.forget_leader(&leader);
                if !sent_by_peer(&status) {
                    self.channels().evict(&lent);
                }
                Err(self.classify_rejection(&leader, &status))
            }
            Err(_) => {
                self.forget_leader(&leader);
                self.channels().evict(&lent);
                let why = format!("{} did not respond", leader.addr);
                Err(ExitReportError::Retryable(ClientError::TimedOut { what: call.what, after, why }))
            }
        }
    }

    fn classify_rejection(&self, leader: &Leader, status: &Status) -> ExitReportError {
        let message = || status.message().to_owned();
        match status.code() {
            Code::InvalidArgument | Code::OutOfRange => {
                ExitReportError::Final(ClientError::InvalidArgument(message()))
            }
            Code::PermissionDenied | Code::Unauthenticated => {
                ExitReportError::Final(ClientError::Refused(message()))
            }
            Code::Unimplemented => ExitReportError::Final(ClientError::Refused(describe(status))),
            Code::FailedPrecondition => {
                let named = status.metadata().get(LEADER_KEY).and_then(|value| value.to_str().ok());
                let followed = named
                    .filter(|named| *named != leader.addr && self.hint(named, self.highest_term()))
                    .map(str::to_owned);
                ExitReportError::Retryable(ClientError::NotLeader {
                    addr: leader.addr.clone(),
                    leader: followed,
                    term: leader.term,
                })
            }
            _ => ExitReportError::Retryable(ClientError::transport(&leader.addr, status)),
        }
    }
}
