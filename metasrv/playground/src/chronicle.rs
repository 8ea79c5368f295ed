//! Turns successive observations of the cluster into event messages. Does no I/O; the caller passes the time.
//!
//! | observation | message |
//! | --- | --- |
//! | the first leader appears | the leader's name |
//! | no leader in two consecutive observations | there is no leader |
//! | a different leader, or a later term | the change |
//! | a datanode connects or disconnects within one term | the datanode's name |
//! | a lost datanode has no regions left | which datanodes received them |
//! | that datanode reconnects | that it has no regions |
//! | a datanode that was empty has received regions, and no more for a moment | the datanode's region count |
//! | a datanode that sends heartbeats cannot write, or can again | the datanode's name and its fault |
//! | all datanodes have connected to a new leader | one message for all of them |
//! | all regions are writable, for the first time or again | the count |
//! | some regions are not writable in two consecutive observations | the number of writable regions |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use metasrv_base::format::{format_count, format_list};

use super::watch::{Observation, ObservedDatanode, ObservedLeader};

/// Number of events kept for display.
const MAX_EVENTS: usize = 50;
/// Number of consecutive bad observations before a problem is reported. Under load, a single response may be
/// late.
const FAILURE_THRESHOLD: u32 = 2;
/// Window over which the heartbeat rate is computed.
const RATE_WINDOW: Duration = Duration::from_secs(5);
/// Minimum time span for computing the heartbeat rate. A shorter span gives an unreliable rate.
const MIN_RATE_WINDOW: Duration = Duration::from_millis(900);

/// Time without a change after which the region count of a filling datanode is reported. Spans two lists of
/// the datanodes.
const FILL_QUIET_TIME: Duration = Duration::from_millis(1_100);
/// Time without a change after which a datanode counts as filled.
const FILL_END_TIME: Duration = Duration::from_secs(4);

/// An entry in the playground's event log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// Time since the playground started.
    pub at: Duration,
    /// The message: one sentence, without a full stop.
    pub text: String,
}

/// The playground's event log, and the cluster state from which its events are derived.
pub struct Chronicle {
    regions: u64,
    /// Number of datanodes that are expected to connect to a new leader.
    datanodes: usize,
    events: VecDeque<Event>,
    /// Events that `take_fresh` has not returned yet.
    fresh: Vec<Event>,
    leader: Option<LastLeader>,
    connections: NodeConnections,
    writable: WritableTracker,
    heartbeat_samples: VecDeque<(Duration, u64, u64)>,
    leader_changes: u64,
    /// Region count of each datanode, at the last observation in which no lost datanode had regions.
    region_counts: BTreeMap<u64, u64>,
    /// Lost datanodes whose regions have failed over and that have not reconnected yet.
    emptied: BTreeSet<u64>,
    /// Datanodes that are empty, or were empty and are still receiving regions.
    filling: BTreeMap<u64, Filling>,
    /// The last reported fault of each datanode that has one.
    faults: BTreeMap<u64, &'static str>,
}

/// The latest region count of a datanode that is being filled.
struct Filling {
    regions: u64,
    changed_at: Duration,
    is_reported: bool,
}

struct LastLeader {
    name: String,
    term: u64,
    missed: u32,
}

/// Connection state of the datanodes under the current leader.
enum NodeConnections {
    /// Some datanodes have not yet connected to the leader.
    Waiting,
    /// All datanodes have connected once. Maps each id to whether it is connected now, so that changes are
    /// reported individually.
    Tracking(BTreeMap<u64, bool>),
}

/// Tracks how many regions are writable over time.
#[derive(Default)]
struct WritableTracker {
    /// Whether all regions have ever been writable at the same time.
    was_complete: bool,
    /// Number of consecutive observations in which some region was not writable.
    missed: u32,
    /// Highest number of writable regions observed.
    max: u64,
}

impl Chronicle {
    /// Creates an empty event log for a cluster with the given target numbers of regions and datanodes.
    pub fn new(regions: u64, datanodes: usize) -> Chronicle {
        Chronicle {
            regions,
            datanodes,
            events: VecDeque::new(),
            fresh: Vec::new(),
            leader: None,
            connections: NodeConnections::Waiting,
            writable: WritableTracker::default(),
            heartbeat_samples: VecDeque::new(),
            leader_changes: 0,
            region_counts: BTreeMap::new(),
            emptied: BTreeSet::new(),
            filling: BTreeMap::new(),
            faults: BTreeMap::new(),
        }
    }

    /// Sets the number of datanodes that are running, and are thus expected to connect to a new leader.
    pub fn set_running_datanodes(&mut self, datanodes: usize) {
        self.datanodes = datanodes;
    }

    /// Appends an event, and drops the oldest events beyond `MAX_EVENTS`.
    pub fn record(&mut self, at: Duration, text: impl Into<String>) {
        let event = Event { at, text: text.into() };
        self.fresh.push(event.clone());
        self.events.push_back(event);
        while self.events.len() > MAX_EVENTS {
            self.events.pop_front();
        }
    }

    /// Compares an observation with the earlier ones and records an event for each change.
    pub fn observe(&mut self, at: Duration, seen: &Observation) {
        match &seen.leader {
            Some(leader) => self.observe_leader(at, leader),
            None => self.observe_no_leader(at, seen.cause.as_deref()),
        }
        self.observe_nodes(at, seen);
        if let Some(nodes) = seen.current_nodes() {
            self.observe_failovers(at, nodes);
            self.observe_filling(at, nodes);
            self.observe_faults(at, nodes);
        }
        self.observe_regions(at, seen.leader.as_ref());
    }

    /// Returns the latest `count` events, oldest first.
    pub fn last(&self, count: usize) -> impl Iterator<Item = &Event> {
        self.events.iter().skip(self.events.len().saturating_sub(count))
    }

    /// Returns the events recorded since the previous call.
    pub fn take_fresh(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.fresh)
    }

    /// Returns the number of heartbeats that the leader handled per second, over the last few seconds of its
    /// term.
    pub fn heartbeats_per_second(&self) -> Option<f64> {
        let ((from, _, first), (to, _, last)) =
            (self.heartbeat_samples.front()?, self.heartbeat_samples.back()?);
        let took = to.saturating_sub(*from);
        let count = u32::try_from(last.saturating_sub(*first)).ok()?;
        (took >= MIN_RATE_WINDOW).then(|| f64::from(count) / took.as_secs_f64())
    }

    /// Returns whether all regions have ever been writable at the same time.
    pub fn was_writable(&self) -> bool {
        self.writable.was_complete
    }

    /// Returns whether there is a leader and every region is writable. A single bad observation is ignored.
    pub fn is_writable(&self) -> bool {
        let led = self.leader.as_ref().is_some_and(|leader| leader.missed < FAILURE_THRESHOLD);
        led && self.was_writable() && self.writable.missed < FAILURE_THRESHOLD
    }

    /// Returns the highest number of regions that were writable at the same time.
    pub fn max_writable(&self) -> u64 {
        self.writable.max
    }

    /// Returns the number of observed changes of the leader's term.
    pub fn leader_changes(&self) -> u64 {
        self.leader_changes
    }

    fn observe_leader(&mut self, at: Duration, leader: &ObservedLeader) {
        let (name, term) = (&leader.name, leader.term);
        let told = match &self.leader {
            None => Some(format!("{name} leads (term {term})")),
            // Ignore a late response from an earlier term.
            Some(last) if term < last.term => return,
            Some(last) if term == last.term && last.missed >= FAILURE_THRESHOLD => {
                Some(format!("{name} still leads (term {term})"))
            }
            Some(last) if term == last.term => None,
            Some(last) if last.name == *name => Some(format!("{name} leads again (term {term})")),
            Some(last) => Some(format!("leader changed from {} to {name} (term {term})", last.name)),
        };
        if self.leader.as_ref().is_none_or(|last| last.term != term) {
            self.leader_changes += u64::from(self.leader.is_some());
            self.connections = NodeConnections::Waiting;
            self.heartbeat_samples.clear();
        }
        self.leader = Some(LastLeader { name: name.clone(), term, missed: 0 });
        self.heartbeat_samples.push_back((at, term, leader.heartbeats));
        while self
            .heartbeat_samples
            .pop_front_if(|(from, ..)| at.saturating_sub(*from) > RATE_WINDOW)
            .is_some()
        {}
        if let Some(told) = told {
            self.record(at, told);
        }
    }

    fn observe_no_leader(&mut self, at: Duration, cause: Option<&str>) {
        self.heartbeat_samples.clear();
        let Some(last) = &mut self.leader else { return };
        last.missed += 1;
        if last.missed == FAILURE_THRESHOLD {
            let told = match cause {
                Some(cause) => format!("no leader: {cause}"),
                None => format!("no leader: {} (term {}) does not respond", last.name, last.term),
            };
            self.record(at, told);
        }
    }

    fn observe_nodes(&mut self, at: Duration, seen: &Observation) {
        let (Some(leader), Some(nodes)) = (&seen.leader, seen.current_nodes()) else { return };
        let mut now: BTreeMap<u64, bool> = nodes.iter().map(|node| (node.id, node.connected)).collect();
        let connected = now.values().filter(|connected| **connected).count();
        let mut told = Vec::new();
        match &self.connections {
            NodeConnections::Waiting if connected >= self.datanodes.max(1) => {
                told.push(format!("{} connected to {}", format_count(connected, "datanode"), leader.name));
            }
            NodeConnections::Waiting => return,
            NodeConnections::Tracking(before) => {
                // The leader lists a new datanode once it is registered, which is before its stream is connected.
                now.retain(|id, connected| *connected || before.contains_key(id));
                for (id, connected) in &now {
                    let what = match (before.get(id), connected) {
                        (None, true) => "joined",
                        (Some(false), true) => "reconnected",
                        (Some(true), false) => "disconnected",
                        _ => continue,
                    };
                    told.push(format!("datanode {id} {what}"));
                }
            }
        }
        self.connections = NodeConnections::Tracking(now);
        told.into_iter().for_each(|told| self.record(at, told));
    }

    fn observe_failovers(&mut self, at: Duration, nodes: &[ObservedDatanode]) {
        if nodes.iter().any(|node| node.is_lost && node.regions > 0) {
            return;
        }
        let held = std::mem::replace(
            &mut self.region_counts,
            nodes.iter().map(|node| (node.id, node.regions)).collect(),
        );
        let had = |node: &ObservedDatanode| held.get(&node.id).copied().unwrap_or_default();
        for node in nodes {
            if node.is_lost && had(node) > 0 {
                self.emptied.insert(node.id);
                let targets: Vec<u64> =
                    nodes.iter().filter(|it| it.regions > had(it)).map(|it| it.id).collect();
                let noun = if targets.len() == 1 { "datanode" } else { "datanodes" };
                let (regions, targets) = (format_count(had(node), "region"), format_list(targets));
                self.record(
                    at,
                    format!("datanode {} is lost: its {regions} moved to {noun} {targets}", node.id),
                );
            } else if !node.is_lost && node.connected && self.emptied.remove(&node.id) {
                self.record(at, format!("datanode {} is back, without regions", node.id));
            }
        }
    }

    fn observe_filling(&mut self, at: Duration, nodes: &[ObservedDatanode]) {
        let total: u64 = nodes.iter().map(|node| node.regions).sum();
        for &ObservedDatanode { id, regions, .. } in nodes {
            if regions == 0 && total >= self.regions {
                self.filling.insert(id, Filling { regions, changed_at: at, is_reported: true });
            }
            let Some(filling) = self.filling.get_mut(&id) else { continue };
            let quiet = at.saturating_sub(filling.changed_at);
            if regions != filling.regions {
                *filling = Filling { regions, changed_at: at, is_reported: false };
            } else if !filling.is_reported && quiet >= FILL_QUIET_TIME {
                filling.is_reported = true;
                self.record(
                    at,
                    format!("datanode {id} now has {regions} of {}", format_count(total, "region")),
                );
            } else if quiet >= FILL_END_TIME {
                self.filling.remove(&id);
            }
        }
    }

    fn observe_faults(&mut self, at: Duration, nodes: &[ObservedDatanode]) {
        for node in nodes.iter().filter(|node| node.connected && !node.is_lost) {
            let before = match node.fault {
                Some(fault) => self.faults.insert(node.id, fault),
                None => self.faults.remove(&node.id),
            };
            let what = match node.fault {
                fault if fault == before => continue,
                None => "has recovered".to_owned(),
                Some("probation") => "passes its checks again, and is on probation".to_owned(),
                Some("impaired") => {
                    format!("is impaired. See: metactl node show {}", node.id)
                }
                Some("writes_stuck") => format!("has stuck writes. See: metactl node show {}", node.id),
                Some(_) => format!("fails a check. See: metactl node show {}", node.id),
            };
            self.record(at, format!("datanode {} {what}", node.id));
        }
    }

    fn observe_regions(&mut self, at: Duration, leader: Option<&ObservedLeader>) {
        let Some(leader) = leader else { return };
        let (writable, regions) = (leader.writable, leader.regions);
        self.writable.max = self.writable.max.max(writable);
        if regions < self.regions || writable < regions {
            self.writable.missed += 1;
            if self.writable.missed == FAILURE_THRESHOLD && self.writable.was_complete {
                self.record(at, format!("{} reports {writable} of {regions} regions writable", leader.name));
            }
            return;
        }
        let told = match self.writable.was_complete {
            false => Some(format!("every region is writable ({writable} of {regions})")),
            // Only the writer can measure the pause: on a storage that fences, writes continue without a leader.
            true if self.writable.missed >= FAILURE_THRESHOLD => {
                Some(format!("{} reports every region writable again ({writable} of {regions})", leader.name))
            }
            true => None,
        };
        (self.writable.missed, self.writable.was_complete) = (0, true);
        if let Some(told) = told {
            self.record(at, told);
        }
    }
}

/// Formats a duration in seconds with one decimal, such as `1.5 s`.
pub fn format_seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

#[cfg(test)]
mod tests;
