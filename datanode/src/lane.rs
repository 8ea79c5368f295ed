//! The datanode's end of the renewal lane: a datagram at each interval, beside the heartbeats of its stream.
//!
//! An answer is a lease like any other. Nothing depends on one: without them, the stream alone renews.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use metasrv_client::tls::dial::Datagrams;
use metasrv_core::guard::{Rule, holds};
use metasrv_proto::admin::{LaneOffer, RenewedSet};
use metasrv_proto::lane::{BYTES, Datagram, Key, Kind};
use metasrv_proto::meta::RegionLease;
use tokio::time::{Instant, sleep, timeout_at};

use crate::common_lease::Sent;
use crate::heartbeat_task::Shared;

/// After so many intervals without an answer, the next renewal goes by the stream.
const FALL_BACK: u32 = 2;

/// After so many the lane counts as blocked.
const BLOCKED: u32 = 10;

/// Then it is tried again after so many.
const PAUSE: u32 = 50;

pub(crate) struct Lane {
    shared: Arc<Shared>,
    key: Key,
    interval: Duration,
    /// The last request.
    request: Datagram,
    /// The number of the latest one that was answered.
    answered: u64,
}

impl Lane {
    pub(crate) fn new(shared: Arc<Shared>, offer: &LaneOffer, term: u64) -> Lane {
        let (cluster, node) = (shared.client.config().cluster_id, shared.client.member_id());
        let request = Datagram { cluster, node, term, session: offer.session, ..Datagram::default() };
        let interval = Duration::from_millis(offer.interval_ms.max(10).into());
        Lane { shared, key: offer.into(), interval, request, answered: 0 }
    }

    /// Renews until it is dropped.
    pub(crate) async fn run(mut self, leader: String) {
        // A new leader has handshakes to answer first.
        sleep(self.interval.mul_f64(rand::random_range(1.0..5.0))).await;
        for attempt in 0.. {
            let ended = match self.shared.client.config().dialer.datagrams(&leader, attempt).await {
                Ok(socket) => self.renew(socket).await,
                Err(error) => Err(error),
            };
            tracing::debug!(leader, error = ?ended.err(), "UDP gets no answer; the stream alone renews");
            sleep(self.interval * PAUSE).await;
        }
    }

    /// Renews until the lane is blocked. A port that refuses ends it without a heartbeat: the nodes of a dead leader must not all come at once.
    async fn renew(&mut self, mut socket: Box<dyn Datagrams>) -> io::Result<()> {
        let (mut missed, mut buffer, mut may_fall_back) = (0, [0; BYTES], Instant::now());
        self.request.kind = Kind::Probe;
        while missed < BLOCKED {
            let next = Instant::now() + self.interval;
            let Sent { duration_ms: sent_ms, version, digest } = self.shared.keeper.state();
            let sequence = self.request.sequence + 1;
            self.request = Datagram {
                sequence,
                sent_ms,
                version,
                digest: digest.sum,
                count: digest.count,
                ..self.request
            };
            socket.send(&self.request.sign(&self.key)).await?;
            missed += 1;
            while Instant::now() < next
                && let Ok(length) = timeout_at(next, socket.receive(&mut buffer)).await
            {
                if length? == BYTES && self.take(&buffer).is_some() {
                    (missed, self.request.kind) = (0, Kind::Renewal);
                }
            }
            if missed == FALL_BACK && self.request.kind == Kind::Renewal && next >= may_fall_back {
                // Seldom: a leader that is too busy for datagrams must not get heartbeats in their place.
                may_fall_back = next + self.interval * PAUSE;
                self.shared.keeper.report_now();
            }
        }
        Ok(())
    }

    /// `None`: it is no new answer of the leader.
    fn take(&mut self, bytes: &[u8; BYTES]) -> Option<()> {
        let answer =
            Datagram::read(bytes).filter(|_| holds(Rule::LaneAnswerIsSigned, self.key.has_signed(bytes)))?;
        let Datagram { kind, term, sequence, sent_ms, digest, count, version, revision, lease_ms, .. } =
            answer;
        if kind != Kind::Answer || sequence <= self.answered {
            return None;
        }
        self.answered = sequence;
        if lease_ms > 0 && term >= self.shared.client.highest_term() {
            let renewed_set =
                Some(RenewedSet { digest, count, version, revision, except_region_ids: Vec::new() });
            let lease = RegionLease {
                duration_since_epoch: sent_ms,
                lease_ms,
                renewed_set,
                ..RegionLease::default()
            };
            self.shared.keeper.grant(&lease, term, false).ok()?;
        }
        Some(())
    }
}
