//! Followers under the test metasrv: compares the assigned copies with the reported ones, and sends the
//! instructions that remove the difference.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::follower::{FollowerState, hash_follower, may_announce};
use metasrv_core::id::{Epoch, NodeId, RegionId};
use metasrv_core::procedure::instruction::HeldAs;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{Capability, CloseRegions, FollowRegions, RegionTarget, RouteFollower};
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse};

use super::leader::{Leader, Region};

/// Time after which an instruction that has had no effect is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The followers of one node's current stream.
#[derive(Default)]
pub(super) struct NodeFollowers {
    is_supported: bool,
    reported: BTreeMap<RegionId, (Epoch, FollowerState)>,
    /// The targets of recent instructions, with the time of sending.
    sent: BTreeMap<RegionId, (RegionTarget, BootTime)>,
}

impl NodeFollowers {
    /// Returns whether the node reports a follower of the region.
    pub fn has(&self, region: RegionId) -> bool {
        self.reported.contains_key(&region)
    }
}

impl Leader {
    pub fn add_follower(&mut self, id: RegionId, node: NodeId) -> Result<(), String> {
        let found = self.nodes.get(&node).ok_or(format!("start datanode {node} first"))?;
        let region = self.regions.get_mut(&id).ok_or(format!("region {id} does not exist"))?;
        if !found.followers.is_supported {
            return Err(format!("the region server of datanode {node} must offer `Following`"));
        }
        if region.led.node == node {
            return Err(format!("datanode {node} is the writer of region {id}; choose another datanode"));
        }
        if !region.storage.is_empty() && region.storage != found.storage.id {
            return Err(format!(
                "datanode {node} must use the storage of region {id}, which is {:?}",
                region.storage
            ));
        }
        region.followers.insert(node);
        self.revision.send_modify(|revision| *revision += 1);
        Ok(())
    }

    pub fn remove_follower(&mut self, id: RegionId, node: NodeId) {
        if self.regions.get_mut(&id).is_some_and(|region| region.followers.remove(&node)) {
            self.revision.send_modify(|revision| *revision += 1);
        }
    }

    /// Returns the state that a connected node reports for its follower, under the region's current epoch.
    pub fn follower_state(&self, id: RegionId, node: NodeId) -> Option<FollowerState> {
        let node = self.nodes.get(&node).filter(|node| node.stream.is_some())?;
        let (epoch, state) = node.followers.reported.get(&id)?;
        (*epoch == self.regions.get(&id)?.led.epoch).then_some(*state)
    }

    pub fn route_followers(&self, region: &Region) -> Vec<RouteFollower> {
        let follower = |node: &NodeId| RouteFollower {
            node_id: node.0,
            node_addr: self.nodes.get(node).map(|node| node.addr.clone()).unwrap_or_default(),
            tails: true,
            ..RouteFollower::default()
        };
        region.followers.iter().map(follower).collect()
    }

    /// Applies the follower set of a request, and sets the response's fields for followers.
    pub fn record_followers(
        &mut self,
        id: NodeId,
        request: &HeartbeatRequest,
        response: &mut HeartbeatResponse,
    ) {
        let Some(known) = self.nodes.get_mut(&id).map(|node| &mut node.followers) else { return };
        if request.sequence == 1 {
            let is_supported = request.capabilities.contains(&Capability::Followers.into());
            *known = NodeFollowers { is_supported, ..NodeFollowers::default() };
        }
        let Some(set) = &request.follower_set else { return };
        if set.complete {
            known.reported.clear();
        }
        for region in &set.closed_region_ids {
            known.reported.remove(&RegionId(*region));
        }
        for stat in &set.followers {
            let state = FollowerState::from_wire(stat.state).unwrap_or(FollowerState::Loading);
            known.reported.insert(RegionId(stat.region_id), (Epoch(stat.epoch), state));
            if !stat.error.is_empty() {
                self.last_error =
                    Some(format!("datanode {id} cannot follow region {}: {}", stat.region_id, stat.error));
            }
        }
        let hashes =
            known.reported.iter().map(|(region, (epoch, state))| hash_follower(*region, *epoch, *state));
        response.list_followers = hashes.fold(0, u64::wrapping_add) != set.digest;
        let mut assigned = self.regions.iter().filter(|(_, region)| region.followers.contains(&id));
        response.followers_ready = set.warming_up
            && assigned.all(|(region, _)| {
                self.follower_state(*region, id).is_some_and(|state| state != FollowerState::Loading)
            });
    }

    /// Sends `FollowRegions` and `CloseRegions` wherever the reported followers differ from the assigned ones.
    pub fn instruct_followers(&mut self) {
        let nodes =
            self.nodes.iter().filter(|(_, node)| node.followers.is_supported && node.stream.is_some());
        for id in Vec::from_iter(nodes.map(|(id, _)| *id)) {
            self.instruct_node(id);
        }
    }

    fn instruct_node(&mut self, id: NodeId) -> Option<()> {
        let (now, mut targets) = (self.now, self.follower_targets(id)?);
        let node = self.nodes.get_mut(&id)?;
        let (process, sent) = (node.holder.current()?, &mut node.followers.sent);
        sent.retain(|_, (_, at)| now.since(*at) < REPEAT_INTERVAL);
        targets.retain(|target| sent.get(&RegionId(target.region_id)).is_none_or(|(it, _)| it != target));
        sent.extend(targets.iter().map(|target| (RegionId(target.region_id), (target.clone(), now))));
        let (close, follow): (Vec<_>, Vec<_>) = targets.into_iter().partition(|target| target.follower);
        let actions = [
            (!close.is_empty()).then_some(Action::CloseRegions(CloseRegions { regions: close })),
            (!follow.is_empty()).then_some(Action::FollowRegions(FollowRegions { regions: follow })),
        ];
        for action in actions.into_iter().flatten() {
            let message = self.message(process, action);
            self.push(id, message);
        }
        Some(())
    }

    /// Returns the regions that a node must start to follow, and with `follower` set, those that it must close.
    fn follower_targets(&self, id: NodeId) -> Option<Vec<RegionTarget>> {
        let node = self.nodes.get(&id)?;
        let follow = self.regions.iter().filter_map(|(region, Region { led, followers, .. })| {
            if !followers.contains(&id)
                || self.migrations.get(region).is_some_and(|it| it.stored().keeps_open(id))
            {
                return None;
            }
            let writer = self.nodes.get(&led.node)?.regions.holds(*region);
            let written = writer.filter(|held| held.role != HeldAs::Candidate).map(|held| held.epoch);
            let follows = self.follower_state(*region, id).is_some() && node.regions.holds(*region).is_none();
            (!follows && may_announce(led.epoch, written))
                .then(|| RegionTarget { takes_over: None, ..self.target(*region, led.epoch) })
        });
        let close = node.followers.reported.iter().filter_map(|(region, (epoch, _))| {
            let keeps =
                self.regions.get(region).is_some_and(|it| it.led.node == id || it.followers.contains(&id));
            (!keeps).then(|| RegionTarget {
                region_id: region.0,
                epoch: epoch.0,
                follower: true,
                ..Default::default()
            })
        });
        Some(follow.chain(close).collect())
    }
}
