//! Renews leases by UDP: sends one datagram per interval, in addition to the heartbeats on the stream.
//!
//! A UDP response grants an ordinary lease. UDP is optional: if it is blocked, the stream alone renews the
//! leases.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use metasrv_client::tls::dial::Datagrams;
use metasrv_core::guard::{Rule, holds};
use metasrv_proto::admin::{LaneOffer, RenewedSet};
use metasrv_proto::meta::RegionLease;
use metasrv_proto::udp_renewal::{BYTES, Datagram, Key, Kind};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::heartbeat::shared::HeartbeatState;
use crate::lease::common_lease::SentRegionSet;

/// Number of consecutive unanswered datagrams after which a heartbeat is sent on the stream instead.
const MISSES_BEFORE_FALLBACK: u32 = 2;

/// Number of consecutive unanswered datagrams after which UDP counts as blocked.
const MISSES_BEFORE_BLOCKED: u32 = 10;

/// Number of intervals before blocked UDP is retried. Also the minimum distance between two fallback
/// heartbeats.
const RETRY_INTERVALS: u32 = 50;

pub(crate) struct UdpRenewer {
    shared: Arc<HeartbeatState>,
    key: Key,
    /// The most recently sent datagram.
    request: Datagram,
    /// Sequence number of the latest datagram that the leader answered.
    answered_sequence: u64,
    /// Signals each response that has a lease.
    renewals: watch::Sender<()>,
}

impl UdpRenewer {
    pub(crate) fn new(shared: Arc<HeartbeatState>, offer: &LaneOffer, term: u64) -> UdpRenewer {
        let (cluster, node) = (shared.client.config().cluster_id, shared.client.member_id());
        let request = Datagram { cluster, node, term, session: offer.session, ..Datagram::default() };
        UdpRenewer {
            shared,
            key: offer.into(),
            request,
            answered_sequence: 0,
            renewals: watch::Sender::new(()),
        }
    }

    /// Sends UDP renewals at the interval that the leader sets. An interval of 0 pauses them.
    ///
    /// The end of the stream drops the sender of `interval_ms`. Only its connection may have failed, so the renewals go
    /// on for as long as they are granted.
    pub(crate) async fn run(mut self, leader: String, mut interval_ms: watch::Receiver<u32>) {
        loop {
            let ms = *interval_ms.borrow_and_update();
            let (interval, mut renewals) =
                (Duration::from_millis(ms.max(10).into()), self.renewals.subscribe());
            let is_changed = async {
                let is_changed = interval_ms.changed().await.is_ok();
                while !is_changed
                    && timeout(interval * MISSES_BEFORE_BLOCKED, renewals.changed()).await.is_ok()
                {
                }
                is_changed
            };
            tokio::select! {
                biased;
                is_changed = is_changed => if !is_changed { return },
                () = self.run_at(&leader, interval), if ms > 0 => {}
            }
        }
    }

    /// Sends UDP renewals at one interval until the future is dropped.
    async fn run_at(&mut self, leader: &str, interval: Duration) {
        // Start after a random delay, because a new leader is busy with handshakes at first.
        sleep(interval.mul_f64(rand::random_range(1.0..5.0))).await;
        for attempt in 0..=usize::MAX {
            let ended = match self.shared.client.config().dialer.datagrams(leader, attempt).await {
                Ok(socket) => self.renew(socket, interval).await,
                Err(error) => Err(error),
            };
            tracing::debug!(
                leader,
                error = ?ended.err(),
                "no response to UDP renewals; renewing leases on the heartbeat stream only"
            );
            sleep(interval * RETRY_INTERVALS).await;
        }
    }

    /// Sends renewals on one socket until UDP counts as blocked. A socket error returns without a fallback
    /// heartbeat, so that the datanodes of a dead leader do not all send one at once.
    async fn renew(&mut self, mut socket: Box<dyn Datagrams>, interval: Duration) -> io::Result<()> {
        let (mut missed, mut buffer, mut may_fall_back) = (0, [0; BYTES], Instant::now());
        self.request.kind = Kind::Probe;
        while missed < MISSES_BEFORE_BLOCKED {
            let next = Instant::now() + interval;
            let SentRegionSet { duration_ms: sent_ms, version, digest } =
                self.shared.keeper.record_udp_request();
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
                if length? == BYTES && self.apply_response(&buffer).is_some() {
                    (missed, self.request.kind) = (0, Kind::Renewal);
                }
            }
            if missed == MISSES_BEFORE_FALLBACK && self.request.kind == Kind::Renewal && next >= may_fall_back
            {
                // Fallback heartbeats are rate-limited, so that they do not add load to a leader that is too
                // busy to answer datagrams. A leader that is known to be busy requests them itself.
                may_fall_back = next + interval * RETRY_INTERVALS;
                if !self.shared.client.are_replicas_busy() {
                    self.shared.keeper.report_now();
                }
            }
        }
        Ok(())
    }

    /// Applies the lease in a response datagram. Returns `None` if the datagram is invalid, not signed by the
    /// leader, or outdated.
    fn apply_response(&mut self, bytes: &[u8; BYTES]) -> Option<()> {
        let answer =
            Datagram::read(bytes).filter(|_| holds(Rule::LaneAnswerIsSigned, self.key.verify(bytes)))?;
        let Datagram { kind, term, sequence, sent_ms, digest, count, version, revision, lease_ms, .. } =
            answer;
        if kind != Kind::Answer || sequence <= self.answered_sequence {
            return None;
        }
        self.answered_sequence = sequence;
        if lease_ms > 0 && term >= self.shared.client.highest_term() {
            let renewed_set =
                Some(RenewedSet { digest, count, version, revision, except_region_ids: Vec::new() });
            let lease = RegionLease {
                duration_since_epoch: sent_ms,
                lease_ms,
                renewed_set,
                ..RegionLease::default()
            };
            self.shared.keeper.apply_lease(&lease, term, false).ok()?;
            self.renewals.send_replace(());
        }
        Some(())
    }
}
