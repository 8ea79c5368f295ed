//! Applies the term's [hold](metasrv_core::roll_call) to heartbeats: judges stamps, takes the roll call, and tells which
//! leases are left out.

use std::fmt::Display;
use std::time::Duration;

use metasrv_base::wire;
use metasrv_core::id::{Incarnation, NodeKey, RegionId};
use metasrv_core::stamp::Stamp;
use metasrv_core::time::BootTime;
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse};

use super::Leases;
use crate::mailbox::HeartbeatMailbox;
use crate::nodes::{LockedNode, Node};

/// Interval at which the leader looks for the end of a hold.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Interval between two reads of the replicas' settings during a hold, and between attempts to store the hold.
const STORE_INTERVAL: Duration = Duration::from_millis(500);

/// The part of a grant that a hold allows.
pub(super) enum Allowance {
    /// All leases and opens.
    Everything,
    /// The leases of all but these regions, which are sorted. No region is opened.
    AllBut(Vec<RegionId>),
    /// Nothing, because the heartbeat does not tell which leases are valid.
    Nothing,
}

impl Leases {
    /// Judges the last stamp that `witness` has received. A stamp that the store lacks starts a hold and a recovery.
    pub fn judge_stamp(&self, witness: impl Display, stamp: &Stamp) {
        if self.term.leadership.hold().judge(stamp, self.term.now()) {
            let why = format!("{witness} has seen a change in term {} that the store lacks", stamp.term);
            tracing::warn!(term = %self.term.number(), why, "the store was rolled back");
            self.recovery.report_rollback(&why);
        }
    }

    /// Assumes that leases which the store has lost can be valid for `wait` from the start of the term.
    pub fn hold_for(&self, wait: Duration) {
        self.term.leadership.hold().reopen(wait);
    }

    /// Records the evidence in a heartbeat that a hold needs. Call this before the grant. Returns whether the process must
    /// keep reporting its leases.
    pub fn record_evidence(
        &self,
        node: &mut LockedNode<'_>,
        process: Incarnation,
        request: &HeartbeatRequest,
        now: BootTime,
    ) -> bool {
        let entry = node.open().1;
        if !entry.process.is(process) || !self.term.leadership.hold().is_open(now) {
            return false;
        }
        let state = entry.process.hold_state(&self.key);
        state.has_stamp |= request.stamp.is_some();
        state.lapsed = request.lease_report.as_ref().map(|report| {
            let mut lapsed: Vec<RegionId> = report.lapsed_region_ids.iter().copied().map(RegionId).collect();
            lapsed.sort_unstable();
            lapsed
        });
        self.fencing.is_on_hold(entry, now)
    }

    /// Returns the stamp for a datanode whose stream has last carried one of the revision `sent`, if it needs a new one.
    pub fn refresh_stamp(
        &self,
        sent: &mut Option<u64>,
        now: BootTime,
    ) -> Option<Box<metasrv_proto::admin::Stamp>> {
        // During a hold for a rollback, a datanode keeps its proof for the next leader.
        if *sent == Some(self.term.writer.last_change()) || self.term.leadership.hold().is_for_rollback(now) {
            return None;
        }
        let stamp = self.term.writer.stamp(now);
        *sent = Some(stamp.revision);
        Some(wire::encode_stamp(&stamp))
    }

    /// Counts the recorded process in the roll call, and returns what it may be granted. `has_strays` tells whether it holds
    /// a region that the routes do not give it, and `awaits_open` whether it lacks one.
    pub(super) fn allowance(
        &self,
        (node, entry): (&NodeKey, &mut Node),
        (has_strays, awaits_open): (bool, bool),
        now: BootTime,
    ) -> Allowance {
        let hold = self.term.leadership.hold();
        let Some(process) = entry.process.current().filter(|_| hold.is_open(now)) else {
            entry.process.end_hold();
            return Allowance::Everything;
        };
        let state = entry.process.hold_state(&self.key);
        if !std::mem::replace(&mut state.has_answered, true) {
            // Without a stamp, a region of a lost route cannot be told from one whose move the process has missed.
            if has_strays && !state.has_stamp {
                hold.reopen(Duration::ZERO);
            }
            hold.record_return(*node, process, now);
            if entry.process.declares_fencing() {
                hold.record_fencing(entry.storage.id(), now);
            }
        }
        let (is_on_hold, has_regions) = (self.fencing.is_on_hold(entry, now), !entry.regions.is_empty());
        let state = entry.process.hold_state(&self.key);
        let allowance = match state.lapsed.take() {
            _ if !is_on_hold || !has_regions => Allowance::Everything,
            Some(lapsed) => Allowance::AllBut(lapsed),
            None => Allowance::Nothing,
        };
        state.is_held_back = match &allowance {
            Allowance::Everything => false,
            Allowance::AllBut(lapsed) => awaits_open || !lapsed.is_empty(),
            Allowance::Nothing => true,
        };
        allowance
    }

    /// Keeps the term's record and the wait of a hold up to date, and asks for heartbeats when a hold ends. Returns when
    /// the term ends.
    pub(crate) async fn run_hold(&self, mailbox: &HeartbeatMailbox) {
        let (hold, writer) = (self.term.leadership.hold(), &self.term.writer);
        let run = async {
            loop {
                let mut stored_at = None::<BootTime>;
                while hold.is_open(self.term.now()) {
                    if stored_at.is_none_or(|at| self.term.now().since(at) >= STORE_INTERVAL) {
                        let (recorded, covered) =
                            tokio::join!(writer.record_hold(), writer.cover_candidates());
                        tracing::debug!(?recorded, ?covered, "leases are still held back");
                        stored_at = Some(self.term.now());
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                if stored_at.is_some() {
                    tracing::info!(term = %self.term.number(), "no more leases are held back");
                    self.ask_for_heartbeats(mailbox);
                }
                while writer.record_hold().await != Ok(false) && !hold.is_open(self.term.now()) {
                    tokio::time::sleep(STORE_INTERVAL).await;
                }
                hold.reopened().await;
            }
        };
        tokio::select! {
            biased;
            () = self.term.leadership.ended() => {}
            () = run => {}
        }
    }

    /// Asks the datanodes whose leases or opens were held back for a heartbeat.
    pub fn ask_for_heartbeats(&self, mailbox: &HeartbeatMailbox) {
        let held = self.nodes.datanodes().filter(|node| node.process.is_held_back());
        for node in held.map(|node| *node.key()).collect::<Vec<_>>() {
            let header = Some(self.term.leadership.header(&node));
            let request = HeartbeatResponse { header, heartbeat_wanted: true, ..Default::default() };
            // Without the push, the node gets its leases with its next scheduled heartbeat.
            mailbox.pushers().push(&node, request).ok();
        }
    }
}
