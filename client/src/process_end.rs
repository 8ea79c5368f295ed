//! What a datanode tells of the end of its processes: a process that is about to end has its regions moved away; and a supervisor
//! that has reaped one says so, so that nobody waits for that process's lease.
//!
//! Either may be said twice, and is said until the leader has taken it, through any change of leader. What is not worth repeating is a
//! refusal that another attempt would meet again.

use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::admin::supervisor_client::SupervisorClient;
use metasrv_proto::admin::{CertifyEndRequest, CertifyEndResponse, LeaveRequest, LeaveResponse};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::client::{Leader, MetaClient};
use crate::error::{ClientError, describe};

/// Where a replica that does not lead says who does.
const LEADER_KEY: &str = "metasrv-leader";

/// Why one attempt failed.
enum Failure {
    /// Another one may succeed.
    Again(ClientError),
    /// None will.
    Final(ClientError),
}

/// What is told to the leader.
struct Call<F> {
    what: &'static str,
    limit: Duration,
    send: F,
    /// Whether to send it to every replica if the first attempt fails.
    relayed: bool,
}

impl MetaClient {
    /// Tells the leader that a process of this node has ended: its parent has reaped it. Asks who leads, and tries again
    /// with back-off, until the leader has taken it or knows of a newer process of the node, or until `limit`.
    ///
    /// # Errors
    /// [`ClientError::TimedOut`] where no leader took it in time, also where its answer was lost: repeating it is harmless.
    /// [`ClientError::InvalidArgument`] and [`ClientError::Refused`] are final; a metasrv that does not know of certificates
    /// refuses.
    pub async fn certify_end(
        &self,
        request: &CertifyEndRequest,
        limit: Duration,
    ) -> Result<CertifyEndResponse, ClientError> {
        let request = *request;
        let send = move |mut stub: SupervisorClient<Channel>| async move { stub.certify_end(request).await };
        let call = Call { what: "certify the end of a process", limit, send, relayed: false };
        self.until_taken(&call, |response| response.term).await
    }

    /// Tells the leader that a process of this node is about to end, so that its regions move to other datanodes; or that it has
    /// ended its writes. Tries again as [`MetaClient::certify_end`] does. If the first attempt fails, every replica gets
    /// the request too, and relays it to the next leader.
    ///
    /// # Errors
    /// As there.
    pub async fn leave(&self, request: &LeaveRequest, limit: Duration) -> Result<LeaveResponse, ClientError> {
        let request = *request;
        let send = move |mut stub: SupervisorClient<Channel>| async move { stub.leave(request).await };
        let call = Call { what: "say that a process is about to end", limit, send, relayed: true };
        self.until_taken(&call, |response| response.term).await
    }

    async fn until_taken<R, F, S>(&self, call: &Call<S>, term: fn(&R) -> u64) -> Result<R, ClientError>
    where
        S: Fn(SupervisorClient<Channel>) -> F,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let mut waits = self.config().back_off.start();
        let mut last = None;
        let mut relayed = call.relayed;
        let attempts = async {
            loop {
                match self.tell_once(call, term).await {
                    Ok(response) => return Ok(response),
                    Err(Failure::Final(error)) => return Err(error),
                    Err(Failure::Again(error)) => last = Some(error),
                }
                if std::mem::take(&mut relayed) {
                    self.tell_all(call).await;
                }
                waits.wait().await;
            }
        };
        let done = tokio::time::timeout(call.limit, attempts).await;
        done.unwrap_or_else(|_| {
            let why = last.map_or_else(|| "no answer in time".to_owned(), |error| error.to_string());
            Err(ClientError::TimedOut { what: call.what, after: call.limit, why })
        })
    }

    /// Sends the call to all replicas at once, and ignores their answers.
    async fn tell_all<R, F, S>(&self, call: &Call<S>)
    where
        S: Fn(SupervisorClient<Channel>) -> F,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let channels = self.peers().iter().filter_map(|peer| self.channels().get(peer).ok());
        let sent: Vec<F> = channels.map(|lent| (call.send)(SupervisorClient::new(lent.channel))).collect();
        // The leader's answer counts, and the caller retries for it.
        let _ = tokio::time::timeout(self.config().timeouts.ask, join_all(sent)).await;
    }

    async fn tell_once<R, F, S>(&self, call: &Call<S>, term: fn(&R) -> u64) -> Result<R, Failure>
    where
        S: Fn(SupervisorClient<Channel>) -> F,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let leader = match self.leader() {
            Some(leader) => leader,
            None => self.ask_leader().await.map_err(Failure::Again)?,
        };
        let lent = self.channels().get(&leader.addr).map_err(Failure::Again)?;
        let stub = SupervisorClient::new(lent.channel.clone());
        let after = self.config().timeouts.ask;
        match tokio::time::timeout(after, (call.send)(stub)).await {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                let (term, highest) = (term(&response), self.highest_term());
                if term < highest {
                    // It was succeeded, and may have written nothing down.
                    self.forget_leader(&leader);
                    return Err(Failure::Again(ClientError::LowerTerm { addr: leader.addr, term, highest }));
                }
                Ok(response)
            }
            Ok(Err(status)) => {
                self.forget_leader(&leader);
                if status.code() != Code::FailedPrecondition {
                    self.channels().forget(&lent);
                }
                Err(self.judge_refusal(&leader, &status))
            }
            Err(_) => {
                self.forget_leader(&leader);
                self.channels().forget(&lent);
                let why = format!("{} does not answer", leader.addr);
                Err(Failure::Again(ClientError::TimedOut { what: call.what, after, why }))
            }
        }
    }

    fn judge_refusal(&self, leader: &Leader, status: &Status) -> Failure {
        let message = || status.message().to_owned();
        match status.code() {
            Code::InvalidArgument | Code::OutOfRange => {
                Failure::Final(ClientError::InvalidArgument(message()))
            }
            Code::PermissionDenied | Code::Unauthenticated => Failure::Final(ClientError::Refused(message())),
            Code::Unimplemented => Failure::Final(ClientError::Refused(describe(status))),
            Code::FailedPrecondition => {
                let named = status.metadata().get(LEADER_KEY).and_then(|value| value.to_str().ok());
                let followed = named
                    .filter(|named| *named != leader.addr && self.hint(named, self.highest_term()))
                    .map(str::to_owned);
                Failure::Again(ClientError::NotLeader {
                    addr: leader.addr.clone(),
                    leader: followed,
                    term: leader.term,
                })
            }
            _ => Failure::Again(ClientError::transport(&leader.addr, status)),
        }
    }
}
