//! The consistency check behind `metactl fsck`. Reads all records at one revision, and changes nothing.
//!
//! Only states that never occur in a healthy store are reported. An inconsistency that can exist between two
//! transactions of a running leader is not a finding.
//!
//! The check holds all records in memory, about 30 MB for 100,000 regions.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};

use metasrv_core::follower::MAX_FOLLOWERS;
use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey};
use metasrv_core::keyspace::describe_gap_or_overlap;
use metasrv_core::procedure::ProcedureId;
use metasrv_core::procedure::migrate::{Migration, State};
use metasrv_proto::admin::{
    BalanceOrderRecord, CandidateRecord, CheckStoreResponse, CounterRecord, EventsRecord,
    FailoverOrderRecord, Finding, InstallationRecord, KeyRange, KeyspaceRecord, KeyspaceState,
    NodeLeaseRecord, NodeOrderRecord, NodeRecord, PlacementRecord, ProcedureRecord, RecoveryRecord,
    SpareRecord, StatsRecord, StorageRecord, TermRecord,
};
use metasrv_proto::key_text::format_bound;
use prost::Message;
use tonic::Status;

use crate::schema::keys::Keys;
use crate::schema::procedure_record::StoredProcedure;
use crate::schema::record;
use crate::store::{Page, Record, Store};

/// Maximum number of findings in one response. One extra entry reports how many were omitted.
const MAX_FINDINGS: usize = 1_000;

/// Reads all records of the installation, and checks their consistency.
///
/// # Errors
/// `UNAVAILABLE` if the store cannot be read. Findings are not errors.
pub async fn check_store(store: &dyn Store, keys: &Keys) -> Result<CheckStoreResponse, Status> {
    let page = store.list(&keys.all()).await;
    let page = page.map_err(|error| Status::unavailable(format!("cannot read the store: {error}")))?;
    Ok(check(keys, &page))
}

/// Checks the consistency of records that were read at one revision.
pub fn check(keys: &Keys, page: &Page) -> CheckStoreResponse {
    let mut findings = Findings::default();
    let reference = ReferenceData::from_page(keys, page, &mut findings);
    let mut checked = RecordChecker::new(keys, &reference, &mut findings);
    for stored in &page.records {
        checked.check_record(stored);
    }
    let RecordChecker { routes, procedures, keyspaces, mut ranges, .. } = checked;
    check_keyspaces(keys, &keyspaces, &mut ranges, &mut findings);
    check_procedures(&reference, &routes, &procedures, &mut findings);
    CheckStoreResponse {
        revision: u64::try_from(page.revision).unwrap_or_default(),
        records: u64::try_from(page.records.len()).unwrap_or(u64::MAX),
        findings: findings.into_list(),
    }
}

/// The inconsistencies found so far, in order of discovery.
#[derive(Default)]
struct Findings {
    named: Vec<Finding>,
    unnamed: usize,
}

impl Findings {
    fn add(&mut self, key: &str, what: impl Into<String>) {
        if self.named.len() < MAX_FINDINGS {
            self.named.push(Finding { key: key.to_owned(), what: what.into() });
        } else {
            self.unnamed = self.unnamed.saturating_add(1);
        }
    }

    fn into_list(self) -> Vec<Finding> {
        let Findings { mut named, unnamed } = self;
        if unnamed > 0 {
            named.push(Finding { key: String::new(), what: format!("and {unnamed} more") });
        }
        named
    }
}

/// The values against which all other records are checked. They are collected in a first pass, because a
/// record may sort before the one that it depends on.
///
/// A missing or undecodable counter is reported once, and the checks that depend on it are skipped.
struct ReferenceData {
    /// The highest term that was led or reserved.
    pub term: Option<u64>,
    /// The last allocated region id.
    pub region: Option<u64>,
    /// Nodes that have a record or a lease.
    pub nodes: HashSet<NodeKey>,
}

impl ReferenceData {
    /// Collects the reference values from `page`, and reports missing counters.
    fn from_page(keys: &Keys, page: &Page, findings: &mut Findings) -> ReferenceData {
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
            findings.add(&term_current, "the term counter is missing, although term records exist");
        }
        if region.is_none() && regions {
            findings.add(
                &region_sequence,
                "the region id counter is missing, although regions exist, so an id could be reused",
            );
        }
        ReferenceData { term: counter(term), region: counter(region), nodes }
    }
}

fn counter(stored: Option<&Record>) -> Option<u64> {
    record::decode::<CounterRecord>(stored?).ok().map(|counter| counter.value)
}

/// The fields of a route against which procedures are checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Route {
    /// The node that owns the region.
    pub node: NodeKey,
    pub epoch: u64,
}

/// Checks records one at a time, and collects the data for the checks that span records.
///
/// Each record must have a known key, be decodable, and have no term above the current one. In addition:
///
/// | key | requirement |
/// | --- | --- |
/// | `election/…`, `node/…`, `lease/…`, `stats/…`, `order/failover` | none |
/// | `term/record/T` | the record is for term T |
/// | `region/R` | the id was allocated, the epoch is at least 1, and the node is known |
/// | `placement/R` | no datanode is listed twice, and at most four followers are wanted. The route and the datanodes may be gone, because the leader updates the record afterwards |
/// | `order/node/…` | the node is known |
/// | `procedure/P` | the record is valid and has id P, and the term in P was led |
/// | `timeline/E` | the term in E was led |
/// | `keyspace/N` | each key has exactly one region, unless the keyspace is being created or dropped |
struct RecordChecker<'a> {
    keys: &'a Keys,
    reference: &'a ReferenceData,
    findings: &'a mut Findings,
    /// The decoded routes, by region id.
    pub routes: HashMap<u64, Route>,
    /// The valid procedures, each with its store key.
    pub procedures: Vec<(String, StoredProcedure)>,
    /// The decoded keyspace records, by name.
    pub keyspaces: BTreeMap<String, KeyspaceRecord>,
    /// The key range of each region, with the store key of its route.
    pub ranges: Vec<(KeyRange, String)>,
}

impl<'a> RecordChecker<'a> {
    fn new(keys: &'a Keys, reference: &'a ReferenceData, findings: &'a mut Findings) -> RecordChecker<'a> {
        RecordChecker {
            keys,
            reference,
            findings,
            routes: HashMap::new(),
            procedures: Vec::new(),
            keyspaces: BTreeMap::new(),
            ranges: Vec::new(),
        }
    }

    /// Checks one record according to its key, and adds any problems to the findings.
    pub fn check_record(&mut self, stored: &Record) {
        let (keys, key) = (self.keys, stored.key.as_str());
        if keys.is_candidate(key) {
            if let Some(candidate) = self.read::<CandidateRecord>(stored) {
                self.check_term(key, candidate.term.max(candidate.reserved_term));
            }
        } else if key == keys.term_current() || key == keys.region_sequence() {
            self.read::<CounterRecord>(stored);
        } else if key == keys.restore_mark() {
            self.findings.add(
                key,
                "a snapshot restore has not finished. If it was interrupted, run `metactl snapshot \
                 restore` again with the same file",
            );
        } else if key == keys.recovery() {
            self.read::<RecoveryRecord>(stored);
        } else if key == keys.installation() {
            self.read::<InstallationRecord>(stored);
        } else if let Some(term) = keys.parse_term_record(key) {
            self.check_term_record(stored, term.0);
        } else if let Some(term) = keys.parse_term_spare(key) {
            self.read::<SpareRecord>(stored);
            self.check_term(key, term.0);
        } else if keys.parse_node(key).is_some() {
            let term = self.read::<NodeRecord>(stored).map(|node| node.term);
            self.check_term(key, term.unwrap_or_default());
        } else if keys.parse_lease(key).is_some() {
            let term = self.read::<NodeLeaseRecord>(stored).map(|lease| lease.term);
            self.check_term(key, term.unwrap_or_default());
        } else if keys.parse_stats(key).is_some() {
            let term = self.read::<StatsRecord>(stored).map(|stats| stats.term);
            self.check_term(key, term.unwrap_or_default());
        } else if let Some(region) = keys.parse_region(key) {
            self.check_route(stored, region.0);
        } else if keys.parse_placement(key).is_some() {
            self.check_placement(stored);
        } else if let Some(node) = keys.parse_node_settings(key) {
            let order = self.read::<NodeOrderRecord>(stored).unwrap_or_default();
            self.check_term(key, order.term);
            // A decommissioned node has no record or lease. Its settings remain, in case the node comes back.
            if !order.decommissioned {
                self.check_node(key, &node, "the setting is for");
            }
        } else if key == keys.failover_settings() {
            let term = self.read::<FailoverOrderRecord>(stored).map(|order| order.term);
            self.check_term(key, term.unwrap_or_default());
        } else if key == keys.balance_settings() {
            let term = self.read::<BalanceOrderRecord>(stored).map(|order| order.term);
            self.check_term(key, term.unwrap_or_default());
        } else if keys.parse_storage(key).is_some() {
            let term = self.read::<StorageRecord>(stored).map(|storage| storage.term);
            self.check_term(key, term.unwrap_or_default());
        } else if key == keys.fencing() {
            match record::decode_fencing(stored) {
                Ok(fencing) => self.check_term(key, fencing.term),
                Err(error) => self.findings.add(key, error.why),
            }
        } else if let Some(name) = keys.parse_keyspace(key) {
            if let Some(keyspace) = self.read::<KeyspaceRecord>(stored) {
                self.check_term(key, keyspace.term);
                self.check_followers(
                    key,
                    keyspace.settings.as_ref().map_or(0, |settings| settings.followers),
                );
                self.keyspaces.insert(name.to_owned(), keyspace);
            }
        } else if let Some(id) = keys.parse_procedure(key) {
            self.check_procedure(stored, id);
        } else if let Some(id) = keys.parse_timeline_entry(key) {
            let term = self.read::<EventsRecord>(stored).map(|events| events.term);
            self.check_term(key, term.unwrap_or_default().max(term_of(id)));
        } else {
            self.findings.add(key, "the key does not match the key layout of this version");
        }
    }

    fn read<M: Message + Default>(&mut self, stored: &Record) -> Option<M> {
        record::decode(stored).map_err(|error| self.findings.add(&stored.key, error.why)).ok()
    }

    fn check_term(&mut self, key: &str, term: u64) {
        if let Some(current) = self.reference.term.filter(|current| term > *current) {
            self.findings
                .add(key, format!("the record is from term {term}, but the highest term is {current}"));
        }
    }

    fn check_node(&mut self, key: &str, node: &NodeKey, what: &str) {
        if !self.reference.nodes.contains(node) {
            self.findings.add(key, format!("{what} {node:#}, which has neither a record nor a lease"));
        }
    }

    fn check_term_record(&mut self, stored: &Record, term: u64) {
        let Some(record) = self.read::<TermRecord>(stored) else { return };
        if record.term != term {
            self.findings.add(&stored.key, format!("the key holds the record of term {}", record.term));
        }
        self.check_term(&stored.key, term);
    }

    fn check_route(&mut self, stored: &Record, region: u64) {
        let route = record::decode_route(stored);
        let Ok(route) = route.map_err(|error| self.findings.add(&stored.key, error.why)) else { return };
        self.ranges.extend(route.range.clone().map(|range| (range, stored.key.clone())));
        let node = NodeKey::datanode(ClusterId(route.cluster_id), NodeId(route.node_id));
        self.check_term(&stored.key, route.term);
        if region == 0 {
            self.findings.add(&stored.key, "0 is not a valid region id");
        }
        if let Some(last) = self.reference.region.filter(|last| region > *last) {
            self.findings.add(
                &stored.key,
                format!("the region id counter is only at {last}, so this id could be reused"),
            );
        }
        if route.epoch == 0 {
            self.findings.add(&stored.key, "the route has the invalid epoch 0");
        }
        self.check_node(&stored.key, &node, "the route names");
        self.routes.insert(region, Route { node, epoch: route.epoch });
    }

    fn check_placement(&mut self, stored: &Record) {
        let Some(placement) = self.read::<PlacementRecord>(stored) else { return };
        self.check_term(&stored.key, placement.term);
        self.check_followers(&stored.key, placement.followers);
        let mut listed = HashSet::new();
        if let Some(node) = placement.node_ids.iter().find(|node| !listed.insert(**node)) {
            self.findings
                .add(&stored.key, format!("datanode {node} is listed twice, but can keep only one copy"));
        }
    }

    fn check_followers(&mut self, key: &str, followers: u32) {
        if followers > MAX_FOLLOWERS {
            let what = format!(
                "the number of followers is {followers}, but the maximum is {MAX_FOLLOWERS}. Set \
                 `--followers` again"
            );
            self.findings.add(key, what);
        }
    }

    fn check_procedure(&mut self, stored: &Record, id: ProcedureId) {
        let Some(record) = self.read::<ProcedureRecord>(stored) else { return };
        self.check_term(&stored.key, record.term.max(term_of(id.0)));
        if record.id != id.0 {
            self.findings.add(&stored.key, format!("the key holds the record of procedure {}", record.id));
        }
        match StoredProcedure::from_record(&record) {
            Ok(procedure) => self.procedures.push((stored.key.clone(), procedure)),
            Err(error) => self.findings.add(&stored.key, error.to_string()),
        }
    }
}

/// Checks that each key of a ready keyspace has exactly one region, and that no region refers to a missing
/// keyspace.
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
        findings
            .add(key, format!("the route belongs to keyspace {}, which does not exist", range.keyspace_id));
    }
    let chunks = ranges.chunk_by(|(one, _), (other, _)| one.keyspace_id == other.keyspace_id);
    let by_id: HashMap<u64, &[(KeyRange, String)]> =
        chunks.filter_map(|chunk| Some((chunk.first()?.0.keyspace_id, chunk))).collect();
    for (name, keyspace) in keyspaces.iter().filter(|(_, keyspace)| keyspace.state() == KeyspaceState::Ready)
    {
        let of_it = by_id.get(&keyspace.id).copied().unwrap_or_default().iter();
        let bounds = of_it.map(|(range, _)| (range.start.as_slice(), range.end.as_slice()));
        if let Some(flaw) = describe_gap_or_overlap(bounds, |bound| format_bound(bound, keyspace.hashed)) {
            findings.add(&keys.keyspace(name), flaw);
        }
    }
}

/// Returns the leader term that allocated a procedure or event id. The term is the upper 32 bits.
fn term_of(id: u64) -> u64 {
    id >> u32::BITS
}

/// Checks that procedures match the routes that they change, and do not conflict with each other.
///
/// | migration state | minimum epoch of the route | owner at that epoch |
/// | --- | --- | --- |
/// | before the commit, or rolling back | the migration's starting epoch | the source |
/// | after the commit (upgrading, closing) | the starting epoch plus one | the target |
///
/// A later change may have raised the route's epoch, but the epoch is never lower. From `downgrading` to
/// `upgrading` the route must exist, because nothing else can delete it then.
fn check_procedures(
    reference: &ReferenceData,
    routes: &HashMap<u64, Route>,
    procedures: &[(String, StoredProcedure)],
    findings: &mut Findings,
) {
    let (mut claimed, mut drained) = (HashSet::new(), HashSet::new());
    for (key, procedure) in procedures {
        match procedure {
            StoredProcedure::Migration(stored) => {
                let of = &stored.migration;
                if claims_route(&of.state) {
                    if !claimed.insert(of.region) {
                        let what =
                            format!("another procedure also changes the route of region {}", of.region);
                        findings.add(key, what);
                    }
                    check_node_known(reference, key, stored.cluster, of.from, findings);
                    check_node_known(reference, key, stored.cluster, of.to, findings);
                }
                if let Some(last) = reference.region.filter(|last| of.region.0 > *last) {
                    findings.add(
                        key,
                        format!("region {} was never created: the last region id is {last}", of.region),
                    );
                }
                match routes.get(&of.region.0) {
                    Some(route) => check_migration_route(key, stored.cluster, of, route, findings),
                    None if needs_route(&of.state) => {
                        findings.add(key, format!("region {} has no route", of.region));
                    }
                    None => {}
                }
            }
            StoredProcedure::Drain(stored) => {
                let node = NodeKey::datanode(stored.cluster, stored.drain.node);
                if !drained.insert(node) {
                    findings.add(key, format!("another drain of {node:#} is also running"));
                }
                check_node_known(reference, key, node.cluster, node.id, findings);
            }
        }
    }
}

fn check_node_known(
    reference: &ReferenceData,
    key: &str,
    cluster: ClusterId,
    node: NodeId,
    findings: &mut Findings,
) {
    let node = NodeKey::datanode(cluster, node);
    if !reference.nodes.contains(&node) {
        findings.add(key, format!("the procedure names {node:#}, which has neither a record nor a lease"));
    }
}

fn check_migration_route(
    key: &str,
    cluster: ClusterId,
    of: &Migration,
    route: &Route,
    findings: &mut Findings,
) {
    let (epoch, node) = match of.state {
        State::Pausing | State::Upgrading | State::Closing => (of.epoch.next(), of.to),
        _ => (of.epoch, of.from),
    };
    let node = NodeKey::datanode(cluster, node);
    let stands = Epoch(route.epoch);
    if stands < epoch {
        let what = format!("region {} has epoch {stands}, below the procedure's epoch {epoch}", of.region);
        findings.add(key, what);
    } else if stands == epoch && route.node != node {
        let what = format!(
            "at epoch {epoch}, the procedure expects region {} on {node:#}, but the route names {:#}",
            of.region, route.node
        );
        findings.add(key, what);
    }
}

/// Returns whether a migration in this state has the exclusive right to change the region's route. Must match
/// the procedure's `Claim::Route`.
fn claims_route(state: &State) -> bool {
    !matches!(state, State::Closing | State::Undoing { owes_epoch: false, .. })
}

fn needs_route(state: &State) -> bool {
    matches!(state, State::Downgrading | State::CatchingUp { .. } | State::Upgrading)
}
