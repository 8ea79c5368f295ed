//! Keeps the notices of gracefully stopping datanodes, and forwards them to the next leader.
//!
//! A datanode waits only a few seconds for a leader to store its notice. If etcd is unavailable for longer,
//! the next leader would count the datanode as silent, and the failover brake could hold its regions. A
//! notice identifies one process, so it is safe to deliver late or twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::admin::LeaveRequest;
use metasrv_proto::admin::supervisor_client::SupervisorClient;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::apply_leave;
use crate::heartbeat::service::ReplicaState;

/// Maximum number of notices: one for each datanode of the largest fleet, in 1 MB.
const MAX_NOTICES: usize = 16_384;

/// Time after which an undelivered notice is dropped.
const RETENTION: Duration = Duration::from_secs(3_600);

/// Interval between delivery attempts. A new leader suspects a datanode after two heartbeat intervals.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout for connecting to the leader, and for delivering one notice.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Cluster id, node id and nonce of a process.
type ProcessKey = (u64, u64, u64);

/// Holds the stop notices that no leader is known to have stored.
#[derive(Default)]
pub(super) struct LeaveRelay {
    notices: Mutex<BTreeMap<ProcessKey, Notice>>,
    added: Notify,
}

struct Notice {
    request: LeaveRequest,
    expires_at: BootTime,
    /// The term in which this replica received the notice as leader. 0 if it was not leading.
    term: u64,
}

impl LeaveRelay {
    /// Saves a stop notice. A notice that reports the end of all writes replaces an earlier one from the same
    /// process.
    pub(super) fn remember(&self, request: &LeaveRequest, shared: &ReplicaState) {
        let term = shared.leading().map_or(0, |leader| leader.leadership().term().0);
        let notice = Notice { request: *request, expires_at: shared.clock.now() + RETENTION, term };
        let mut notices = self.lock();
        let has_room = notices.len() < MAX_NOTICES;
        match notices.get_mut(&process_key(request)) {
            Some(known) if request.writes_ended => *known = notice,
            None if has_room => drop(notices.insert(process_key(request), notice)),
            _ => {}
        }
        drop(notices);
        self.added.notify_one();
    }

    /// Records that this replica has accepted a notice as leader. The notice is removed only if it reports
    /// the end of writes, because only that kind is certain to be stored by then.
    pub(super) fn mark_accepted(&self, request: &LeaveRequest, term: u64) {
        if request.writes_ended {
            self.forget(request);
        } else if let Some(notice) = self.lock().get_mut(&process_key(request)) {
            notice.term = term;
        }
    }

    /// Delivers notices whenever there is a leader that has not received them.
    pub(super) async fn run(self: Arc<Self>, shared: Arc<ReplicaState>) {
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

    async fn deliver(&self, shared: &ReplicaState) -> Result<(), Status> {
        let own_term = shared.leading().map(|leader| leader.leadership().term().0);
        let due = self.due_notices(own_term, shared.clock.now());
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
            match tokio::time::timeout(DELIVERY_TIMEOUT, send).await.map_err(|_| timed_out())? {
                Ok(()) => {
                    tracing::info!(node_id = request.node_id, "relayed the notice of a stopping datanode")
                }
                Err(error) if matches!(error.code(), Code::InvalidArgument | Code::PermissionDenied) => {
                    tracing::warn!(node_id = request.node_id, %error, "the leader rejects the notice of a stopping datanode");
                }
                Err(error) => return Err(error),
            }
            self.forget(&request);
        }
        Ok(())
    }

    /// Drops expired notices, and returns those that the present leader may lack.
    fn due_notices(&self, own_term: Option<u64>, now: BootTime) -> Vec<LeaveRequest> {
        let mut notices = self.lock();
        notices.retain(|_, notice| now < notice.expires_at);
        let is_due = |notice: &&Notice| notice.request.writes_ended || Some(notice.term) != own_term;
        notices.values().filter(is_due).map(|notice| notice.request).collect()
    }

    /// Removes a notice, unless a later one of its process has replaced it.
    fn forget(&self, request: &LeaveRequest) {
        let mut notices = self.lock();
        if notices.get(&process_key(request)).is_some_and(|known| known.request == *request) {
            notices.remove(&process_key(request));
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ProcessKey, Notice>> {
        self.notices.lock()
    }
}

fn process_key(request: &LeaveRequest) -> ProcessKey {
    (request.cluster_id, request.node_id, request.incarnation_nonce)
}

async fn connect(shared: &ReplicaState, addr: &str) -> Result<SupervisorClient<Channel>, Status> {
    let channel =
        tokio::time::timeout(DELIVERY_TIMEOUT, shared.peers.connect(addr)).await.map_err(|_| timed_out())?;
    channel.map(SupervisorClient::new).map_err(Status::unavailable)
}

fn timed_out() -> Status {
    Status::deadline_exceeded(format!("the leader did not respond within {DELIVERY_TIMEOUT:?}"))
}
