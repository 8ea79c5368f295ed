//! Builds the requests of a datanode's heartbeat stream: the handshake, scheduled heartbeats, reports of
//! changed regions, and replies to instructions.

use std::mem::Discriminant;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::OptionFuture;
use metasrv_client::{
    BadInterval, ClientError, HeartbeatStream, SessionNode, take_dictated_interval, wall_clock_ms,
};
use metasrv_core::identity::Identity;
use metasrv_proto::admin::{Capability, FollowerSet};
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse, Peer};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::heartbeat::shared::HeartbeatState;
use crate::heartbeat::udp_renewal::UdpRenewer;
use crate::instructions::mailbox::OutgoingMessage;
use crate::lease::followers::FollowerTable;
use crate::lease::followers::report::ReportKind;
use crate::lease::region_report::{BRIEF_REPORT_THRESHOLD, ReportBody};
use crate::response_handler::{HandleControl, HandlerError, HeartbeatResponseHandler, ResponseContext};

/// Time for which region changes are batched before they are reported. An instruction that opens 1,000
/// regions then causes a few heartbeats instead of 1,000.
const CHANGE_BATCH_DELAY: Duration = Duration::from_millis(20);

/// Minimum time between two unscheduled heartbeats for changed followers. Copies finish loading one by one, and
/// no write waits for their reports.
const FOLLOWER_REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum length of the reported addresses. A character has up to four bytes, and metasrv accepts 1,024 bytes.
const MAX_ADDRESSES_CHARS: usize = 256;

/// Applies the heartbeat interval that metasrv sets in a response.
pub(crate) struct HeartbeatConfigHandler {
    pub(crate) interval: watch::Sender<Duration>,
}

impl HeartbeatResponseHandler for HeartbeatConfigHandler {
    fn name(&self) -> &'static str {
        "HeartbeatConfig"
    }

    fn handle(&self, context: &mut ResponseContext<'_>) -> Result<HandleControl, HandlerError> {
        let failed = |error: BadInterval| HandlerError::new(self.name(), error.to_string());
        take_dictated_interval(context.response, &self.interval).map_err(failed)?;
        Ok(HandleControl::Continue)
    }
}

/// The datanode's side of a heartbeat session. The session ends when a newer process supersedes this one.
pub(crate) struct DatanodeSession {
    shared: Arc<HeartbeatState>,
    replies: mpsc::Receiver<OutgoingMessage>,
    /// Time at which the batched region changes are reported. `None` if there are none.
    batch_deadline: Option<Instant>,
    /// Whether metasrv has ever accepted a stream of this process. If so, the process never raises its node
    /// epoch again and ends when it is superseded. Otherwise two processes could supersede each other
    /// forever.
    had_stream: bool,
    /// Time at which the batched changes of followers are reported. `None` if there are none.
    follower_deadline: Option<Instant>,
    /// Time at which a request last listed a change of followers.
    followers_reported_at: Option<Instant>,
    /// The kind and cause of the connection error that was last logged as a warning.
    last_logged_error: Option<(Discriminant<ClientError>, String)>,
    /// The UDP renewal task. It outlasts its stream while the leader renews the leases, until the next stream opens.
    udp_task: JoinSet<()>,
}

impl DatanodeSession {
    pub(crate) fn new(
        shared: Arc<HeartbeatState>,
        replies: mpsc::Receiver<OutgoingMessage>,
    ) -> DatanodeSession {
        DatanodeSession {
            shared,
            replies,
            batch_deadline: None,
            had_stream: false,
            follower_deadline: None,
            followers_reported_at: None,
            last_logged_error: None,
            udp_task: JoinSet::new(),
        }
    }

    /// Builds a heartbeat that is sent between two scheduled ones.
    fn unscheduled_report(&mut self) -> HeartbeatRequest {
        self.request(ReportKind::Unscheduled, self.shared.keeper.unscheduled_report())
    }

    /// Returns the follower set for a request, if it needs one.
    fn follower_set(&mut self, kind: ReportKind) -> Option<FollowerSet> {
        self.follower_deadline = None;
        let set = self.shared.keeper.followers.as_ref()?.report(kind)?;
        if !set.followers.is_empty() || !set.closed_region_ids.is_empty() {
            self.followers_reported_at = Some(Instant::now());
        }
        Some(set)
    }

    fn request(&mut self, kind: ReportKind, report: (u64, ReportBody)) -> HeartbeatRequest {
        let handshake = kind == ReportKind::Handshake;
        let (duration_since_epoch, (region_stats, region_set)) = report;
        let keeper = &self.shared.keeper;
        // Like statistics, the states take time for every open region.
        let given_up_regions = keeper.given_up();
        let reports_served = match kind {
            ReportKind::Handshake => !given_up_regions.is_empty(),
            ReportKind::Unscheduled => keeper.len() <= BRIEF_REPORT_THRESHOLD || !given_up_regions.is_empty(),
            ReportKind::Scheduled => true,
        };
        let served = if reports_served {
            self.shared.served.take(&*keeper.server, &given_up_regions)
        } else {
            Vec::new()
        };
        let extensions = self.shared.extensions.lock().clone();
        let mut request = HeartbeatRequest {
            duration_since_epoch,
            region_stats,
            region_set: Some(region_set),
            capabilities: if handshake { self.shared.capabilities.clone() } else { Vec::new() },
            info: handshake.then(|| Box::new(self.shared.info.clone())),
            directory_lock: self.shared.directory_lock.clone().filter(|_| handshake).map(Box::new),
            given_up_regions,
            // A handshake may go to a replica that does not lead.
            rewound_region_ids: if handshake { Vec::new() } else { self.shared.keeper.health.take_rewound() },
            write_health: self.shared.keeper.health.report(self.shared.has_storage_check).map(Box::new),
            storage: self.shared.storage.clone().filter(|_| handshake).map(Box::new),
            served,
            extensions,
            follower_set: self.follower_set(kind).map(Box::new),
            ..self.base_request()
        };
        self.shared.testimony.add_to(&mut request, &self.shared.keeper, handshake);
        request
    }

    /// Builds a request that carries the reply to an instruction, and no region statistics.
    fn reply(&self, reply: OutgoingMessage) -> HeartbeatRequest {
        HeartbeatRequest {
            mailbox_message: Some(Box::new(reply.into_wire(wall_clock_ms()))),
            ..self.base_request()
        }
    }

    fn base_request(&self) -> HeartbeatRequest {
        HeartbeatRequest {
            peer: Some(Peer { id: self.shared.client.member_id(), addr: self.shared.addr.clone() }),
            node_epoch: self.shared.node_epoch.load(Ordering::Acquire),
            incarnation_nonce: self.shared.nonce,
            awaits_readiness: self.shared.keeper.health.awaits_readiness(),
            dead_addresses: self.dead_addresses(),
            ..HeartbeatRequest::default()
        }
    }

    fn dead_addresses(&self) -> String {
        if !self.shared.has_dead_addresses.load(Ordering::Relaxed) {
            return String::new();
        }
        self.shared.client.peers().join(",").chars().take(MAX_ADDRESSES_CHARS).collect()
    }
}

impl SessionNode for DatanodeSession {
    type End = String;

    fn handshake(&mut self) -> HeartbeatRequest {
        let keeper = &self.shared.keeper;
        let report = if self.had_stream { keeper.digest_handshake() } else { keeper.report(true) };
        let mut handshake = self.request(ReportKind::Handshake, report);
        handshake.capabilities.push(Capability::DigestHandshake.into());
        if self.shared.udp_enabled.load(Ordering::Relaxed) {
            handshake.capabilities.extend([Capability::RenewalLane, Capability::LanePace].map(i32::from));
        }
        let has_ranges = handshake.capabilities.contains(&Capability::KeyRanges.into());
        handshake.capabilities.extend(has_ranges.then_some(i32::from(Capability::HotKeys)));
        handshake
    }

    fn heartbeat(&mut self) -> HeartbeatRequest {
        self.request(ReportKind::Scheduled, self.shared.keeper.report(false))
    }

    async fn unscheduled(&mut self) -> HeartbeatRequest {
        loop {
            let gathered = self.batch_deadline;
            let followers = self.shared.keeper.followers.as_ref();
            let followers = followers.filter(|_| self.follower_deadline.is_none());
            tokio::select! {
                biased;
                Some(reply) = self.replies.recv() => return self.reply(reply),
                covers_all_changes = self.shared.keeper.urgent() => {
                    if covers_all_changes {
                        self.batch_deadline = None;
                    }
                    return self.unscheduled_report();
                }
                () = self.shared.keeper.changed(), if gathered.is_none() => {
                    self.batch_deadline = Some(Instant::now() + CHANGE_BATCH_DELAY);
                }
                Some(()) = OptionFuture::from(gathered.map(sleep_until)) => {
                    self.batch_deadline = None;
                    return self.unscheduled_report();
                }
                Some(()) = OptionFuture::from(followers.map(FollowerTable::changed)) => {
                    let earliest = self.followers_reported_at.map(|at| at + FOLLOWER_REPORT_INTERVAL);
                    self.follower_deadline = earliest.max(Some(Instant::now() + CHANGE_BATCH_DELAY));
                }
                Some(()) = OptionFuture::from(self.follower_deadline.map(sleep_until)) => {
                    return self.unscheduled_report();
                }
            }
        }
    }

    fn opened(&mut self, stream: &HeartbeatStream) -> impl FnMut(HeartbeatResponse) + Send + 'static {
        self.had_stream = true;
        self.shared.keeper.membership.join(stream.identity());
        self.shared.has_stream.store(true, Ordering::Relaxed);
        self.shared.served.reset();
        self.batch_deadline = None;
        self.last_logged_error = None;
        self.shared.streams.fetch_add(1, Ordering::Relaxed);
        let leader = stream.leader();
        tracing::info!(leader = leader.addr, term = leader.term, "heartbeat stream opened");
        self.udp_task = JoinSet::new();
        let lane_interval = stream.lane().map(|(offer, term)| {
            let (sender, interval_ms) = watch::channel(offer.interval_ms);
            let renewer = UdpRenewer::new(Arc::clone(&self.shared), &offer, term);
            self.udp_task.spawn(renewer.run(leader.addr.clone(), interval_ms));
            sender
        });
        let shared = Arc::clone(&self.shared);
        move |response| {
            tracing::trace!(sequence = response.sequence, "heartbeat response received");
            // After the handshake, a response has a lineage only if that has changed.
            if let Some(header) =
                response.header.as_ref().filter(|it| it.installation != 0 && it.lineage != 0)
            {
                shared.keeper.membership.join(Identity::new(header.installation, header.lineage));
            }
            if let Some((sender, interval_ms)) = lane_interval.as_ref().zip(response.lane_interval_ms) {
                sender.send_replace(interval_ms);
            }
            // The stamp is kept before the lease is applied, so that no holder lacks the stamp of its route.
            if shared.testimony.record(&response) && response.region_lease.is_none() {
                shared.keeper.report_now();
            }
            if let Some(interval_ms) = response.stats_interval_ms {
                shared.keeper.set_stats_interval(interval_ms);
            }
            if response.region_lease.is_some() {
                shared.keeper.health.set_storage_changed(response.storage_changed);
            }
            // A pushed message answers no request.
            if response.sequence != 0 || response.region_lease.is_some() {
                shared.keeper.health.record_readiness(&response.not_ready, response.readiness_withdrawn);
            }
            if response.storage_checks_wanted {
                shared.keeper.health.note_checks_wanted();
            }
            if let Some(followers) = &shared.keeper.followers {
                if response.list_followers {
                    followers.request_full_list();
                }
                if response.followers_ready {
                    followers.set_warmed_up();
                }
            }
            if response.heartbeat_wanted {
                return shared.keeper.report_now();
            }
            shared.handlers.handle(&response);
            if let Some(notifier) = &shared.leases_notifier {
                notifier.notify_one();
            }
        }
    }

    fn lost(&mut self, error: &ClientError, next_after: Option<Duration>) -> ControlFlow<String> {
        self.shared.has_stream.store(false, Ordering::Relaxed);
        // Reconnects are attempted several times a second, so warn only when the cause changes.
        let why = if let ClientError::NobodyReachable { why } = error { why.clone() } else { String::new() };
        let kind = Some((std::mem::discriminant(error), why));
        if next_after.is_some() {
            tracing::warn!(%error, ?next_after, "heartbeat stream ended");
        } else if self.last_logged_error != kind {
            self.last_logged_error = kind;
            tracing::warn!(%error, "cannot connect to metasrv; retrying");
        } else {
            tracing::debug!(%error, "still cannot connect to metasrv");
        }
        match error {
            ClientError::StaleIncarnation { known, message } if !self.had_stream => {
                let next = known.saturating_add(1);
                tracing::warn!(
                    known,
                    next,
                    message,
                    "the clock has stepped back since this datanode last started; raising the node epoch"
                );
                self.shared.node_epoch.store(next, Ordering::Release);
                ControlFlow::Continue(())
            }
            ClientError::StaleIncarnation { message, .. } | ClientError::Superseded { message } => {
                self.udp_task = JoinSet::new();
                ControlFlow::Break(message.clone())
            }
            _ => ControlFlow::Continue(()),
        }
    }

    /// Reconnecting is urgent while any open region is not writable.
    fn is_urgent(&self) -> impl Fn() -> bool + Send + Sync + 'static {
        let keeper = Arc::clone(&self.shared.keeper);
        move || keeper.has_unwritable_region()
    }
}
