//! Keeps the notices of datanodes that stop in order, and passes them on to the next leader.
//!
//! A datanode waits only a few seconds for a leader to store its notice. If etcd is unavailable for longer, the next leader would count the
//! datanode as silent, and the brake could hold its regions. A notice names one process, so it is safe to deliver late or twice.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::admin::LeaveRequest;
use metasrv_proto::admin::supervisor_client::SupervisorClient;
use tokio::sync::Notify;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::apply_leave;
use crate::heartbeat::service::Shared;

/// Maximum number of notices: one for each datanode of the largest fleet, in 1 MB.
const MAX_NOTICES: usize = 16_384;

/// Time after which an undelivered notice is dropped.
const RETENTION: Duration = Duration::from_secs(3_600);

/// Interval between delivery attempts. A new leader suspects a datanode after two heartbeat intervals.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout for connecting to the leader, and for delivering one notice.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Cluster id, node id and nonce of a process.
type Process = (u64, u64, u64);

/// The notices that no leader is known to have stored.
#[derive(Default)]
pub(super) struct Relay {
    notices: Mutex<BTreeMap<Process, Notice>>,
    added: Notify,
}

struct Notice {
    request: LeaveRequest,
    expires_at: BootTime,
    /// The term of this replica that has received the notice. 0: none.
    term: u64,
}

impl Relay {
    /// Keeps a notice. One that reports the end of all writes replaces the earlier one of its process.
    pub(super) fn remember(&self, request: &LeaveRequest, shared: &Shared) {
        let term = shared.leading().map_or(0, |leader| leader.term().0);
        let notice = Notice { request: *request, expires_at: shared.clock.now() + RETENTION, term };
        let mut notices = self.lock();
        let has_room = notices.len() < MAX_NOTICES;
        match notices.get_mut(&process(request)) {
            Some(known) if request.writes_ended => *known = notice,
            None if has_room => drop(notices.insert(process(request), notice)),
            _ => {}
        }
        drop(notices);
        self.added.notify_one();
    }

    /// Records that this replica has accepted a notice as the leader. Only the end of a process is certain to be stored by then.
    pub(super) fn accepted(&self, request: &LeaveRequest, term: u64) {
        if request.writes_ended {
            self.forget(request);
        } else if let Some(notice) = self.lock().get_mut(&process(request)) {
            notice.term = term;
        }
    }

    /// Delivers notices whenever there is a leader that has not received them.
    pub(super) async fn run(self: Arc<Self>, shared: Arc<Shared>) {
        loop {
            if self.lock().is_empty() {
                self.added.notified().await;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            if let Err(error) = self.deliver(&shared).await {
                tracing::debug!(%error, "cannot relay the notice of a stopping datanode; retrying");
            }
        }
    }

    async fn deliver(&self, shared: &Shared) -> Result<(), Status> {
        let own_term = shared.leading().map(|leader| leader.term().0);
        let due = self.due(own_term, shared.clock.now());
        let mut remote = match shared.other_leader() {
            _ if due.is_empty() => return Ok(()),
            _ if own_term.is_some() => None,
            Some(leader) => Some(connect(shared, &leader.addr).await?),
            None => return Ok(()),
        };
        for request in due {
            let send = async {
                match &mut remote {
                    Some(client) => client.leave(request).await.map(drop),
                    None => apply_leave(shared, &request).await.map(drop),
                }
            };
            match tokio::time::timeout(TIMEOUT, send).await.map_err(|_| timed_out())? {
                Ok(()) => {
                    tracing::info!(node_id = request.node_id, "relayed the notice of a stopping datanode")
                }
                // An older leader accepts a notice only with the datanode's own certificate.
                Err(error)
                    if matches!(
                        error.code(),
                        Code::InvalidArgument | Code::PermissionDenied | Code::Unimplemented
                    ) =>
                {
                    tracing::warn!(node_id = request.node_id, %error, "the leader rejects the notice of a stopping datanode");
                }
                Err(error) => return Err(error),
            }
            self.forget(&request);
        }
        Ok(())
    }

    /// Drops expired notices, and returns those that the present leader may lack.
    fn due(&self, own_term: Option<u64>, now: BootTime) -> Vec<LeaveRequest> {
        let mut notices = self.lock();
        notices.retain(|_, notice| now < notice.expires_at);
        let is_due = |notice: &&Notice| notice.request.writes_ended || Some(notice.term) != own_term;
        notices.values().filter(is_due).map(|notice| notice.request).collect()
    }

    /// Removes a notice, unless a later one of its process has replaced it.
    fn forget(&self, request: &LeaveRequest) {
        let mut notices = self.lock();
        if notices.get(&process(request)).is_some_and(|known| known.request == *request) {
            notices.remove(&process(request));
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Process, Notice>> {
        self.notices.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn process(request: &LeaveRequest) -> Process {
    (request.cluster_id, request.node_id, request.incarnation_nonce)
}

async fn connect(shared: &Shared, addr: &str) -> Result<SupervisorClient<Channel>, Status> {
    let channel = tokio::time::timeout(TIMEOUT, shared.peers.connect(addr)).await.map_err(|_| timed_out())?;
    channel.map(SupervisorClient::new).map_err(Status::unavailable)
}

fn timed_out() -> Status {
    Status::deadline_exceeded(format!("the leader did not answer within {TIMEOUT:?}"))
}
