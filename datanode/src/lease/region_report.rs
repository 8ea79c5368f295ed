//! Chooses the regions that a heartbeat lists: either all of them, or only some together with the digest of
//! the set.
//!
//! An incremental heartbeat lists a region if:
//!
//! - it was opened, closed or stopped, or its epoch was raised, since the last heartbeat;
//! - its statistics differ from the last reported ones by more than a threshold. The largest differences go
//!   first, because metasrv balances load by them. In a large fleet, the leader wants these only every few
//!   heartbeats ([`LoadWindow`]);
//! - it is among the few busiest keyspace regions whose load has changed by less than that threshold;
//! - it is next in a rotation that lists every region once per full report interval;
//! - the stream began with a digest alone, and the leader needs the region's statistics: it has load, or it
//!   has data in a keyspace. These regions follow within ten heartbeats.
//!
//! Each heartbeat that collects statistics carries their totals over all regions, so no load goes unreported.
//!
//! Collecting statistics takes time for every open region, and each instruction causes a heartbeat. A
//! datanode with many regions therefore sends *brief* heartbeats between scheduled ones, which report only
//! changes of role and epoch. Otherwise opening n regions would cost O(n²).

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use metasrv_core::digest::Digest;
use metasrv_core::id::RegionId;
use metasrv_core::procedure::instruction::HeldAs;
use metasrv_proto::admin::RegionSet;
use metasrv_proto::meta;

use crate::lease::load_window::LoadWindow;
use crate::lease::open_regions::OpenRegions;
use crate::lease::region_lease::RegionLeaseHandle;
use crate::region_server::{RegionRole, RegionStat};

/// Maximum number of regions that one heartbeat lists for changed statistics. The rest follow in later
/// heartbeats.
const MAX_CHANGED_REGIONS: usize = 50;

/// Number of heartbeats after a handshake without a list, within which the leader gets the statistics.
const CATCH_UP_HEARTBEATS: usize = 10;

/// Number of those heartbeats that bring none yet. A new leader needs that time for the handshakes of a large fleet.
const QUIET_HEARTBEATS: usize = 4;

/// Number of keyspace regions, the busiest, that one heartbeat lists for a change below [`MIN_UNITS_CHANGE`].
/// metasrv then sees a small load begin and end without waiting for the rotation.
const MAX_SMALL_CHANGES: usize = 4;

/// A change of read or write units is reported if it exceeds both this value and an eighth of the last
/// reported value.
const MIN_UNITS_CHANGE: i64 = 16;
/// A change of size is reported if it exceeds both this number of bytes and an eighth of the last reported
/// size.
const MIN_BYTES_CHANGE: i64 = 1 << 20;

/// Maximum number of open regions for which every heartbeat collects statistics. With more regions, only
/// scheduled heartbeats do.
pub(crate) const BRIEF_REPORT_THRESHOLD: usize = 2_000;

/// Builds the region reports of heartbeats. Tracks the last reported statistics and the position in the
/// rotation.
pub(crate) struct RegionReporter {
    /// Maximum interval between two listings of one region.
    full_interval: Duration,
    listed: HashMap<RegionId, RegionUsage>,
    /// The last region that the rotation listed.
    rotation_cursor: Option<RegionId>,
    /// The fraction of a region that the rotation carries over to the next heartbeat, multiplied by the full
    /// interval in milliseconds.
    rotation_remainder: u128,
    /// Time at which the rotation last advanced, in milliseconds since the keeper's creation.
    rotated_at_ms: u64,
    /// Regions that a brief heartbeat listed with old statistics. The next collection lists them again if it
    /// has statistics for them.
    outdated: BTreeSet<RegionId>,
    /// Regions whose statistics the leader lacks since a handshake without a list, in one group per heartbeat.
    /// The last group is sent first.
    unsent: Vec<Vec<RegionId>>,
    window: LoadWindow,
    /// Total size of all regions at the last collection, in bytes.
    bytes: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct RegionUsage {
    rcus: i64,
    wcus: i64,
    bytes: i64,
}

impl RegionUsage {
    fn from_stat(stat: &RegionStat) -> RegionUsage {
        RegionUsage { rcus: stat.rcus, wcus: stat.wcus, bytes: stat.approximate_bytes }
    }

    fn plus(self, other: RegionUsage) -> RegionUsage {
        RegionUsage {
            rcus: self.rcus.saturating_add(other.rcus.max(0)),
            wcus: self.wcus.saturating_add(other.wcus.max(0)),
            bytes: self.bytes.saturating_add(other.bytes.max(0)),
        }
    }

    /// Returns the higher of the current and the `listed` load, if reads or writes have changed by more than
    /// an eighth.
    fn changed_load(self, listed: RegionUsage) -> Option<i64> {
        let differs = |now: i64, then: i64| now.saturating_sub(then).saturating_abs() > then / 8;
        (differs(self.rcus, listed.rcus) || differs(self.wcus, listed.wcus))
            .then(|| self.rcus.saturating_add(self.wcus).max(listed.rcus.saturating_add(listed.wcus)))
    }

    /// Returns the largest change since `listed`, as a multiple of its reporting threshold. Returns `None` if
    /// no change is large enough to report.
    fn difference(self, listed: RegionUsage) -> Option<i64> {
        let difference = |now: i64, then: i64, least: i64| {
            let difference = now.saturating_sub(then).saturating_abs();
            (difference > least && difference > then / 8).then_some(difference / least)
        };
        let units = difference(self.rcus, listed.rcus, MIN_UNITS_CHANGE).max(difference(
            self.wcus,
            listed.wcus,
            MIN_UNITS_CHANGE,
        ));
        units.max(difference(self.bytes, listed.bytes, MIN_BYTES_CHANGE))
    }
}

/// The region part of a heartbeat: the listed regions, and the summary of the whole set.
pub(crate) type ReportBody = (Vec<meta::RegionStat>, RegionSet);

impl RegionReporter {
    /// Creates a reporter that lists each region at least once per `full_interval`.
    pub(crate) fn new(full_interval: Duration) -> RegionReporter {
        RegionReporter {
            full_interval,
            listed: HashMap::new(),
            rotation_cursor: None,
            rotation_remainder: 0,
            rotated_at_ms: 0,
            outdated: BTreeSet::new(),
            unsent: Vec::new(),
            window: LoadWindow::default(),
            bytes: 0,
        }
    }

    /// Sets the minimum time between two reports of changed statistics. 0 sets no limit.
    pub(crate) fn set_stats_interval(&mut self, ms: u32) {
        self.window.set_length(ms.into());
    }

    /// Builds a brief report of the regions whose role or epoch changed, with their last known statistics.
    /// New load is counted at the next collection.
    pub(crate) fn brief_report(&mut self, open: &mut OpenRegions) -> ReportBody {
        let (mut listed, mut closed) = (Vec::new(), Vec::new());
        for region in open.take_unreported() {
            let Some(handle) = open.get(region) else {
                self.listed.remove(&region);
                closed.push(region);
                continue;
            };
            let RegionUsage { rcus, wcus, bytes } = self.listed.get(&region).copied().unwrap_or_default();
            let stat = RegionStat { rcus, wcus, approximate_bytes: bytes, ..RegionStat::default() };
            listed.push(to_wire_stat(region, handle, &stat));
            self.outdated.insert(region);
        }
        (
            listed,
            summarize_set(open, RegionUsage { bytes: self.bytes, ..RegionUsage::default() }, false, closed),
        )
    }

    /// Builds a report that lists all open regions.
    pub(crate) fn full_report(
        &mut self,
        open: &mut OpenRegions,
        stats: Vec<RegionStat>,
        now_ms: u64,
    ) -> ReportBody {
        open.take_unreported();
        (self.rotation_remainder, self.rotated_at_ms) = (0, now_ms);
        let stats: HashMap<RegionId, RegionStat> =
            stats.into_iter().map(|stat| (stat.region, stat)).collect();
        let unknown = RegionStat::default();
        let (mut sums, mut listed) = (RegionUsage::default(), Vec::with_capacity(open.len()));
        self.listed.clear();
        for (region, handle) in open.iter() {
            let stat = stats.get(region).unwrap_or(&unknown);
            sums = sums.plus(RegionUsage::from_stat(stat));
            self.listed.insert(*region, RegionUsage::from_stat(stat));
            listed.push(to_wire_stat(*region, handle, stat));
        }
        self.outdated.clear();
        self.unsent.clear();
        self.bytes = sums.bytes;
        (listed, summarize_set(open, sums, true, Vec::new()))
    }

    /// Builds a handshake that lists no region. Later heartbeats bring the statistics that the leader needs.
    pub(crate) fn digest_report(
        &mut self,
        open: &mut OpenRegions,
        stats: Vec<RegionStat>,
        now_ms: u64,
    ) -> ReportBody {
        let (all, set) = self.full_report(open, stats, now_ms);
        let is_in_keyspace = |region| open.get(region).is_some_and(|handle| handle.range().is_some());
        let is_needed = |stat: &&meta::RegionStat| {
            stat.rcus > 0
                || stat.wcus > 0
                || (stat.approximate_bytes > 0 && is_in_keyspace(RegionId(stat.region_id)))
        };
        let needed: Vec<RegionId> = all.iter().filter(is_needed).map(|it| RegionId(it.region_id)).collect();
        let per_heartbeat =
            needed.len().div_ceil(CATCH_UP_HEARTBEATS - QUIET_HEARTBEATS).max(MAX_CHANGED_REGIONS);
        self.unsent = needed.chunks(per_heartbeat).map(<[RegionId]>::to_vec).collect();
        self.unsent.resize(self.unsent.len().saturating_add(QUIET_HEARTBEATS), Vec::new());
        (Vec::new(), RegionSet { complete: false, ..set })
    }

    /// Builds an incremental report of the regions that changed or are next in the rotation.
    pub(crate) fn incremental_report(
        &mut self,
        open: &mut OpenRegions,
        mut stats: Vec<RegionStat>,
        now_ms: u64,
    ) -> ReportBody {
        stats.retain(|stat| open.get(stat.region).is_some());
        let sums = stats.iter().map(RegionUsage::from_stat).fold(RegionUsage::default(), RegionUsage::plus);
        let lists_changes = self.window.add(&mut stats, now_ms.saturating_sub(self.rotated_at_ms));
        let unsaid = open.take_unreported();
        let closed: Vec<RegionId> =
            unsaid.iter().copied().filter(|region| open.get(*region).is_none()).collect();
        for region in &closed {
            self.listed.remove(region);
        }
        let mut to_list: BTreeSet<RegionId> = unsaid;
        let mut outdated = std::mem::take(&mut self.outdated);
        outdated.extend(self.unsent.pop().unwrap_or_default());
        self.advance_rotation(open, now_ms, &mut to_list);
        let mut known: HashMap<RegionId, RegionStat> = HashMap::new();
        let mut changed: Vec<(Reverse<i64>, RegionStat)> = Vec::new();
        let mut small_changes: Vec<(i64, RegionStat)> = Vec::new();
        for stat in stats {
            let figures = RegionUsage::from_stat(&stat);
            let listed = self.listed.get(&stat.region).copied().unwrap_or_default();
            if to_list.contains(&stat.region) || outdated.contains(&stat.region) {
                to_list.insert(stat.region);
                self.listed.insert(stat.region, figures);
                known.insert(stat.region, stat);
            } else if !lists_changes {
                continue;
            } else if let Some(difference) = figures.difference(listed) {
                changed.push((Reverse(difference), stat));
            } else if let Some(load) = figures.changed_load(listed) {
                let rank = small_changes.partition_point(|(busier, _)| *busier >= load);
                if rank < MAX_SMALL_CHANGES && open.get(stat.region).is_some_and(|it| it.range().is_some()) {
                    small_changes.insert(rank, (load, stat));
                    small_changes.truncate(MAX_SMALL_CHANGES);
                }
            }
        }
        changed.extend(small_changes.into_iter().map(|(_, stat)| (Reverse(0), stat)));
        self.bytes = sums.bytes;
        if changed.len() > MAX_CHANGED_REGIONS {
            changed.select_nth_unstable_by_key(MAX_CHANGED_REGIONS, |(difference, stat)| {
                (*difference, stat.region)
            });
            changed.truncate(MAX_CHANGED_REGIONS);
        }
        for (_, stat) in changed {
            to_list.insert(stat.region);
            self.listed.insert(stat.region, RegionUsage::from_stat(&stat));
            known.insert(stat.region, stat);
        }
        let unknown = RegionStat::default();
        let describe = |region: &RegionId| {
            let handle = open.get(*region)?;
            Some(to_wire_stat(*region, handle, known.get(region).unwrap_or(&unknown)))
        };
        (to_list.iter().filter_map(describe).collect(), summarize_set(open, sums, false, closed))
    }

    /// Adds the next regions of the rotation to `to_list`, in proportion to the elapsed time.
    fn advance_rotation(&mut self, open: &OpenRegions, now_ms: u64, to_list: &mut BTreeSet<RegionId>) {
        let elapsed = u128::from(now_ms.saturating_sub(self.rotated_at_ms));
        self.rotated_at_ms = now_ms;
        let full = self.full_interval.as_millis().max(1);
        let regions = u128::try_from(open.len()).unwrap_or(u128::MAX);
        self.rotation_remainder = self.rotation_remainder.saturating_add(regions.saturating_mul(elapsed));
        let due = usize::try_from(self.rotation_remainder / full).unwrap_or(usize::MAX).min(open.len());
        self.rotation_remainder %= full;
        let before = to_list.len();
        let mut given = 0_usize;
        for region in open.ids_after(self.rotation_cursor).take(due) {
            to_list.insert(*region);
            (self.rotation_cursor, given) = (Some(*region), given.saturating_add(1));
        }
        if given < due {
            for region in open.ids_after(None).take(due.saturating_sub(given)) {
                to_list.insert(*region);
                self.rotation_cursor = Some(*region);
            }
        }
        tracing::trace!(
            due,
            listed = to_list.len().saturating_sub(before),
            "listed the next regions of the rotation"
        );
    }
}

fn summarize_set(open: &OpenRegions, sums: RegionUsage, complete: bool, closed: Vec<RegionId>) -> RegionSet {
    let Digest { sum, count } = open.digest();
    RegionSet {
        digest: sum,
        count,
        version: open.version(),
        complete,
        closed_region_ids: closed.into_iter().map(|region| region.0).collect(),
        rcus: sums.rcus,
        wcus: sums.wcus,
        approximate_bytes: sums.bytes,
        until_refused: false,
    }
}

fn to_wire_stat(region: RegionId, handle: &RegionLeaseHandle, stat: &RegionStat) -> meta::RegionStat {
    let role = match handle.role() {
        RegionRole::Writer => meta::RegionRole::Leader,
        RegionRole::ReadOnly => meta::RegionRole::Follower,
        RegionRole::Stopped => meta::RegionRole::DowngradingLeader,
    };
    let held = handle.reported_state();
    meta::RegionStat {
        region_id: region.0,
        rcus: stat.rcus,
        wcus: stat.wcus,
        approximate_bytes: stat.approximate_bytes,
        engine: stat.engine.clone(),
        role: role.into(),
        epoch: held.epoch.0,
        candidate: held.role == HeldAs::Candidate,
        ..meta::RegionStat::default()
    }
}
