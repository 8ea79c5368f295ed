//! The KV service of the model etcd. Reads are linearizable, so a member that is cut off from the others
//! answers none.

use tonic::{Request, Response, Status};

use super::Member;
use super::pb::etcdserverpb::kv_server::Kv;
use super::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use super::txn::{self, header};
use crate::net::PeerHost;

/// Returns the name of the host that sent a request, or `None` outside the simulated network.
pub fn asker<T>(request: &Request<T>) -> Option<String> {
    request.extensions().get::<PeerHost>().map(|peer| peer.0.clone())
}

#[tonic::async_trait]
impl Kv for Member {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        self.ready().await?;
        let revision = self.etcd.read_revision();
        txn::read(&self.etcd.state(), request.get_ref(), revision).map(Response::new)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let by = asker(&request);
        let request = request.into_inner();
        self.write(|state| txn::put_alone(state, request, by)).await.map(Response::new)
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let by = asker(&request);
        let request = request.into_inner();
        let done = self.write(|state| {
            let mut write = state.begin(Vec::new(), by);
            let response = txn::delete(&mut write, &request);
            write.end();
            Ok(response)
        });
        done.await.map(Response::new)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let by = asker(&request);
        let request = request.into_inner();
        if self.etcd.has_old_bugs()
            && let Some(stale) = self.etcd.read_only(&request)
        {
            return self.ready().await.and(stale).map(Response::new);
        }
        self.write(|state| txn::commit(state, request, by)).await.map(Response::new)
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let revision = request.get_ref().revision;
        let done = self.write(|state| {
            state.compact(revision)?;
            Ok(CompactionResponse { header: Some(header(state, state.revision())) })
        });
        done.await.map(Response::new)
    }
}
