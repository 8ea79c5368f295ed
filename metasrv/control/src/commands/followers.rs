//! The command that sets the number of followers of regions outside any keyspace.

use std::sync::Arc;

use metasrv_core::id::{ClusterId, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{SetFollowersRequest, SetFollowersResponse};

use super::background::reply_from_task;
use super::queue::Command;
use crate::state::ControlState;
use metasrv_leader::{FollowerSelection, Reply};

/// Stores the number. Replies before the followers are placed.
impl Command for SetFollowersRequest {
    type Response = SetFollowersResponse;

    fn run(self, state: &mut ControlState, reply: Reply<SetFollowersResponse>, _: BootTime) {
        let SetFollowersRequest { region_ids, group, cluster_id, followers, reason } = self;
        let selection = match region_ids.is_empty() {
            true => FollowerSelection::Group(ClusterId(cluster_id), group),
            false => FollowerSelection::Regions(region_ids.into_iter().map(RegionId).collect()),
        };
        let leader = Arc::clone(&state.cx.leader);
        reply_from_task(state, reply, async move {
            let (nodes, changed) = leader.followers().set_followers(&selection, followers, &reason).await?;
            let regions = nodes.len() as u64;
            let warnings = leader.followers().follower_warning(nodes, followers).into_iter().collect();
            Ok(SetFollowersResponse { regions, changed: changed as u64, warnings })
        });
    }
}
