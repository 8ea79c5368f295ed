//! Whether what is stored fits together: `metactl fsck`. Everything is read at one revision, so that what is found was so at
//! one moment; nothing is changed.
//!
//! Only what never holds in a sound store is a finding, not even for a moment while a leader is at work: what it changes in two
//! transactions is not expected to fit in between.
//!
//! It costs memory for all that is stored, once: about 30 MB for 100,000 regions.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};

use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey};
use metasrv_core::keyspace::flaw;
use metasrv_core::procedure::ProcedureId;
use metasrv_core::procedure::migrate::{Migration, State};
use metasrv_proto::admin::{
    CandidateRecord, CheckStoreResponse, CounterRecord, EventsRecord, FailoverOrderRecord, FencingRecord,
    Finding, InstallationRecord, KeyRange, KeyspaceRecord, KeyspaceState, NodeLeaseRecord, NodeOrderRecord,
    NodeRecord, ProcedureRecord, RecoveryRecord, SpareRecord, StatsRecord, TermRecord,
};
use prost::Message;
use tonic::Status;

use crate::schema::keys::Keys;
use crate::schema::procedure_record::Stored;
use crate::schema::record;
use crate::store::{Page, Record, Store};

/// The most that one answer names; one more says how many there are.
const MOST: usize = 1_000;

/// Reads everything and checks it.
///
/// # Errors
/// `UNAVAILABLE` where the store cannot be read. What is found is no error.
pub async fn check_store(store: &dyn Store, keys: &Keys) -> Result<CheckStoreResponse, Status> {
    let page = store.list(&keys.all()).await;
    let page =
        page.map_err(|error| Status::unavailable(format!("what is stored cannot be read: {error}")))?;
    Ok(check(keys, &page))
}

/// Checks what was read at one revision.
pub fn check(keys: &Keys, page: &Page) -> CheckStoreResponse {
    let mut findings = Findings::default();
    let reference = ReferenceData::of(keys, page, &mut findings);
    let mut checked = Checked::new(keys, &reference, &mut findings);
    for stored in &page.records {
        checked.record(stored);
    }
    let Checked { routes, procedures, keyspaces, mut ranges, .. } = checked;
    check_keyspaces(keys, &keyspaces, &mut ranges, &mut findings);
    check_procedures(&reference, &routes, &procedures, &mut findings);
    CheckStoreResponse {
        revision: u64::try_from(page.revision).unwrap_or_default(),
        records: u64::try_from(page.records.len()).unwrap_or(u64::MAX),
        findings: findings.into_list(),
    }
}

/// What does not fit, in the order in which it was found.
#[derive(Default)]
struct Findings {
    named: Vec<Finding>,
    unnamed: usize,
}

impl Findings {
    fn add(&mut self, key: &str, what: impl Into<String>) {
        if self.named.len() < MOST {
            self.named.push(Finding { key: key.to_owned(), what: what.into() });
        } else {
            self.unnamed = self.unnamed.saturating_add(1);
        }
    }

    fn into_list(self) -> Vec<Finding> {
        let Findings { mut named, unnamed } = self;
        if unnamed > 0 {
            named.push(Finding { key: String::new(), what: format!("{unnamed} more were found") });
        }
        named
    }
}

/// See the module. A counter that is missing or cannot be read is found once; nothing is compared with it then.
///
/// What all other records are compared with: the highest term, the last region id, and the nodes that are known. It is read
/// first, because a record may stand before what it has to fit to.
struct ReferenceData {
    /// The highest term that was led or reserved.
    pub term: Option<u64>,
    /// The last region id that was given.
    pub region: Option<u64>,
    /// Nodes that have a record or a lease.
    pub nodes: HashSet<NodeKey>,
}

impl ReferenceData {
    /// Of these records.
    fn of(keys: &Keys, page: &Page, findings: &mut Findings) -> ReferenceData {
        let mut nodes = HashSet::new();
        let (mut terms, mut regions) = (false, false);
        let (mut term, mut region) = (None, None);
        let (term_current, region_sequence) = (keys.term_current(), keys.region_sequence());
        for stored in &page.records {
            if stored.key == term_current {
                term = Some(stored);
            } else if stored.key == region_sequence {
                region = Some(stored);
            } else if let Some(node) = keys.parse_node(&stored.key).or(keys.parse_lease(&stored.key)) {
                nodes.insert(node);
            } else {
                terms |= stored.key.starts_with(&keys.term_records());
                regions |= stored.key.starts_with(&keys.regions());
            }
        }
        if term.is_none() && terms {
            findings.add(&term_current, "it is missing, and there are records of terms");
        }
        if region.is_none() && regions {
            findings
                .add(&region_sequence, "it is missing, and there are regions: an id could be given twice");
        }
        ReferenceData { term: counter(term), region: counter(region), nodes }
    }
}

fn counter(stored: Option<&Record>) -> Option<u64> {
    record::decode::<CounterRecord>(stored?).ok().map(|counter| counter.value)
}

/// A route, as far as procedures have to fit to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Route {
    /// Who leads the region.
    pub node: NodeKey,
    /// Under which epoch.
    pub epoch: u64,
}

/// What was seen so far, of what has to fit to each other.
///
/// Each record alone: its key names what it is, it can be read, and it fits to the reference.
///
/// | key | what must hold besides a term that is not above the current one |
/// | --- | --- |
/// | `election/…`, `node/…`, `lease/…`, `stats/…`, `order/failover` | nothing |
/// | `term/record/T` | it is of term T |
/// | `region/R` | the id was given; the epoch is 1 or higher; its node is known |
/// | `order/node/…` | its node is known |
/// | `procedure/P` | it makes sense, and is of P; P's term was led |
/// | `timeline/E` | E's term was led |
/// | `keyspace/N` | each key has one region, unless it is being created or dropped |
struct Checked<'a> {
    keys: &'a Keys,
    reference: &'a ReferenceData,
    findings: &'a mut Findings,
    /// The routes by region.
    pub routes: HashMap<u64, Route>,
    /// The procedures that make sense, by key.
    pub procedures: Vec<(String, Stored)>,
    /// The keyspaces, by name.
    pub keyspaces: BTreeMap<String, KeyspaceRecord>,
    /// The ranges of regions, by the keys of their routes.
    pub ranges: Vec<(KeyRange, String)>,
}

impl<'a> Checked<'a> {
    /// Nothing yet.
    fn new(keys: &'a Keys, reference: &'a ReferenceData, findings: &'a mut Findings) -> Checked<'a> {
        Checked {
            keys,
            reference,
            findings,
            routes: HashMap::new(),
            procedures: Vec::new(),
            keyspaces: BTreeMap::new(),
            ranges: Vec::new(),
        }
    }

    /// Checks one record.
    pub fn record(&mut self, stored: &Record) {
        let (keys, key) = (self.keys, stored.key.as_str());
        if keys.is_candidate(key) {
            if let Some(candidate) = self.read::<CandidateRecord>(stored) {
                self.term(key, candidate.term.max(candidate.reserved_term));
            }
        } else if key == keys.term_current() || key == keys.region_sequence() {
            self.read::<CounterRecord>(stored);
        } else if key == keys.restore_mark() {
            self.findings.add(
                key,
                "a restore was begun and is not finished: run `metactl snapshot restore` again, to its end",
            );
        } else if key == keys.recovery() {
            self.read::<RecoveryRecord>(stored);
        } else if key == keys.installation() {
            self.read::<InstallationRecord>(stored);
        } else if let Some(term) = keys.parse_term_record(key) {
            self.term_record(stored, term.0);
        } else if let Some(term) = keys.parse_term_spare(key) {
            self.read::<SpareRecord>(stored);
            self.term(key, term.0);
        } else if keys.parse_node(key).is_some() {
            let term = self.read::<NodeRecord>(stored).map(|node| node.term);
            self.term(key, term.unwrap_or_default());
        } else if keys.parse_lease(key).is_some() {
            let term = self.read::<NodeLeaseRecord>(stored).map(|lease| lease.term);
            self.term(key, term.unwrap_or_default());
        } else if keys.parse_stats(key).is_some() {
            let term = self.read::<StatsRecord>(stored).map(|stats| stats.term);
            self.term(key, term.unwrap_or_default());
        } else if let Some(region) = keys.parse_region(key) {
            self.route(stored, region.0);
        } else if let Some(node) = keys.parse_node_order(key) {
            let order = self.read::<NodeOrderRecord>(stored).unwrap_or_default();
            self.term(key, order.term);
            // What stays of a decommissioned node is how it is treated should it come back.
            if !order.decommissioned {
                self.node(key, &node, "it is an order for");
            }
        } else if key == keys.failover_order() {
            let term = self.read::<FailoverOrderRecord>(stored).map(|order| order.term);
            self.term(key, term.unwrap_or_default());
        } else if key == keys.fencing() {
            let term = self.read::<FencingRecord>(stored).map(|fencing| fencing.term);
            self.term(key, term.unwrap_or_default());
        } else if let Some(name) = keys.parse_keyspace(key) {
            if let Some(keyspace) = self.read::<KeyspaceRecord>(stored) {
                self.term(key, keyspace.term);
                self.keyspaces.insert(name.to_owned(), keyspace);
            }
        } else if let Some(id) = keys.parse_procedure(key) {
            self.procedure(stored, id);
        } else if let Some(id) = keys.parse_timeline_entry(key) {
            let term = self.read::<EventsRecord>(stored).map(|events| events.term);
            self.term(key, term.unwrap_or_default().max(term_of(id)));
        } else {
            self.findings.add(key, "this key follows no scheme that this version knows");
        }
    }

    fn read<M: Message + Default>(&mut self, stored: &Record) -> Option<M> {
        record::decode(stored).map_err(|error| self.findings.add(&stored.key, error.why)).ok()
    }

    fn term(&mut self, key: &str, term: u64) {
        if let Some(current) = self.reference.term.filter(|current| term > *current) {
            self.findings.add(key, format!("it is of term {term}, and the highest term was {current}"));
        }
    }

    fn node(&mut self, key: &str, node: &NodeKey, what: &str) {
        if !self.reference.nodes.contains(node) {
            self.findings.add(key, format!("{what} {node}, which has neither a record nor a lease"));
        }
    }

    fn term_record(&mut self, stored: &Record, term: u64) {
        let Some(record) = self.read::<TermRecord>(stored) else { return };
        if record.term != term {
            self.findings.add(&stored.key, format!("it is the record of term {}", record.term));
        }
        self.term(&stored.key, term);
    }

    fn route(&mut self, stored: &Record, region: u64) {
        let route = record::decode_route(stored);
        let Ok(route) = route.map_err(|error| self.findings.add(&stored.key, error.why)) else { return };
        self.ranges.extend(route.range.clone().map(|range| (range, stored.key.clone())));
        let node = NodeKey::datanode(ClusterId(route.cluster_id), NodeId(route.node_id));
        self.term(&stored.key, route.term);
        if region == 0 {
            self.findings.add(&stored.key, "no region has the id 0");
        }
        if let Some(last) = self.reference.region.filter(|last| region > *last) {
            self.findings.add(
                &stored.key,
                format!("the last id that was given is {last}: this one could be given again"),
            );
        }
        if route.epoch == 0 {
            self.findings.add(&stored.key, "its epoch is 0: no region is led under that");
        }
        self.node(&stored.key, &node, "it is led by");
        self.routes.insert(region, Route { node, epoch: route.epoch });
    }

    fn procedure(&mut self, stored: &Record, id: ProcedureId) {
        let Some(record) = self.read::<ProcedureRecord>(stored) else { return };
        self.term(&stored.key, record.term.max(term_of(id.0)));
        if record.id != id.0 {
            self.findings.add(&stored.key, format!("it is the record of procedure {}", record.id));
        }
        match Stored::from_record(&record) {
            Ok(procedure) => self.procedures.push((stored.key.clone(), procedure)),
            Err(error) => self.findings.add(&stored.key, error.to_string()),
        }
    }
}

/// Each key of a keyspace has one region, and no region has keys of a keyspace that is not there.
fn check_keyspaces(
    keys: &Keys,
    keyspaces: &BTreeMap<String, KeyspaceRecord>,
    ranges: &mut [(KeyRange, String)],
    findings: &mut Findings,
) {
    ranges.sort_unstable_by(|(one, _), (other, _)| {
        (one.keyspace_id, &one.start).cmp(&(other.keyspace_id, &other.start))
    });
    let ids: HashSet<u64> = keyspaces.values().map(|keyspace| keyspace.id).collect();
    for (range, key) in ranges.iter().filter(|(range, _)| !ids.contains(&range.keyspace_id)) {
        findings.add(key, format!("it has keys of keyspace {}, which is not there", range.keyspace_id));
    }
    let chunks = ranges.chunk_by(|(one, _), (other, _)| one.keyspace_id == other.keyspace_id);
    let by_id: HashMap<u64, &[(KeyRange, String)]> =
        chunks.filter_map(|chunk| Some((chunk.first()?.0.keyspace_id, chunk))).collect();
    for (name, keyspace) in keyspaces.iter().filter(|(_, keyspace)| keyspace.state() == KeyspaceState::Ready)
    {
        let of_it = by_id.get(&keyspace.id).copied().unwrap_or_default().iter();
        if let Some(flaw) = flaw(of_it.map(|(range, _)| (range.start.as_slice(), range.end.as_slice()))) {
            findings.add(&keys.keyspace(name), flaw);
        }
    }
}

/// The term that gave this number (`Leader::new_id`).
fn term_of(id: u64) -> u64 {
    id >> u32::BITS
}

/// Checks these procedures.
///
/// Procedures fit to the routes that they are to change, and keep out of each other's way.
///
/// | a migration that is | the route's epoch | and at that epoch the region is led by |
/// | --- | --- | --- |
/// | before the commit, or undone | the one it began with, or higher | the source |
/// | past the commit: upgrading, closing | one higher than it began with, or more | the target |
///
/// Epochs grow, so what follows a migration may have raised the route above; it never stands below. From `downgrading` to
/// `upgrading` nothing else takes a route away, so there must be one.
fn check_procedures(
    reference: &ReferenceData,
    routes: &HashMap<u64, Route>,
    procedures: &[(String, Stored)],
    findings: &mut Findings,
) {
    let (mut claimed, mut drained) = (HashSet::new(), HashSet::new());
    for (key, procedure) in procedures {
        match procedure {
            Stored::Migration(stored) => {
                let of = &stored.migration;
                if claims_route(&of.state) {
                    if !claimed.insert(of.region) {
                        let what =
                            format!("another procedure may change the route of region {} too", of.region);
                        findings.add(key, what);
                    }
                    known(reference, key, stored.cluster, of.from, findings);
                    known(reference, key, stored.cluster, of.to, findings);
                }
                if let Some(last) = reference.region.filter(|last| of.region.0 > *last) {
                    findings
                        .add(key, format!("region {} was never created: the last one is {last}", of.region));
                }
                match routes.get(&of.region.0) {
                    Some(route) => fits(key, stored.cluster, of, route, findings),
                    None if needs_route(&of.state) => {
                        findings.add(key, format!("region {} has no route", of.region));
                    }
                    None => {}
                }
            }
            Stored::Drain(stored) => {
                let node = NodeKey::datanode(stored.cluster, stored.drain.node);
                if !drained.insert(node) {
                    findings.add(key, format!("another drain of {node} is at work too"));
                }
                known(reference, key, node.cluster, node.id, findings);
            }
        }
    }
}

fn known(reference: &ReferenceData, key: &str, cluster: ClusterId, node: NodeId, findings: &mut Findings) {
    let node = NodeKey::datanode(cluster, node);
    if !reference.nodes.contains(&node) {
        findings.add(key, format!("it names {node}, which has neither a record nor a lease"));
    }
}

fn fits(key: &str, cluster: ClusterId, of: &Migration, route: &Route, findings: &mut Findings) {
    let (epoch, node) = match of.state {
        State::Pausing | State::Upgrading | State::Closing => (of.epoch.next(), of.to),
        _ => (of.epoch, of.from),
    };
    let node = NodeKey::datanode(cluster, node);
    let stands = Epoch(route.epoch);
    if stands < epoch {
        let what = format!("region {} stands at epoch {stands}, below the procedure's {epoch}", of.region);
        findings.add(key, what);
    } else if stands == epoch && route.node != node {
        let what = format!(
            "at epoch {epoch} region {} is to be led by {node}, and its route names {}",
            of.region, route.node
        );
        findings.add(key, what);
    }
}

/// Whether nothing else may change the region's route: as `Claim::Route` of the procedure.
fn claims_route(state: &State) -> bool {
    !matches!(state, State::Closing | State::Undoing { owes_epoch: false, .. })
}

fn needs_route(state: &State) -> bool {
    matches!(state, State::Downgrading | State::CatchingUp { .. } | State::Upgrading)
}
