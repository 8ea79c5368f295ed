//! Regions are created, and their routes change. Both happen in one fenced transaction with the events that tell of it.
//!
//! | a datanode | gets new regions |
//! | --- | --- |
//! | named by the operator, connected | yes, unless it is cordoned, being drained, or announced to restart |
//! | not connected | no: nobody would open them |
//! | suspect, lost, cordoned, draining, announced to restart, without capacity | no |
//! | not connected yet, known by the leader before, and not silent for improbably long | it is waited for |
//! | else | by [`metasrv_core::placement`]: regions of one group spread over zones, hosts and nodes, then the lowest load |
//!
//! Where no node can take a region, the answer names each candidate with the gravest rule that excludes it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::detector::Health;
use metasrv_core::grant::Reported;
use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId, Role};
use metasrv_core::placement::{Candidate, Exclusion, Needs, Placer, SchedulingState, serves, suitable};
use metasrv_proto::admin::{CounterRecord, KeyRange, StoredEvent};
use metasrv_proto::meta::mailbox_message;

use super::{Command, ControlError, Leader};
use crate::clock::wall_clock_ms;
use crate::mailbox::{HeartbeatMailbox, OPEN_REGIONS, Pushers};
use crate::schema::event::{self, Data, RouteChange};
use crate::schema::keys::Keys;
use crate::schema::record;
use crate::schema::region::{About, Common, Region};
use crate::store::fenced::{CommitError, Write};
use crate::store::{Change, MAX_CHANGES, Record};
use crate::wire;

/// The counter of region ids, as the store has it.
#[derive(Clone, Copy, Debug)]
pub struct Sequence {
    /// The last id that was given.
    pub last: u64,
    /// Mod revision of the counter; 0: it does not exist yet.
    pub revision: i64,
}

impl Sequence {
    /// Returns the write that raises the stored counter to `last`, unless another write has changed it.
    pub(super) fn raise_to(&self, keys: &Keys, last: u64) -> Write {
        let value = record::encode(&CounterRecord { value: last });
        Write {
            change: Change::Put { key: keys.region_sequence(), value },
            expected_mod_revision: self.revision,
        }
    }
}

/// The epoch a region begins with.
const FIRST_EPOCH: Epoch = Epoch(1);

/// Bytes of a reason that the history repeats with each region.
const REASON_BYTES: usize = 128;

/// Why regions were not created.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// No datanode is connected.
    #[error("no datanode of cluster {0} is connected: there is nothing to place a region on")]
    NotEnoughDatanodes(ClusterId),
    /// The node that was asked for is not there.
    #[error("{0} is not connected: start it, or leave the choice to metasrv")]
    NoSuchNode(NodeKey),
    /// The node that was asked for takes no regions.
    #[error("{node} cannot take regions: {why}")]
    Unfit {
        /// The node.
        node: NodeKey,
        /// Why not.
        why: Exclusion,
    },
    /// Every node is excluded; says why each one is.
    #[error("{0}")]
    Excluded(String),
    /// The control loop, which knows what operators want of nodes, did not say.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// The store refused, or the term is over.
    #[error("{created} of {count} regions were created: {error}")]
    Store {
        /// So many were.
        created: usize,
        /// So many were asked for.
        count: usize,
        /// What it said.
        error: CommitError,
    },
}

impl Leader {
    /// Creates regions, and returns them by node when they are committed: in transactions of up to 125.
    ///
    /// # Errors
    /// [`CreateError`]; what was created before the error stays.
    pub async fn create_regions(
        &self,
        pushers: &Pushers,
        wanted: &Wanted<'_>,
    ) -> Result<BTreeMap<NodeKey, Vec<Reported>>, CreateError> {
        self.expect_nodes(pushers, wanted).await;
        let mut sequence = self.writer.metadata.lock().await;
        let nodes = self.place(pushers, wanted).await?;
        let count = wanted.count;
        let about = Arc::new(About::new(wanted.reason, wanted.group));
        let mut created: BTreeMap<NodeKey, Vec<Reported>> = BTreeMap::new();
        let mut done = 0_usize;
        // Two changes of each transaction are the counter of ids and the history.
        for chunk in nodes.chunks(MAX_CHANGES - 2) {
            let ranges = wanted.ranges.get(done..).unwrap_or_default();
            let mut committed = self.commit_regions(&mut sequence, chunk, &about, ranges).await;
            // Somebody else has written there: what is known by now.
            if let Err(CommitError::Conflict { .. }) = committed {
                committed = self.commit_regions(&mut sequence, chunk, &about, ranges).await;
            }
            let committed = committed.map_err(|error| CreateError::Store { created: done, count, error })?;
            done = done.saturating_add(committed.len());
            for (node, region) in committed {
                created.entry(node).or_default().push(Reported { region, epoch: FIRST_EPOCH });
            }
        }
        self.metrics.regions.add(i64::try_from(done).unwrap_or(0));
        Ok(created)
    }

    async fn commit_regions(
        &self,
        sequence: &mut Sequence,
        nodes: &[NodeKey],
        about: &Arc<About>,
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
                    // Hashes are divided evenly: nobody chose these bounds.
                    let bound_is_kept = !range.hashed && !range.start.is_empty();
                    about.but(|common| Common { bound_is_kept, ..common }).with_keys(range)
                }
                None => Arc::clone(about),
            };
            let region = Region::new(FIRST_EPOCH, 0, created_at_ms, about);
            writes.push(Write {
                change: Change::Put {
                    key: self.writer.keys.region(RegionId(last)),
                    value: record::encode_route(&self.route_record(node, FIRST_EPOCH, &region)),
                },
                expected_mod_revision: 0,
            });
            events.push(created_event(node, RegionId(last), &region.about.reason));
            regions.push((*node, RegionId(last), region));
        }
        // The counter comes last: it is relearnt from there.
        writes.extend(self.writer.timeline_entry(events));
        writes.push(sequence.raise_to(&self.writer.keys, last));
        let revision = match self.writer.commit(writes).await {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    self.relearn_sequence(sequence, found);
                }
                return Err(error);
            }
        };
        *sequence = Sequence { last, revision };
        let now = self.clock.now();
        let mut created = Vec::with_capacity(regions.len());
        for (node, id, region) in regions {
            let mut entry = self.nodes.entry(node).or_default();
            entry.regions.insert(id, region.under(FIRST_EPOCH, revision));
            entry.unwritten.insert(id);
            // The caller tells the node now; heartbeats repeat it if that is lost.
            entry.openings.announced(now);
            tracing::info!(term = %self.leadership.term, region = %id, %node, epoch = %FIRST_EPOCH, "region created");
            created.push((node, id));
        }
        Ok(created)
    }

    /// Tells a node of regions that its routes give it, at once; whatever is lost here is repeated with a heartbeat.
    pub fn tell_to_open(&self, mailbox: &HeartbeatMailbox, node: &NodeKey, regions: &[Reported]) {
        // A peer that knows nothing of our extensions would not understand it. And a process that waits for its predecessor's
        // end would claim the region's epoch at the storage, and could not be granted it: nobody could write then.
        let process = mailbox.pushers().process(node).filter(|process| process.nonce != 0);
        if !process.is_some_and(|process| self.nodes.may_be_granted(node, process)) {
            return;
        }
        let targets = self.opening_targets(node, regions);
        let payload =
            mailbox_message::Payload::Instruction(wire::open_regions(self.leadership.term, targets));
        let message = mailbox.message(node, OPEN_REGIONS, payload);
        let header = wire::response_header(node, self.leadership.term, self.leadership.installation);
        let outcome = match mailbox.push(node, header, message) {
            Ok(()) => "sent",
            Err(error) => {
                tracing::debug!(%error, "an instruction waits for the node's next heartbeat");
                "not_sent"
            }
        };
        self.count_instruction("open_regions", outcome);
    }

    /// Somebody else changed the counter that only a leader writes, or made a region: go on from what is there, never back.
    pub(super) fn relearn_sequence(&self, sequence: &mut Sequence, found: &[Option<Record>]) {
        let counter = found.last().and_then(Option::as_ref);
        let revision = counter.map_or(0, |counter| counter.mod_revision);
        let counted = counter.and_then(|counter| record::decode::<CounterRecord>(counter).ok());
        let counted = counted.map_or(0, |counter| counter.value);
        let taken =
            found.iter().flatten().filter_map(|record| self.writer.keys.parse_region(&record.key)).max();
        let taken = taken.map_or(0, |region| region.0);
        tracing::error!(
            term = %self.leadership.term, counted, taken, "the counter of region ids was changed by somebody else than the leader"
        );
        *sequence = Sequence { last: sequence.last.max(counted).max(taken), revision };
    }
}

/// What the history says of a new region. The route keeps the whole reason; a history of thousands need not repeat it.
fn created_event(node: &NodeKey, region: RegionId, reason: &str) -> StoredEvent {
    let cut = reason.char_indices().map(|(at, _)| at).find(|at| *at >= REASON_BYTES);
    let why = cut.and_then(|at| reason.get(..at)).unwrap_or(reason);
    event::region_created(node, region, FIRST_EPOCH, why)
}

/// Between two looks whether all have come: as often as one region would be missed, and few looks at ten thousand nodes.
const LOOK: Duration = Duration::from_millis(20);

/// Regions to be created.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Wanted<'a> {
    /// In which cluster.
    pub cluster: ClusterId,
    /// On which node; `None`: where placement puts them.
    pub on: Option<NodeId>,
    /// How many.
    pub count: usize,
    /// Label of the group that they belong to; empty: none.
    pub group: &'a str,
    /// Why, for people.
    pub reason: &'a str,
    /// Which keys each of them has. Empty: they belong to no keyspace.
    pub ranges: &'a [KeyRange],
    /// The zones that their keyspace allows. Empty: any.
    pub zones: &'a [String],
}

impl Wanted<'_> {
    fn needs(&self) -> Needs<'_> {
        Needs::new("", self.group, !self.ranges.is_empty(), self.zones)
    }
}

impl Leader {
    /// Waits for datanodes that the leader before knew and that have not come to this one yet: they come when their next
    /// heartbeat is due. For the one that is named, or, where placement chooses, for all, or it would choose among the few that
    /// came first. Whoever is silent for improbably long is suspect then, and waited for no longer; that is after two to three
    /// intervals.
    pub(super) async fn expect_nodes(&self, pushers: &Pushers, wanted: &Wanted<'_>) {
        let longest = self.nodes.heartbeat_interval().saturating_mul(3);
        // When the time is over, what is there is judged as it is.
        let _ = tokio::time::timeout(longest, async {
            while self.awaits_nodes(pushers, wanted) && self.leadership.leads(self.clock.now()) {
                tokio::time::sleep(LOOK).await;
            }
        })
        .await;
    }

    fn awaits_nodes(&self, pushers: &Pushers, wanted: &Wanted<'_>) -> bool {
        let (listening, now) = (self.nodes.listening(), self.clock.now());
        self.nodes.iter().any(|entry| {
            let key = entry.key();
            let counts = key.role == Role::Datanode
                && key.cluster == wanted.cluster
                && wanted.on.is_none_or(|id| id == key.id);
            counts
                && !entry.heard
                && !entry.is_dead()
                && !pushers.is_connected(key)
                && matches!(self.nodes.health(&entry, &listening, now), Health::Alive)
        })
    }

    /// A node for each region.
    pub(super) async fn place(
        &self,
        pushers: &Pushers,
        wanted: &Wanted<'_>,
    ) -> Result<Vec<NodeKey>, CreateError> {
        let cluster = wanted.cluster;
        let duties = self.control.ask(Command::ListScheduling).await?;
        if let Some(id) = wanted.on {
            let node = NodeKey::datanode(cluster, id);
            if !pushers.is_connected(&node) || !self.nodes.contains_key(&node) {
                return Err(CreateError::NoSuchNode(node));
            }
            let known = duties.get(&node);
            let why = match known.map_or(SchedulingState::Schedulable, |known| known.state) {
                SchedulingState::Cordoned => Exclusion::Cordoned,
                SchedulingState::Draining => Exclusion::Draining,
                SchedulingState::Schedulable
                    if known.is_some_and(|known| known.restarting_until.is_some()) =>
                {
                    Exclusion::Restarting
                }
                SchedulingState::Schedulable
                    if self.nodes.get(&node).is_some_and(|entry| !serves(&entry.keyspaces, wanted.group)) =>
                {
                    Exclusion::OtherKeyspace
                }
                SchedulingState::Schedulable => return Ok(vec![node; wanted.count]),
            };
            return Err(CreateError::Unfit { node, why });
        }
        let known = self.nodes.candidates(cluster, self.clock.now());
        let mut candidates: Vec<Candidate> = known
            .into_iter()
            .filter(|candidate| pushers.is_connected(&NodeKey::datanode(cluster, candidate.node)))
            .collect();
        if candidates.is_empty() {
            return Err(CreateError::NotEnoughDatanodes(cluster));
        }
        for candidate in &mut candidates {
            if let Some(known) = duties.get(&NodeKey::datanode(cluster, candidate.node)) {
                candidate.scheduling = known.state;
                candidate.is_restarting = known.restarting_until.is_some();
                (candidate.incoming, candidate.outgoing) = (known.incoming, known.outgoing);
            }
        }
        self.choose(&candidates, wanted)
            .map(|chosen| chosen.into_iter().map(|id| NodeKey::datanode(cluster, id)).collect())
            .ok_or_else(|| {
                CreateError::Excluded(no_candidate_reason(&candidates, cluster, None, wanted.needs()))
            })
    }

    fn choose(&self, candidates: &[Candidate], wanted: &Wanted<'_>) -> Option<Vec<NodeId>> {
        let mut placer = Placer::new(candidates);
        if wanted.group.is_empty() {
            return (0..wanted.count).map(|_| placer.place(None, "")).collect();
        }
        let mut group = self.nodes.group(wanted.cluster, wanted.group);
        (0..wanted.count).map(|_| placer.place_in_group(&mut group, None, wanted.needs())).collect()
    }
}

/// Why routes were not changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RelocateError {
    /// Its route is another one by now: nothing was written.
    #[error("the route of region {0} was changed by something else meanwhile")]
    Moved(RegionId),
    /// More than a transaction takes: nothing was written.
    #[error("{0} changes do not fit into one transaction")]
    TooMany(usize),
    /// The transaction was not done, or it is not known.
    #[error(transparent)]
    Commit(#[from] CommitError),
}

impl Leader {
    /// Changes routes and other records, all or nothing, and writes to the timeline what is told of it; what is in memory
    /// follows. Returns the revision at which everything written stands.
    ///
    /// It waits for nobody: a region without a writer must not stand behind other changes. Of two changes of one route the
    /// store takes one, by the revision that both compare.
    ///
    /// # Errors
    /// [`RelocateError`]: the outcome is certain, but where leadership ended.
    pub async fn change_routes(
        &self,
        changes: &[RouteChange],
        others: Vec<Write>,
        events: Vec<StoredEvent>,
    ) -> Result<i64, RelocateError> {
        let mut writes = Vec::with_capacity(changes.len().saturating_add(others.len()).saturating_add(1));
        let mut abouts = Vec::with_capacity(changes.len());
        for change in changes {
            let (write, about) = self.route_write(change).ok_or(RelocateError::Moved(change.region))?;
            writes.push(write);
            abouts.push(about);
        }
        writes.extend(others);
        writes.extend(self.writer.timeline_entry(events));
        if writes.len() > MAX_CHANGES {
            return Err(RelocateError::TooMany(writes.len()));
        }
        let revision = match self.writer.commit(writes).await {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    for (change, found) in changes.iter().zip(found) {
                        self.relearn_routes(&change.from, std::iter::once((change.region, found.as_ref())));
                    }
                }
                return Err(error.into());
            }
        };
        for (change, about) in changes.iter().zip(abouts) {
            self.apply(change, about, revision);
        }
        Ok(revision)
    }

    /// `None` where the route is not what the change begins with.
    fn route_write(&self, change: &RouteChange) -> Option<(Write, Arc<About>)> {
        let storage = self.nodes.get(&change.to).map(|entry| Arc::clone(&entry.storage)).unwrap_or_default();
        let entry = self.nodes.get(&change.from)?;
        let region = entry.regions.get(&change.region).filter(|region| region.epoch == change.at)?;
        if change.epoch <= change.at {
            return None;
        }
        let about = match change.data {
            Data::Stays => self.about_on(&entry, (change.region, change.epoch), &storage),
            Data::IsGivenUp => Arc::new(region.about.but(|common| Common {
                storage: None,
                loss_accepted: change.epoch,
                restored: Epoch(0),
                // The source of a finished take-over has values that are older than the lost ones.
                takes_over: common.takes_over.clone().filter(|_| entry.owes_take_over(change.region)),
                ..common
            })),
        };
        let region = region.with(about);
        let route = self.route_record(&change.to, change.epoch, &region);
        let key = self.writer.keys.region(change.region);
        let change = Change::Put { key, value: record::encode_route(&route) };
        Some((Write { change, expected_mod_revision: region.revision }, region.about))
    }

    fn apply(&self, change: &RouteChange, about: Arc<About>, revision: i64) {
        let RouteChange { region: id, from, to, epoch, data, .. } = *change;
        let known = self.nodes.get(&from).and_then(|entry| {
            Some((entry.regions.get(&id)?.with(about).under(epoch, revision), entry.is_unwritten(id)))
        });
        let Some((region, is_unwritten)) = known else { return };
        // The new place first, so that no heartbeat and no procedure ever finds the region without a route. Under the old one
        // nothing is granted any more.
        {
            let mut entry = self.nodes.entry(to).or_default();
            entry.kept_open.remove(&id);
            entry.regions.release(&id);
            entry.without_data.remove(&id);
            entry.forget_failure(id);
            entry.regions.insert(id, region);
            if is_unwritten || data == Data::IsGivenUp {
                entry.unwritten.insert(id);
            } else {
                entry.unwritten.remove(&id);
            }
            entry.openings.rerouted();
        }
        if from != to
            && let Some(mut entry) = self.nodes.get_mut(&from)
        {
            entry.regions.remove(&id);
            entry.without_data.remove(&id);
            entry.unwritten.remove(&id);
            entry.forget_failure(id);
        }
        tracing::debug!(term = %self.leadership.term, region = %id, %from, %to, %epoch, "route changed");
    }
}

/// Candidates that are named. An operator who reads more than these reads a list of nodes.
const MOST_NAMED: usize = 8;

/// The candidates with what excludes each of them, as a sentence; `except` is the node that the region is to leave.
pub fn no_candidate_reason<'n>(
    candidates: &[Candidate],
    cluster: ClusterId,
    except: Option<NodeId>,
    needs: impl Into<Needs<'n>>,
) -> String {
    let needs @ Needs { storage, .. } = needs.into();
    let suitable = suitable(candidates, except, storage);
    let others: Vec<&Candidate> =
        candidates.iter().filter(|candidate| except != Some(candidate.node)).collect();
    let other = if except.is_some() { "other " } else { "" };
    if others.is_empty() {
        return format!("there is no {other}datanode in cluster {cluster}");
    }
    let mut why = format!("no {other}datanode of cluster {cluster} can take a region");
    for (place, candidate) in others.iter().take(MOST_NAMED).enumerate() {
        let separator = if place == 0 { ':' } else { ';' };
        let node = NodeKey::datanode(cluster, candidate.node);
        // Writing to a string does not fail.
        let _ = match candidate.exclusion_for(except, suitable, needs) {
            Some(by) => write!(why, "{separator} {node}: {by}"),
            None => write!(why, "{separator} {node}: nothing is against it now"),
        };
    }
    if let Some(more) = others.len().checked_sub(MOST_NAMED).filter(|more| *more > 0) {
        let _ = write!(why, "; and {more} more");
    }
    why
}

#[cfg(test)]
mod exclusion_tests {
    use super::*;
    use metasrv_core::placement::{Reach, SchedulingState};

    #[test]
    fn each_node_is_named_with_what_is_against_it() {
        let mut candidates: Vec<Candidate> = (1..=3).map(|id| Candidate::new(NodeId(id), 0)).collect();
        candidates[0].scheduling = SchedulingState::Cordoned;
        candidates[1].reach = Reach::Lost;
        let why = no_candidate_reason(&candidates, ClusterId(0), Some(NodeId(3)), "");
        assert_eq!(
            why,
            "no other datanode of cluster 0 can take a region: datanode-1: it is cordoned; datanode-2: it is lost"
        );
        assert_eq!(no_candidate_reason(&[], ClusterId(7), None, ""), "there is no datanode in cluster 7");
    }

    #[test]
    fn a_long_list_is_cut_and_says_so() {
        let candidates: Vec<Candidate> = (1..=20)
            .map(|id| Candidate { scheduling: SchedulingState::Cordoned, ..Candidate::new(NodeId(id), 0) })
            .collect();
        let why = no_candidate_reason(&candidates, ClusterId(0), None, "");
        assert!(why.ends_with("datanode-8: it is cordoned; and 12 more"), "{why}");
    }
}
