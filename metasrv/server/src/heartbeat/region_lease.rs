//! Grants region leases, which determine the regions that a datanode may write to.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::wire;
use metasrv_core::grant::Reported;
use metasrv_core::id::{Epoch, RegionId, Role};
use metasrv_leader::mailbox::{HeartbeatMailbox, OPEN_REGIONS};
use metasrv_leader::{Leader, ListGrant, SetGrant, SetRenewal};
use metasrv_proto::admin::{Capability, RenewedSet};
use metasrv_proto::meta::{GrantedRegion, HeartbeatRequest, RegionLease, RegionRole, mailbox_message};

use super::handlers::{
    Context, HandleControl, HandlerError, HeartbeatAccumulator, HeartbeatHandler, check_leadership,
};

/// Renews the lease of each region that is routed to the node and open on it.
///
/// The response also lists the open regions that are not routed to the node, and carries an instruction to
/// open the routed regions that are missing. A node that sends a digest of its regions gets one renewal for
/// the whole set.
///
/// A process that cannot be granted leases yet retries with its next heartbeat. If this replica has stopped
/// leading since the start of the chain, the response carries `NOT_LEADER`. Otherwise the node would reach
/// the next leader one heartbeat late.
pub struct RegionLeaseHandler {
    mailbox: Arc<HeartbeatMailbox>,
}

impl RegionLeaseHandler {
    /// Creates a handler that uses `mailbox` to assign ids to its instructions.
    pub fn new(mailbox: Arc<HeartbeatMailbox>) -> RegionLeaseHandler {
        RegionLeaseHandler { mailbox }
    }
}

impl HeartbeatHandler for RegionLeaseHandler {
    fn name(&self) -> &'static str {
        "RegionLease"
    }

    fn is_acceptable(&self, role: Role) -> bool {
        role == Role::Datanode
    }

    fn handle(
        &self,
        request: &HeartbeatRequest,
        context: &Context,
        accumulator: &mut HeartbeatAccumulator,
    ) -> Result<HandleControl, HandlerError> {
        let (Some(leader), Some(process)) = (context.leader, context.process) else {
            return Ok(HandleControl::Continue);
        };
        // An instruction reply or a bare handshake has no region list to compare with the routes.
        let locked = accumulator.node.as_mut().filter(|_| request.mailbox_message.is_none());
        let Some(node) = locked else {
            if request.awaits_readiness {
                let node = accumulator.node.take().or_else(|| leader.nodes().lock(&context.node));
                accumulator.not_ready = leader.nodes().readiness_obstacle(node.as_deref(), process);
            }
            return Ok(HandleControl::Continue);
        };
        let report = request.write_health.as_deref();
        accumulator.health = leader.nodes().record_write_health(node, process, report, context.now);
        if report.is_some_and(|report| report.key_rules.is_some()) {
            accumulator.keyspace_rules = Some(node.health.keyspace_rules().into());
        }
        if request.awaits_readiness || accumulator.health.is_readiness_withdrawn {
            accumulator.not_ready = leader.nodes().readiness_obstacle(Some(node), process);
        }
        let (followers, is_handshake) = (request.follower_set.as_deref(), !request.capabilities.is_empty());
        accumulator.followers = leader.followers().record_followers(node, process, followers, is_handshake);
        if !request.given_up_regions.is_empty() {
            leader.leases().record_given_up(node, process, &request.given_up_regions);
        }
        if !request.rewound_region_ids.is_empty() {
            leader.reports().record_rewound(&context.node, &request.rewound_region_ids);
        }
        if !request.served.is_empty() {
            leader.reports().record_served(node, process, &request.served);
        }
        accumulator.lease_report_wanted =
            leader.leases().record_evidence(node, process, request, context.now);
        if let Some(set) = &request.region_set {
            if set.complete {
                context.metrics.region_lists.inc();
            } else if request.capabilities.contains(&Capability::DigestHandshake.into()) {
                leader.leases().resume_set(node, process, set);
            }
            match leader.leases().grant_set(node, process, set, &request.region_stats, context.now) {
                SetGrant::DigestMismatch => tracing::warn!(
                    node = %context.node, count = set.count, listed = request.region_stats.len(),
                    "region digest does not match the listed regions; renewing their leases one by one"
                ),
                SetGrant::Denied => return Ok(check_leadership(context, accumulator)),
                SetGrant::ListRequired => {
                    context.metrics.region_lists_wanted.inc();
                    accumulator.list_regions = true;
                    return Ok(HandleControl::Continue);
                }
                SetGrant::Renewed(renewal) => {
                    self.answer_set(renewal, leader, request, context, accumulator);
                    return Ok(HandleControl::Continue);
                }
            }
        }
        leader.leases().record_watched_reports(node, process, &request.region_stats, context.now);
        let reported = request
            .region_stats
            .iter()
            .map(|stat| Reported { region: RegionId(stat.region_id), epoch: Epoch(stat.epoch) })
            .collect();
        let Some(ListGrant { renewed, closeable, to_open, lease, until_refused, storage_changed }) =
            leader.leases().grant(node, process, reported)
        else {
            return Ok(check_leadership(context, accumulator));
        };
        context.metrics.region_grants.inc_by(u64::try_from(renewed.len()).unwrap_or(0));
        context.metrics.regions_closeable.inc_by(u64::try_from(closeable.len()).unwrap_or(0));
        accumulator.storage_changed = storage_changed;
        accumulator.region_lease = Some(RegionLease {
            regions: renewed
                .iter()
                .map(|region| GrantedRegion {
                    region_id: region.region.0,
                    role: RegionRole::Leader.into(),
                    epoch: region.epoch.0,
                    ..GrantedRegion::default()
                })
                .collect(),
            closeable_region_ids: ids(&closeable),
            ..empty_lease(request, lease, until_refused)
        });
        // A peer without a nonce lacks metasrv's protocol extensions, and would not understand the
        // instruction.
        if process.nonce != 0 {
            self.add_open_instruction(&to_open, leader, context, accumulator);
        }
        Ok(HandleControl::Continue)
    }
}

impl RegionLeaseHandler {
    /// Builds the response to a request that carries a region digest. Its size does not grow with the number
    /// of renewed regions.
    fn answer_set(
        &self,
        renewal: SetRenewal,
        leader: &Leader,
        request: &HeartbeatRequest,
        context: &Context,
        accumulator: &mut HeartbeatAccumulator,
    ) {
        let SetRenewal { count, except, revision, grant } = renewal;
        let ListGrant { closeable, to_open, lease, until_refused, storage_changed, .. } = grant;
        let set = request.region_set.as_ref().map(|set| (set.digest, set.count, set.version));
        let (digest, stated, version) = set.unwrap_or_default();
        context.metrics.region_grants.inc_by(u64::try_from(count).unwrap_or(0));
        context.metrics.regions_closeable.inc_by(u64::try_from(closeable.len()).unwrap_or(0));
        accumulator.storage_changed = storage_changed;
        accumulator.region_lease = Some(RegionLease {
            closeable_region_ids: ids(&closeable),
            renewed_set: Some(RenewedSet {
                digest,
                count: stated,
                version,
                revision,
                except_region_ids: ids(&except),
            }),
            ..empty_lease(request, lease, until_refused)
        });
        self.add_open_instruction(&to_open, leader, context, accumulator);
    }

    fn add_open_instruction(
        &self,
        to_open: &[Reported],
        leader: &Leader,
        context: &Context,
        accumulator: &mut HeartbeatAccumulator,
    ) {
        let node = accumulator.node.as_ref().filter(|_| !to_open.is_empty());
        let targets = node.map(|node| leader.opener().opening_targets(node, to_open)).unwrap_or_default();
        if targets.is_empty() {
            return;
        }
        let payload =
            mailbox_message::Payload::Instruction(wire::open_regions(leader.leadership().term(), targets));
        accumulator.mailbox_message =
            Some(Box::new(self.mailbox.new_message(&context.node, OPEN_REGIONS, payload)));
        context.metrics.instructions.with_label_values(&["open_regions", "sent"]).inc();
    }
}

/// Returns a `RegionLease` of duration `lease` that lists no regions yet.
fn empty_lease(request: &HeartbeatRequest, lease: Duration, until_refused: bool) -> RegionLease {
    RegionLease {
        duration_since_epoch: request.duration_since_epoch,
        lease_seconds: lease.as_secs(),
        until_refused,
        lease_ms: u64::try_from(lease.as_millis()).unwrap_or(u64::MAX),
        ..RegionLease::default()
    }
}

fn ids(regions: &[RegionId]) -> Vec<u64> {
    regions.iter().map(|region| region.0).collect()
}
