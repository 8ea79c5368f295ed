//! Shows the kinds of the storages, and returns one to leases at an operator's request.

use std::sync::Arc;

use metasrv_leader::{ControlError, Leader, Reply, answer};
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
            let released = release(&leader, &request.release_storage, &request.reason).await;
            answer(reply, released.map(|()| describe(&leader)));
        });
    }
}

/// Records that the storage's writers have exited, and returns it to leases.
async fn release(leader: &Leader, storage: &str, reason: &str) -> Result<(), ControlError> {
    for (node, process) in leader.fencing().unproven_writers(storage)? {
        let stored =
            leader.registrar().confirm_exit(&node, process.nonce, "an operator vouches for it").await;
        let failed =
            |_| ControlError::Refused(format!("the exit of {node:#} was not stored. Run the command again"));
        stored.map_err(failed)?;
    }
    leader.fencing().release(storage, reason).await
}

fn describe(leader: &Leader) -> FencingResponse {
    let summary = Some(leader.nodes().run_walk(|| leader.fencing().summary(MAX_LISTED_STORAGES)));
    FencingResponse { term: leader.leadership().term().0, summary, ..FencingResponse::default() }
}
