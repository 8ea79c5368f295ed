//! What a datanode says in its session with the leader: reports of its regions, when they are due or have changed, and replies
//! to instructions.

use std::mem::Discriminant;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use metasrv_client::{
    BadInterval, ClientError, HeartbeatStream, SessionNode, take_dictated_interval, wall_clock_ms,
};
use metasrv_proto::admin::Capability;
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse, Peer};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::heartbeat_task::Shared;
use crate::lane::Lane;
use crate::mailbox::OutgoingMessage;
use crate::region_report::Said;
use crate::response::{HandleControl, HandlerError, HeartbeatResponseHandler, ResponseContext};

/// Changes of regions are reported at once, but those of so long a time together: an instruction that opens a thousand
/// regions causes a few reports, not a thousand.
const GATHER: Duration = Duration::from_millis(20);

/// Takes the interval that metasrv dictates.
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

/// A datanode in its session. The session ends when a newer process of this node took over, with the reason.
pub(crate) struct Datanode {
    shared: Arc<Shared>,
    replies: mpsc::Receiver<OutgoingMessage>,
    /// When the changes that were seen are reported.
    gathered: Option<Instant>,
    /// A stream of this process was accepted once. From then on a newer process means that this one ends: it never
    /// takes a higher epoch again, so that two never fight for ever.
    had_stream: bool,
    /// The leader at the other end knows digests.
    knows_sets: bool,
    /// The last kind of failure that was logged while there was no stream.
    logged: Option<Discriminant<ClientError>>,
    /// Renews by datagrams for as long as the stream lasts.
    lane: JoinSet<()>,
}

impl Datanode {
    pub(crate) fn new(shared: Arc<Shared>, replies: mpsc::Receiver<OutgoingMessage>) -> Datanode {
        Datanode {
            shared,
            replies,
            gathered: None,
            had_stream: false,
            knows_sets: false,
            logged: None,
            lane: JoinSet::new(),
        }
    }

    /// A heartbeat of this moment: the stats of all open regions, or their digest and what has changed.
    fn report(&self, handshake: bool) -> HeartbeatRequest {
        self.request(handshake, self.shared.keeper.report(handshake, self.knows_sets))
    }

    /// A heartbeat between two scheduled ones.
    fn unscheduled_report(&self) -> HeartbeatRequest {
        self.request(false, self.shared.keeper.unscheduled_report(self.knows_sets))
    }

    fn request(&self, handshake: bool, report: (u64, Said)) -> HeartbeatRequest {
        let (duration_since_epoch, (region_stats, region_set)) = report;
        HeartbeatRequest {
            duration_since_epoch,
            region_stats,
            region_set: Some(region_set).filter(|_| handshake || self.knows_sets),
            capabilities: if handshake { self.shared.capabilities.clone() } else { Vec::new() },
            info: handshake.then(|| Box::new(self.shared.info.clone())),
            directory_lock: self.shared.directory_lock.clone().filter(|_| handshake).map(Box::new),
            given_up_regions: self.shared.keeper.given_up(),
            storage: self.shared.storage.clone().filter(|_| handshake).map(Box::new),
            ..self.bare()
        }
    }

    /// A request that carries a reply carries no stats.
    fn reply(&self, reply: OutgoingMessage) -> HeartbeatRequest {
        HeartbeatRequest { mailbox_message: Some(Box::new(reply.into_wire(wall_clock_ms()))), ..self.bare() }
    }

    fn bare(&self) -> HeartbeatRequest {
        HeartbeatRequest {
            peer: Some(Peer { id: self.shared.client.member_id(), addr: self.shared.addr.clone() }),
            node_epoch: self.shared.node_epoch.load(Ordering::Acquire),
            incarnation_nonce: self.shared.nonce,
            ..HeartbeatRequest::default()
        }
    }
}

impl SessionNode for Datanode {
    type End = String;

    fn handshake(&mut self) -> HeartbeatRequest {
        let mut handshake = self.report(true);
        let wants_lane = self.shared.wants_lane.load(Ordering::Relaxed);
        handshake.capabilities.extend(wants_lane.then_some(i32::from(Capability::RenewalLane)));
        handshake
    }

    fn heartbeat(&mut self) -> HeartbeatRequest {
        self.report(false)
    }

    async fn unscheduled(&mut self) -> HeartbeatRequest {
        loop {
            let gathered = self.gathered;
            let gathering = async {
                match gathered {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some(reply) = self.replies.recv() => return self.reply(reply),
                counts = self.shared.keeper.urgent() => {
                    if counts {
                        self.gathered = None;
                    }
                    return self.unscheduled_report();
                }
                () = self.shared.keeper.changed(), if gathered.is_none() => {
                    self.gathered = Some(Instant::now() + GATHER);
                }
                () = gathering => {
                    self.gathered = None;
                    return self.unscheduled_report();
                }
            }
        }
    }

    fn opened(&mut self, stream: &HeartbeatStream) -> impl FnMut(HeartbeatResponse) + Send + 'static {
        self.had_stream = true;
        self.knows_sets = stream.understands(Capability::RegionSets);
        self.gathered = None;
        self.logged = None;
        self.shared.streams.fetch_add(1, Ordering::Relaxed);
        let leader = stream.leader();
        tracing::info!(leader = leader.addr, term = leader.term, "heartbeat stream opened");
        if let Some((offer, term)) = stream.lane() {
            self.lane.spawn(Lane::new(Arc::clone(&self.shared), &offer, term).run(leader.addr.clone()));
        }
        let shared = Arc::clone(&self.shared);
        move |response| {
            tracing::trace!(sequence = response.sequence, "response");
            if response.heartbeat_wanted {
                return shared.keeper.report_now();
            }
            shared.executor.handle(&response);
            if let Some(notifier) = &shared.leases_notifier {
                notifier.notify_one();
            }
        }
    }

    fn lost(&mut self, error: &ClientError, next_after: Option<Duration>) -> ControlFlow<String> {
        self.lane = JoinSet::new();
        // Attempts go on several times a second: a line for each new kind of failure is enough.
        let kind = Some(std::mem::discriminant(error));
        if next_after.is_some() {
            tracing::warn!(%error, ?next_after, "heartbeat stream ended");
        } else if self.logged != kind {
            self.logged = kind;
            tracing::warn!(%error, "no heartbeat stream; attempts go on");
        } else {
            tracing::debug!(%error, "no heartbeat stream");
        }
        match error {
            ClientError::StaleIncarnation { known, message } if !self.had_stream => {
                let next = known.saturating_add(1);
                tracing::warn!(known, next, message, "the clock stepped back since this node's last process");
                self.shared.node_epoch.store(next, Ordering::Release);
                ControlFlow::Continue(())
            }
            ClientError::StaleIncarnation { message, .. } | ClientError::Superseded { message } => {
                ControlFlow::Break(message.clone())
            }
            _ => ControlFlow::Continue(()),
        }
    }

    /// Who has a region that nobody writes to is in a hurry.
    fn is_urgent(&self) -> impl Fn() -> bool + Send + Sync + 'static {
        let keeper = Arc::clone(&self.shared.keeper);
        move || keeper.is_awaited()
    }
}
