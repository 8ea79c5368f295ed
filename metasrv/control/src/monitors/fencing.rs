//! Shows the kinds of the storages, and returns one to leases at an operator's request.

use std::sync::Arc;

use metasrv_leader::{Leader, Reply, answer};
use metasrv_proto::admin::{FencingRequest, FencingResponse};

use crate::context::Context;
use crate::context::tasks::Tasks;

/// Maximum number of storages that a response describes.
const MAX_LISTED_STORAGES: usize = 1_000;

/// The releases of storages that are in flight.
#[derive(Default)]
pub struct StorageReleases(Tasks<()>);

impl StorageReleases {
    /// Replies with the kinds of the storages, after the requested release is stored.
    pub fn handle(&mut self, cx: &Context, request: FencingRequest, reply: Reply<FencingResponse>) {
        self.0.take_results();
        if request.release_storage.is_empty() {
            return answer(reply, Ok(describe(&cx.leader)));
        }
        let leader = Arc::clone(&cx.leader);
        self.0.spawn(&cx.leader, async move {
            let released = leader.fencing().release(&request.release_storage, &request.reason).await;
            answer(reply, released.map(|()| describe(&leader)));
        });
    }
}

fn describe(leader: &Leader) -> FencingResponse {
    let summary = Some(leader.nodes().run_walk(|| leader.fencing().summary(MAX_LISTED_STORAGES)));
    FencingResponse { term: leader.leadership().term().0, summary, ..FencingResponse::default() }
}
