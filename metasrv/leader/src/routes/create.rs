//! Chooses datanodes for new regions, and creates their routes.
//!
//! | datanode | gets new regions |
//! | --- | --- |
//! | named by the operator, and connected | yes, unless it is cordoned, draining, impaired or full, or has announced a restart. The regions are pinned |
//! | not connected | no, because it could not open them |
//! | suspect, lost, cordoned, draining, restarting, impaired, or without room | no |
//! | known to the previous leader, not reconnected yet, and not yet suspect | creation waits for it |
//! | on a storage whose check for unknown region ids fails | only if no other storage has a datanode. Creation waits for the check |
//! | any other | as [`metasrv_core::placement`] decides: a group's regions spread over zones, hosts and nodes, then the lowest load wins |
//!
//! If no datanode can take a region, the error lists each candidate with the most serious rule that excludes
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::detector::Health;
use metasrv_core::grant::Reported;
use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId, Role};
use metasrv_core::impairment::Fitness;
use metasrv_core::placement::{
    Candidate, Exclusion, Needs, Placer, SchedulingState, admit_last_resorts, describe_exclusions, serves,
};
use metasrv_proto::admin::{KeyRange, StoredEvent};
use metasrv_store::schema::region::{Region, RouteAttributes, SharedAttributes};
use metasrv_store::schema::{event, record};
use metasrv_store::store::Change;
use metasrv_store::store::fenced::{CommitError, Write};

use super::Routes;
use super::dedicated::DedicatedStorages;
use super::region_ids::RegionIdCounter;
use crate::channels::{ControlError, LeaderRequest};
use crate::mailbox::Pushers;
use crate::nodes::Node;

/// The epoch of a newly created region.
const FIRST_EPOCH: Epoch = Epoch(1);

/// Maximum length of the reason in a region's creation event, in bytes.
const MAX_REASON_BYTES: usize = 128;

/// The reason why regions could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// No datanode is connected.
    #[error("no datanode of cluster {0} is connected, so no region can be placed. Start a datanode first")]
    NotEnoughDatanodes(ClusterId),
    /// The requested datanode is unknown or not connected. Holds the message.
    #[error("{0}")]
    NoSuchNode(String),
    /// The requested datanode cannot take regions.
    #[error("{node:#} cannot take regions: {why}")]
    Unfit {
        /// The requested datanode.
        node: NodeKey,
        /// The placement rule that excludes the datanode.
        why: Exclusion,
    },
    /// Placement excludes every datanode. The message gives the reason for each.
    #[error("{0}")]
    Excluded(String),
    /// The control loop did not return the scheduling state of the datanodes.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// The store rejected the write, or the term has ended.
    #[error("created only {created} of {count} regions: {error}")]
    Store {
        /// Number of regions created before the error.
        created: usize,
        /// Number of regions requested.
        count: usize,
        /// The error of the failed transaction.
        error: CommitError,
    },
}

impl Routes {
    /// Creates regions in transactions of up to 124. Returns the committed regions, grouped by node.
    ///
    /// # Errors
    /// [`CreateError`]. Regions created before the error are kept.
    pub async fn create_regions(
        &self,
        pushers: &Pushers,
        wanted: &NewRegions<'_>,
    ) -> Result<BTreeMap<NodeKey, Vec<Reported>>, CreateError> {
        self.wait_for_known_nodes(pushers, wanted).await;
        let mut targets = BTreeSet::new();
        let (mut sequence, nodes) = loop {
            self.wait_for_unused_ids(&targets).await?;
            let sequence = self.counter.lock().await;
            let nodes = self.place_regions(pushers, wanted).await?;
            targets = nodes.iter().copied().collect();
            if self.recovery.id_obstacle(sequence.last, &targets).is_none() {
                break (sequence, nodes);
            }
        };
        let count = wanted.count;
        let about =
            self.with_pin(Arc::new(RouteAttributes::new(wanted.reason, wanted.group)), wanted.on.is_some());
        let mut created: BTreeMap<NodeKey, Vec<Reported>> = BTreeMap::new();
        let mut done = 0_usize;
        // One change per transaction is reserved for the id counter.
        let batch_size = || self.term.writer.batch_size() - 1;
        while let Some(chunk) = nodes.get(done..).and_then(|rest| rest.chunks(batch_size()).next()) {
            let ranges = wanted.ranges.get(done..).unwrap_or_default();
            let mut committed = self.commit_regions(&mut sequence, chunk, &about, ranges).await;
            // An external write caused the conflict. The id counter has been refreshed, so retry once.
            if let Err(CommitError::Conflict { .. }) = committed {
                committed = self.commit_regions(&mut sequence, chunk, &about, ranges).await;
            }
            if matches!(committed, Err(CommitError::Refused(_))) && chunk.len() > batch_size() {
                continue;
            }
            let committed = committed.map_err(|error| CreateError::Store { created: done, count, error })?;
            done = done.saturating_add(committed.len());
            self.term.metrics.regions.add(i64::try_from(committed.len()).unwrap_or(0));
            if wanted.followers > 0 && wanted.ranges.is_empty() {
                let regions: Vec<_> = committed.iter().map(|(node, region)| (*region, *node)).collect();
                let stored = self.followers.commit_followers(&regions, wanted.followers, wanted.reason).await;
                stored.map_err(|error| CreateError::Store { created: done, count, error })?;
            }
            for (node, region) in committed {
                created.entry(node).or_default().push(Reported { region, epoch: FIRST_EPOCH });
            }
        }
        Ok(created)
    }

    async fn commit_regions(
        &self,
        sequence: &mut RegionIdCounter,
        nodes: &[NodeKey],
        about: &Arc<RouteAttributes>,
        ranges: &[KeyRange],
    ) -> Result<Vec<(NodeKey, RegionId)>, CommitError> {
        let created_at_ms = wall_clock_ms();
        let mut last = sequence.last;
        let mut writes = Vec::with_capacity(nodes.len().saturating_add(2));
        let (mut regions, mut events) = (Vec::with_capacity(nodes.len()), Vec::with_capacity(nodes.len()));
        let mut ranges = ranges.iter();
        for node in nodes {
            last = last.saturating_add(1);
            let about = match ranges.next() {
                Some(range) => {
                    // Hash ranges are divided evenly, so their bounds were not chosen by an operator and need
                    // not be kept.
                    let bound_is_kept = !range.hashed && !range.start.is_empty();
                    about.with_common(|common| SharedAttributes { bound_is_kept, ..common }).with_range(range)
                }
                None => Arc::clone(about),
            };
            let region = Region::new(FIRST_EPOCH, 0, created_at_ms, about);
            writes.push(Write {
                change: Change::Put {
                    key: self.term.keys().region(RegionId(last)),
                    value: record::encode_route(&self.route_record(node, FIRST_EPOCH, &region)),
                },
                expected_mod_revision: 0,
            });
            events.push(created_event(node, RegionId(last), &region.attributes.reason));
            regions.push((*node, RegionId(last), region));
        }
        // The id counter must be the last write: `reconcile_region_counter` expects it there after a
        // conflict.
        writes.extend(self.term.writer.timeline_entry(events));
        writes.push(sequence.raise_to(self.term.keys(), last));
        let revision = match self.term.writer.commit(writes).await {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    self.reconcile_region_counter(sequence, found);
                }
                return Err(error);
            }
        };
        *sequence = RegionIdCounter { last, revision };
        let now = self.term.now();
        let mut created = Vec::with_capacity(regions.len());
        for (node, id, region) in regions {
            let mut entry = self.nodes.get_or_add(&node);
            self.nodes.insert_route(&node, &mut entry, id, region.with_epoch(FIRST_EPOCH, revision));
            // The caller sends the open instruction now. Heartbeat responses repeat it if it is lost.
            entry.regions.record_creation(id, now);
            tracing::info!(term = %self.term.number(), region = %id, %node, epoch = %FIRST_EPOCH, "region created");
            created.push((node, id));
        }
        Ok(created)
    }
}

/// Builds the history event for a new region. The reason is truncated, because thousands of events may repeat
/// it and the route keeps the full text.
fn created_event(node: &NodeKey, region: RegionId, reason: &str) -> StoredEvent {
    let cut = reason.char_indices().map(|(at, _)| at).find(|at| *at >= MAX_REASON_BYTES);
    let why = cut.and_then(|at| reason.get(..at)).unwrap_or(reason);
    event::region_created(node, region, FIRST_EPOCH, why)
}

/// Interval between checks whether the expected datanodes have reconnected. Short enough not to delay a
/// region noticeably, and long enough to keep scans of 10,000 nodes rare.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A request to create regions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewRegions<'a> {
    /// The cluster to create the regions in.
    pub cluster: ClusterId,
    /// The datanode to create the regions on. `None` lets placement choose.
    pub on: Option<NodeId>,
    /// Number of regions to create.
    pub count: usize,
    /// Label of the regions' placement group. Empty for no group.
    pub group: &'a str,
    /// Free-text reason, stored in the routes and the history.
    pub reason: &'a str,
    /// The key range of each region. Empty if the regions belong to no keyspace.
    pub ranges: &'a [KeyRange],
    /// The zones that the regions' keyspace allows. Empty means any zone.
    pub zones: &'a [String],
    /// Wanted number of followers of each region.
    pub followers: u32,
}

impl NewRegions<'_> {
    fn needs(&self) -> Needs<'_> {
        Needs::new("", self.group, !self.ranges.is_empty(), self.zones)
    }
}

impl Routes {
    /// Waits for datanodes that the previous leader knew to reconnect, which they do when their next
    /// heartbeat is due.
    ///
    /// If the request names a datanode, waits only for that one. Otherwise waits for all, so that placement
    /// does not choose among the first few to arrive. The wait for a datanode ends when it becomes suspect,
    /// after two to three heartbeat intervals.
    pub(crate) async fn wait_for_known_nodes(&self, pushers: &Pushers, wanted: &NewRegions<'_>) {
        let longest = self.nodes.heartbeat_interval().saturating_mul(3);
        // After a timeout, placement proceeds with the datanodes that are connected.
        let _ = tokio::time::timeout(longest, async {
            while self.has_reconnecting_nodes(pushers, wanted) && self.term.leadership.leads(self.term.now())
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
        .await;
    }

    fn has_reconnecting_nodes(&self, pushers: &Pushers, wanted: &NewRegions<'_>) -> bool {
        let (listening, now) = (self.nodes.silence_clock(), self.term.now());
        self.nodes.iter().any(|entry| {
            let key = entry.key();
            let counts = key.role == Role::Datanode
                && key.cluster == wanted.cluster
                && wanted.on.is_none_or(|id| id == key.id);
            counts
                && !entry.liveness.is_seen()
                && !entry.is_dead()
                && !pushers.is_connected(key)
                && matches!(self.nodes.health(&entry, &listening, now), Health::Alive)
        })
    }

    /// Chooses a datanode for each requested region.
    pub(crate) async fn place_regions(
        &self,
        pushers: &Pushers,
        wanted: &NewRegions<'_>,
    ) -> Result<Vec<NodeKey>, CreateError> {
        let cluster = wanted.cluster;
        let scheduling = self.term.control.request(LeaderRequest::ListScheduling).await?;
        if let Some(id) = wanted.on {
            let node = NodeKey::datanode(cluster, id);
            if !pushers.is_connected(&node) || !self.nodes.contains_key(&node) {
                return Err(CreateError::NoSuchNode(match self.nodes.contains_key(&node) {
                    true => {
                        format!("{node:#} is not connected. Start it, or omit --on to let metasrv choose")
                    }
                    false => self.nodes.datanode_not_found(&node),
                }));
            }
            let known = scheduling.get(&node);
            let why = match known.map_or(SchedulingState::Schedulable, |known| known.state) {
                SchedulingState::Cordoned => Exclusion::Cordoned,
                SchedulingState::Draining => Exclusion::Draining,
                SchedulingState::Schedulable
                    if known.is_some_and(|known| known.restarting_until.is_some()) =>
                {
                    Exclusion::Restarting
                }
                SchedulingState::Schedulable => {
                    let incoming = known.map_or(0, |known| known.incoming);
                    match self.nodes.get(&node).and_then(|it| named_node_exclusion(&it, incoming, wanted)) {
                        Some(exclusion) => exclusion,
                        None => return Ok(vec![node; wanted.count]),
                    }
                }
            };
            return Err(CreateError::Unfit { node, why });
        }
        let known = self.nodes.candidates(cluster, self.term.now());
        let mut candidates: Vec<Candidate> = known
            .into_iter()
            .filter(|candidate| pushers.is_connected(&NodeKey::datanode(cluster, candidate.node)))
            .collect();
        if candidates.is_empty() {
            return Err(CreateError::NotEnoughDatanodes(cluster));
        }
        for candidate in &mut candidates {
            if let Some(known) = scheduling.get(&NodeKey::datanode(cluster, candidate.node)) {
                candidate.scheduling = known.state;
                candidate.is_restarting = known.restarting_until.is_some();
                (candidate.incoming, candidate.outgoing) = (known.incoming, known.outgoing);
            }
        }
        let mut dedicated = DedicatedStorages::new(wanted.group);
        candidates.iter().for_each(|it| dedicated.add_node(&it.keyspaces, &it.storage));
        candidates.retain(|it| dedicated.admits(&it.storage));
        let is_checkable = |it: &Candidate| !self.recovery.is_check_failing(&it.storage);
        if candidates.iter().any(is_checkable) {
            candidates.retain(is_checkable);
        }
        admit_last_resorts(&mut candidates);
        let mut chosen = Vec::new();
        if wanted.followers > 0 {
            // A datanode without support for followers leads such a region only if no other can.
            let supports = |it: &&Candidate| {
                self.nodes
                    .get(&NodeKey::datanode(cluster, it.node))
                    .is_some_and(|it| it.process.abilities().takes_followers)
            };
            chosen =
                self.choose_nodes(&candidates.iter().filter(supports).cloned().collect::<Vec<_>>(), wanted);
        }
        if chosen.len() < wanted.count {
            chosen = self.choose_nodes(&candidates, wanted);
        }
        match chosen.len() {
            fitting if fitting == wanted.count => {
                Ok(chosen.into_iter().map(|id| NodeKey::datanode(cluster, id)).collect())
            }
            0 => Err(CreateError::Excluded(no_candidate_reason(&candidates, cluster, None, wanted.needs()))),
            fitting => Err(CreateError::Excluded(format!(
                "the datanodes of cluster {cluster} have room for only {fitting} of {} regions. Add a \
                 datanode, or restart the datanodes with a higher --max-regions",
                wanted.count
            ))),
        }
    }

    /// Chooses a datanode for each region, until one fits nowhere.
    fn choose_nodes(&self, candidates: &[Candidate], wanted: &NewRegions<'_>) -> Vec<NodeId> {
        let mut placer = Placer::new(candidates);
        if wanted.group.is_empty() {
            return (0..wanted.count).map_while(|_| placer.place(None, "")).collect();
        }
        let mut group = self.nodes.group_placement(wanted.cluster, wanted.group);
        (0..wanted.count).map_while(|_| placer.place_in_group(&mut group, None, wanted.needs())).collect()
    }
}

/// Returns the rule that keeps new regions off a schedulable datanode that an operator has named.
fn named_node_exclusion(node: &Node, incoming: usize, wanted: &NewRegions<'_>) -> Option<Exclusion> {
    let regions = node.regions.len().saturating_add(incoming).saturating_add(wanted.count);
    if !serves(node.labels.keyspaces(), wanted.group) {
        Some(Exclusion::OtherKeyspace)
    } else if node.health.vitals().fitness() == Fitness::Impaired {
        Some(Exclusion::Impaired)
    } else {
        (node.labels.max_regions() > 0 && regions > node.labels.region_limit()).then_some(Exclusion::Full)
    }
}

/// Formats a message that lists the placement candidates and the rule that excludes each. `except` is the
/// node that the region is leaving.
pub fn no_candidate_reason<'n>(
    candidates: &[Candidate],
    cluster: ClusterId,
    except: Option<NodeId>,
    needs: impl Into<Needs<'n>>,
) -> String {
    let other = if except.is_some() { "other " } else { "" };
    if candidates.iter().all(|candidate| except == Some(candidate.node)) {
        return format!("there is no {other}datanode in cluster {cluster}");
    }
    let reasons = describe_exclusions(candidates, except, needs);
    format!("no {other}datanode of cluster {cluster} can take a region: {reasons}")
}

#[cfg(test)]
mod tests {
    use metasrv_core::placement::{Reach, SchedulingState};

    use super::*;

    #[test]
    fn each_node_is_named_with_what_is_against_it() {
        let mut candidates: Vec<Candidate> = (1..=3).map(|id| Candidate::new(NodeId(id), 0)).collect();
        candidates[0].scheduling = SchedulingState::Cordoned;
        candidates[1].reach = Reach::Lost;
        let why = no_candidate_reason(&candidates, ClusterId(0), Some(NodeId(3)), "");
        assert_eq!(
            why,
            "no other datanode of cluster 0 can take a region: datanode 2 is lost; datanode 1 is cordoned"
        );
        assert_eq!(no_candidate_reason(&[], ClusterId(7), None, ""), "there is no datanode in cluster 7");
    }

    #[test]
    fn a_long_list_is_cut_and_says_so() {
        let candidates: Vec<Candidate> = (1..=20)
            .map(|id| Candidate { scheduling: SchedulingState::Cordoned, ..Candidate::new(NodeId(id), 0) })
            .collect();
        let why = no_candidate_reason(&candidates, ClusterId(0), None, "");
        assert!(why.contains("datanodes 1, 2, ") && why.ends_with(" more are cordoned"), "{why}");
    }
}
