//! The two bugs of old etcd releases that break linearizability: stale reads, and renewals of revoked leases.
//!
//! Neither affects a request that goes through Raft. As in etcd, that includes each transaction with an operation other
//! than a read in either branch.

use tonic::Status;

use super::pb::etcdserverpb::request_op::Request;
use super::pb::etcdserverpb::response_op::Response;
use super::pb::etcdserverpb::{RequestOp, ResponseOp, TxnRequest, TxnResponse};
use super::{ModelEtcd, txn};

impl ModelEtcd {
    /// While the bugs are on, reads return the state of the moment of this call, and every keep-alive succeeds.
    pub fn set_old_bugs(&self, is_on: bool) {
        let revision = self.state().revision();
        self.health().stale_revision = is_on.then_some(revision);
    }

    /// Returns the revision at which an ordinary read is answered.
    pub(super) fn read_revision(&self) -> i64 {
        let stale = self.health().stale_revision;
        let state = self.state();
        stale.unwrap_or(i64::MAX).max(state.compacted()).min(state.revision())
    }

    pub(super) fn has_old_bugs(&self) -> bool {
        self.health().stale_revision.is_some()
    }

    /// Answers a transaction that consists only of reads. Returns `None` for any other.
    pub(super) fn read_only(&self, request: &TxnRequest) -> Option<Result<TxnResponse, Status>> {
        let ranges = request.success.iter().chain(&request.failure).map(|operation| match operation {
            RequestOp { request: Some(Request::RequestRange(range)) } => Some(range),
            RequestOp { .. } => None,
        });
        let ranges: Vec<_> = ranges.collect::<Option<_>>().filter(|_| request.compare.is_empty())?;
        let revision = self.read_revision();
        let responses = ranges.into_iter().take(request.success.len()).map(|range| {
            let found = txn::read(&self.state(), range, revision)?;
            Ok(ResponseOp { response: Some(Response::ResponseRange(found)) })
        });
        let responses: Result<Vec<_>, Status> = responses.collect();
        let header = Some(txn::header(&self.state(), revision));
        Some(responses.map(|responses| TxnResponse { header, succeeded: true, responses }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metasrv_store::etcd::election::{EtcdElection, KeepAliveResult};
    use metasrv_store::etcd::store::EtcdStore;
    use metasrv_store::store::{Change, ListPosition, Store as _, Txn};

    use crate::etcd::served::EtcdService;

    /// A leader renews its deadline only after a keep-alive and a read of its key have both succeeded.
    #[tokio::test]
    async fn a_deposed_leader_learns_that_its_key_is_gone() {
        let served = EtcdService::start().await.unwrap();
        let election = EtcdElection::new(&served.endpoints()).unwrap();
        let ttl = Duration::from_secs(600);
        let (lease, _) = election.grant(ttl).await.unwrap();
        let fence = election.campaign("/queue", lease, Vec::new()).await.unwrap();
        served.etcd.set_old_bugs(true);
        election.revoke(lease).await.unwrap();
        served.etcd.out_of_space(true);
        assert_eq!(election.keep_alive_once(lease, ttl).await, Ok(KeepAliveResult::Renewed));
        assert_eq!(
            election.candidates("/queue").await.unwrap().records.len(),
            1,
            "an ordinary read is stale"
        );
        assert_eq!(election.read_key(&fence.key).await, Ok(None));
    }

    /// A leader that answers no heartbeats keeps its lease while it finds no rival in the queue.
    #[tokio::test]
    async fn the_watch_exposes_a_read_that_misses_a_candidate() {
        let served = EtcdService::start().await.unwrap();
        let election = EtcdElection::new(&served.endpoints()).unwrap();
        let mut watch = election.watch_candidates("/queue").await.unwrap();
        served.etcd.set_old_bugs(true);
        let changes = vec![Change::Put { key: "/queue/rival".to_owned(), value: Vec::new() }];
        let store = EtcdStore::new(&served.endpoints()).unwrap();
        store.commit(Txn { compares: Vec::new(), changes }).await.unwrap();
        let stale = election.candidates("/queue").await.unwrap();
        assert!(stale.records.is_empty());
        while watch.revision() <= stale.revision {
            watch.recv().await.unwrap();
        }
        served.etcd.set_old_bugs(false);
        let current = election.candidates("/queue").await.unwrap();
        assert_eq!((current.records.len(), current.revision), (1, watch.revision()));
    }

    /// The reader has seen no revision before, like a restore or a new leader.
    #[tokio::test]
    async fn no_read_misses_a_change_of_another_process() {
        let served = EtcdService::start().await.unwrap();
        let [writer, reader] = [(); 2].map(|()| EtcdStore::new(&served.endpoints()).unwrap());
        served.etcd.set_old_bugs(true);
        let changes = vec![Change::Put { key: "/a".to_owned(), value: Vec::new() }];
        writer.commit(Txn { compares: Vec::new(), changes }).await.unwrap();
        assert!(reader.get("/a").await.unwrap().is_some());
        let (found, listed) = reader.get_together(&["/a"], "/").await.unwrap();
        assert!(found[0].is_some() && listed.len() == 1);
        // Every member is stale, so a list can only fail.
        let (all, first, last) = tokio::join!(
            reader.list("/"),
            reader.list_part("/", ListPosition::First, 1),
            reader.list_part("/", ListPosition::Last, 1),
        );
        for result in [all.map(|page| page.records), first, last] {
            assert!(result.unwrap_err().is_unavailable());
        }
        served.etcd.set_old_bugs(false);
        assert_eq!(reader.list("/").await.unwrap().records.len(), 1);
    }
}
