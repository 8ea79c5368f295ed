//! Reviews the write health of all datanodes: applies the guards of [`metasrv_core::impairment`], and reports
//! impaired datanodes, stuck writes, failing requests and storage outages.
//!
//! A review walks all datanodes, so it runs only while some datanode has a problem.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::event_kind::EventKind;
use metasrv_base::format::{format_count, format_list};
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_core::impairment::{Fitness, Guards, Hold, Member, Outage, Vitals};
use metasrv_core::time::BootTime;
use metasrv_leader::Leader;
use metasrv_proto::admin::StoredEvent;
use metasrv_store::schema::event::{new_event, node_event};

use crate::context::Context;

/// Interval between reviews while a datanode has a problem.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of impaired datanodes of one cluster that are evacuated at once. Each decision scans all
/// datanodes.
const MAX_EVACUATIONS: usize = 64;

/// A datanode that became impaired this long before its storage's outage began still counts as a victim of it.
const OUTAGE_ONSET: Duration = Duration::from_secs(10);

/// The schedule of reviews, and the findings that were reported.
#[derive(Default)]
pub struct ImpairmentMonitor {
    next_review: BootTime,
    /// Whether the last review found anything that the next one must follow up.
    is_active: bool,
    /// The datanodes whose latest event is `node_impaired`.
    impaired: BTreeSet<NodeKey>,
    /// The storages whose latest event is `storage_down`.
    down: BTreeSet<(ClusterId, String)>,
    /// The conditions that are raised, by kind and subject.
    raised: BTreeSet<(Kind, String)>,
}

/// A copy of the state of one live datanode.
struct NodeSnapshot {
    id: NodeId,
    storage: Arc<str>,
    fences: bool,
    /// `None` if this leader has not heard from the datanode yet.
    vitals: Option<Vitals>,
    has_regions: bool,
    stuck_regions: usize,
    has_failing_requests: bool,
    /// Human-readable description of the datanode's problems.
    problems: String,
    checks_wanted: bool,
}

impl NodeSnapshot {
    fn as_member(&self) -> Member<'_> {
        Member::new(self.id, &self.storage, self.fences, self.vitals)
    }

    fn fitness(&self) -> Fitness {
        self.vitals.map_or(Fitness::Sound, |vitals| vitals.fitness())
    }

    fn has_failed_check(&self) -> bool {
        self.vitals.is_some_and(|vitals| vitals.has_failed_check())
    }
}

impl ImpairmentMonitor {
    /// Runs a review if one is needed and due.
    pub fn tick(&mut self, cx: &mut Context, now: BootTime) {
        if now < self.next_review || !(cx.leader.nodes().take_health_review() || self.is_active) {
            return;
        }
        self.next_review = now + cx.leader.nodes().walk_interval(REVIEW_INTERVAL);
        let mut clusters = snapshot_nodes(&cx.leader, now);
        for cluster in cx.impairment.guards.keys() {
            clusters.entry(*cluster).or_default();
        }
        cx.impairment.decisions.clear();
        cx.impairment.outages.clear();
        for (cluster, nodes) in &clusters {
            self.apply_guards(cx, *cluster, nodes, now);
            request_checks(cx, *cluster, nodes);
        }
        cx.impairment.is_fresh = true;
        self.report(cx, &clusters, now);
        let has_problem = |node: &NodeSnapshot| {
            let is_failing = node.vitals.is_some_and(|vitals| vitals.is_failing());
            is_failing
                || node.vitals.and_then(|vitals| vitals.calls()).is_some_and(|calls| calls.wants_trial)
                || node.fitness() != Fitness::Sound
                || node.stuck_regions > 0
                || node.has_failing_requests
                || node.checks_wanted
        };
        self.is_active = clusters.values().flatten().any(has_problem)
            || !cx.impairment.guards.values().all(Guards::is_idle)
            || !cx.impairment.withheld.is_empty();
    }

    /// Updates the outages of one cluster, and decides about its impaired datanodes.
    fn apply_guards(&mut self, cx: &mut Context, cluster: ClusterId, nodes: &[NodeSnapshot], now: BootTime) {
        let members: Vec<Member<'_>> = nodes.iter().map(NodeSnapshot::as_member).collect();
        let guards = cx.impairment.guards.entry(cluster).or_default();
        let ended = guards.observe(&members, now);
        let is_overridden = cx.settings.failover_record(now).resumed_until_ms != 0;
        let sources = nodes.iter().filter(|node| node.has_regions);
        let decide = |node: &NodeSnapshot| {
            Some((
                NodeKey::datanode(cluster, node.id),
                guards.decide(&node.as_member(), &members, is_overridden, now)?,
            ))
        };
        cx.impairment.decisions.extend(sources.filter_map(decide).take(MAX_EVACUATIONS));
        // A short blip starts the hold too, but is reported only if it affects writes.
        let is_affected = |node: &&NodeSnapshot| {
            node.fitness() == Fitness::Impaired || (node.stuck_regions > 0 && node.has_failed_check())
        };
        for storage in nodes.iter().filter(is_affected).map(|node| &*node.storage).collect::<BTreeSet<_>>() {
            let Some(outage) = guards.outage(storage) else { continue };
            cx.impairment
                .outages
                .insert((cluster, storage.to_owned()), describe_outage(storage, outage, nodes));
        }
        for (storage, outage) in ended {
            self.end_outage(&cx.leader, cluster, storage, outage, nodes);
        }
    }

    fn end_outage(
        &mut self,
        leader: &Leader,
        cluster: ClusterId,
        storage: String,
        outage: Outage,
        nodes: &[NodeSnapshot],
    ) {
        let onset = outage.since.before(OUTAGE_ONSET);
        for node in
            nodes.iter().filter(|node| *node.storage == storage && node.fitness() == Fitness::Probation)
        {
            if let Some(mut entry) = leader.nodes().lock(&NodeKey::datanode(cluster, node.id)) {
                entry.excuse(onset);
            }
        }
        let why = format!("most datanodes of storage {storage} have passed their checks for 30 s");
        if self.down.remove(&(cluster, storage)) {
            tracing::info!(term = %leader.leadership().term(), "{why}");
            leader.writer().record_event(StoredEvent {
                cluster_id: cluster.0,
                ..new_event(EventKind::StorageRecovered, &why)
            });
        }
    }

    /// Updates the conditions and gauges, and records an event for each change.
    fn report(&mut self, cx: &Context, clusters: &BTreeMap<ClusterId, Vec<NodeSnapshot>>, now: BootTime) {
        let (leader, term) = (&cx.leader, cx.leader.leadership().term());
        let mut found: BTreeMap<(Kind, String), &str> = BTreeMap::new();
        for ((cluster, storage), why) in &cx.impairment.outages {
            found.insert((Kind::StorageDown, format!("storage {storage}")), why);
            if self.down.insert((*cluster, storage.clone())) {
                tracing::warn!(%term, "{why}");
                leader.writer().record_event(StoredEvent {
                    cluster_id: cluster.0,
                    ..new_event(EventKind::StorageDown, why)
                });
            }
        }
        let (mut impaired, mut on_probation, mut stuck) = (0, 0, 0);
        for (cluster, node) in clusters.iter().flat_map(|(id, nodes)| nodes.iter().map(|node| (*id, node))) {
            let (key, fitness) = (NodeKey::datanode(cluster, node.id), node.fitness());
            let is_impaired = fitness > Fitness::Probation;
            impaired += usize::from(is_impaired);
            on_probation += usize::from(fitness == Fitness::Probation);
            stuck += node.stuck_regions;
            let calls = node.vitals.and_then(|vitals| vitals.calls());
            let is_proven = node.vitals.is_some() && calls.is_none_or(|calls| calls.succeed());
            if fitness == Fitness::Sound && is_proven && self.impaired.remove(&key) {
                tracing::info!(%term, node = %key, "datanode {} has recovered, and can receive regions again", key.id);
                leader.writer().record_event(node_event(
                    EventKind::NodeRecovered,
                    &key,
                    if calls.is_some() {
                        "its calls succeed"
                    } else {
                        "its storage checks and port probes pass"
                    },
                ));
            }
            // An outage has one event and one condition for all its datanodes.
            let is_in_outage = || cx.impairment.outages.contains_key(&(cluster, node.storage.to_string()));
            if node.problems.is_empty() || is_in_outage() {
                continue;
            }
            if is_impaired && self.impaired.insert(key) {
                tracing::warn!(%term, node = %key, "datanode {} is impaired: {}", key.id, node.problems);
                leader.writer().record_event(node_event(EventKind::NodeImpaired, &key, &node.problems));
            }
            if fitness >= Fitness::FailsRequests {
                found.insert((Kind::NodeImpaired, key.to_string()), &node.problems);
            } else if node.stuck_regions > 0 {
                let condition = (Kind::WritesStuck, key.to_string());
                if !self.raised.contains(&condition) {
                    leader
                        .writer()
                        .queue_rate_limited(node_event(EventKind::WritesStuck, &key, &node.problems), now);
                }
                found.insert(condition, &node.problems);
            } else if node.has_failing_requests {
                found.insert((Kind::RequestsFail, key.to_string()), &node.problems);
            }
        }
        self.impaired.retain(|key| leader.nodes().contains_key(key));
        leader.metrics().set_write_health_gauges(impaired, on_probation, stuck);
        for (kind, subject) in self.raised.iter().filter(|raised| !found.contains_key(raised)) {
            leader.metrics().found.clear(*kind, subject);
        }
        for ((kind, subject), what) in &found {
            leader.metrics().found.raise(*kind, subject, what, now);
        }
        self.raised = found.into_keys().collect();
    }
}

/// Copies the datanodes that send heartbeats, or that a new leader still expects. Failover handles the others.
fn snapshot_nodes(leader: &Leader, now: BootTime) -> BTreeMap<ClusterId, Vec<NodeSnapshot>> {
    let mut clusters: BTreeMap<ClusterId, Vec<NodeSnapshot>> = BTreeMap::new();
    for entry in leader.nodes().datanodes() {
        let contact = leader.nodes().contact(&entry, now);
        if !matches!(contact, Contact::Heard | Contact::Awaited) {
            continue;
        }
        let (vitals, stuck_regions) = (*entry.health.vitals(), entry.stuck_regions());
        let has_failing_requests = entry.failing_regions() > 0;
        let has_problem = vitals.is_failing() || stuck_regions > 0 || has_failing_requests;
        clusters.entry(entry.key().cluster).or_default().push(NodeSnapshot {
            id: entry.key().id,
            storage: Arc::clone(entry.storage.id()),
            fences: entry.process.abilities().fences,
            vitals: (contact == Contact::Heard).then_some(vitals),
            has_regions: !entry.regions.is_empty(),
            stuck_regions,
            has_failing_requests,
            problems: if has_problem { entry.describe_problems() } else { String::new() },
            checks_wanted: entry.health.checks_wanted(),
        });
    }
    clusters.values_mut().for_each(|nodes| nodes.sort_unstable_by_key(|node| node.id));
    clusters
}

/// Requests current checks from a datanode while another one of its storage has regions and fails its checks. An
/// idle datanode checks a bucket rarely, and its old result would not show whether the fault is shared.
///
/// The shard layer keeps its regions while it gets this request. A datanode whose regions the third guard holds
/// therefore gets it too.
fn request_checks(cx: &Context, cluster: ClusterId, nodes: &[NodeSnapshot]) {
    let fails = |node: &NodeSnapshot| node.has_regions && node.has_failed_check();
    let mut failing: BTreeMap<&str, usize> = BTreeMap::new();
    nodes.iter().filter(|node| fails(node)).for_each(|node| *failing.entry(&node.storage).or_default() += 1);
    for node in nodes {
        let key = NodeKey::datanode(cluster, node.id);
        let hold = cx.impairment.decisions.get(&key).and_then(|decision| decision.hold);
        let is_wanted = failing.get(&*node.storage).is_some_and(|count| *count > usize::from(fails(node)))
            || matches!(hold, Some(Hold::Suspected { .. }));
        if is_wanted != node.checks_wanted
            && let Some(mut entry) = cx.leader.nodes().lock(&key)
        {
            entry.request_checks(is_wanted);
        }
    }
}

fn describe_outage(storage: &str, outage: Outage, nodes: &[NodeSnapshot]) -> String {
    let failing = || nodes.iter().filter(|node| *node.storage == *storage && node.has_failed_check());
    let example = failing().find(|node| !node.problems.is_empty());
    let example =
        example.map_or_else(String::new, |node| format!(". On datanode {}, {}", node.id, node.problems));
    format!(
        "storage {storage} fails on {} of {} ({}). No region moves until a majority has passed its checks for 30 s{example}",
        failing().count(),
        format_count(outage.voters, "datanode"),
        format_list(failing().map(|node| node.id)),
    )
}
