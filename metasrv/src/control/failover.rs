//! Regions of lost nodes go to others: one fenced transaction for up to 126 of them, with the history of it.
//!
//! [`metasrv_core::failover`] decides which may go where now. What is here keeps its promise: a region is withheld from its node,
//! and was not granted anew since the plan looked at it, before the transaction is sent; and what is in flight is nobody
//! else's until its outcome is certain.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::detector::Health;
use metasrv_core::failover::{
    Certificate, Gone, Held, Plan, ReleaseReason, Situation, Stay, Takeover, Tenure, Unserved, Why, plan,
};
use metasrv_core::failover_brake::Verdict;
use metasrv_core::grant::Reported;
use metasrv_core::guard::{Rule, carried};
use metasrv_core::id::{ClusterId, Epoch, Incarnation, NodeId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Group, Needs};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::StoredEvent;

use super::procedures::Pause;
use super::{Control, ports, procedures};
use crate::conditions::Kind;
use crate::leader::{Leader, Node, Port, RelocateError, last_grant};
use crate::mailbox::HeartbeatMailbox;
use crate::schema::event;
use crate::schema::event::{Data, RouteChange};
use crate::schema::region::Region;
use crate::store::MAX_CHANGES;
use crate::store::fenced::CommitError;
use crate::words::{counted, listed};

/// Regions of one transaction; one change is the history's.
const BATCH: usize = MAX_CHANGES - 1;

/// A plan in which nothing could be done is made again after so long, if nothing changes before: each one walks the regions that wait.
const AGAIN: Duration = Duration::from_millis(500);

/// Regions that wait, remembered for whoever asks why.
const MOST_WAITING: usize = 100;

/// What is wrong with storages and openings is reported so often.
const REPORT: Duration = Duration::from_secs(5);

/// A region that its node gave up, and that no other can have, is led there again after so long: the disk may be well by then.
const RETRY: Duration = Duration::from_secs(30);

/// A batch waits while one of its targets has more regions than this still to open. Each heartbeat of a datanode costs the leader time in
/// proportion to that backlog, and a datanode drops instructions that overflow its queue.
const MAX_BACKLOG: usize = 1_000;

/// The longest wait of a batch for its targets. A datanode that opens nothing slows a failover down, and does not stop it.
const BACKLOG_TIMEOUT: Duration = Duration::from_millis(100);

/// Interval between two checks of the backlog.
const BACKLOG_POLL: Duration = Duration::from_millis(2);

/// The lifetime of a count of groups, for each region that was counted. Counting takes a few thousandths of that.
const GROUPS_KEPT_PER_REGION: Duration = Duration::from_micros(20);

/// Failovers under way, and what the last plan could not do.
#[derive(Default)]
pub struct Failover {
    in_flight: BTreeSet<RegionId>,
    /// On their way to each node.
    incoming: BTreeMap<NodeKey, usize>,
    plan_at: BootTime,
    /// What the last plan began with: another beginning is a reason to plan at once.
    begun_with: Option<(BTreeSet<NodeKey>, bool)>,
    /// The last region that the last plan looked at. `None`: it looked at all of them.
    looked_at: Option<(NodeKey, RegionId)>,
    /// While the store refuses, the attempts become fewer.
    pause: Pause,
    /// Regions whose route was not what it should be, each committed by itself: they must not keep others from moving.
    apart: BTreeMap<RegionId, Pause>,
    /// Regions that are not failed over until then, because an operator is accepting their loss.
    held: BTreeMap<RegionId, BootTime>,
    report_at: BootTime,
    /// Storages that were reported as missing, until no region waits any more.
    missing: BTreeSet<String>,
    /// For each cluster, where the regions of its groups are. Counting them for each plan would make a failover quadratic.
    groups: BTreeMap<ClusterId, CountedGroups>,
    /// Why regions of lost nodes wait; not all of them where there are many.
    pub(super) waiting: Vec<(RegionId, String)>,
}

/// The regions of each group by node, including the takeovers that began since they were counted.
struct CountedGroups {
    groups: BTreeMap<String, Group>,
    expires_at: BootTime,
}

impl CountedGroups {
    /// Takes the cluster's count out of the loop's state, or counts again if it has expired.
    fn take(control: &mut Control, cluster: ClusterId, now: BootTime) -> CountedGroups {
        if let Some(counted) =
            control.failover.groups.remove(&cluster).filter(|counted| now < counted.expires_at)
        {
            return counted;
        }
        let regions: usize = control.leader.nodes().iter().map(|entry| entry.regions.len()).sum();
        let lifetime = GROUPS_KEPT_PER_REGION.saturating_mul(u32::try_from(regions).unwrap_or(u32::MAX));
        CountedGroups { groups: count_groups(control, cluster, |_| true), expires_at: now + lifetime }
    }

    fn moved(&mut self, label: &str, change: &RouteChange) {
        let Some(group) = self.groups.get_mut(label) else { return };
        super::explain::leave(group, change.from.id);
        let held = group.entry(change.to.id).or_default();
        *held = held.saturating_add(1);
    }
}

impl Failover {
    /// Regions that are being failed over.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// They themselves.
    pub fn regions(&self) -> impl Iterator<Item = RegionId> {
        self.in_flight.iter().copied()
    }

    /// Whether this one is.
    pub fn is_in_flight(&self, region: RegionId) -> bool {
        self.in_flight.contains(&region)
    }

    /// Regions on their way to this node.
    pub fn incoming(&self, node: &NodeKey) -> usize {
        self.incoming.get(node).copied().unwrap_or_default()
    }

    /// Holds the failover of a region until this time.
    pub(super) fn hold(&mut self, region: RegionId, now: BootTime, until: BootTime) {
        self.held.retain(|_, until| *until > now);
        self.held.insert(region, until);
    }

    /// An operator has changed what regions wait for.
    pub fn plan_anew(&mut self) {
        self.waiting.clear();
        self.begun_with = None;
    }

    fn forget(&mut self, change: &RouteChange) {
        self.in_flight.remove(&change.region);
        if let Some(count) = self.incoming.get_mut(&change.to) {
            *count = count.saturating_sub(1);
        }
        self.incoming.retain(|_, count| *count > 0);
    }

    /// Whether a region may be looked at: one that failed by itself rests.
    fn is_due(&self, region: RegionId, now: BootTime) -> bool {
        self.apart.get(&region).is_none_or(|pause| pause.until() <= now)
            && self.held.get(&region).is_none_or(|until| *until <= now)
    }
}

/// A batch has ended.
#[derive(Debug)]
pub struct Done {
    batch: Vec<RouteChange>,
    outcome: Result<i64, RelocateError>,
}

/// Plans and begins what may be begun now.
pub(super) fn turn(control: &mut Control, now: BootTime) {
    if now >= control.failover.report_at {
        control.failover.report_at = now + REPORT;
        control.leader.report_unserved(now);
        control.leader.report_left_out(now);
    }
    let mut gone = control.fleet.gone.clone();
    gone.extend(control.leader.nodes().unserving_nodes());
    if gone.is_empty() {
        control.failover.waiting.clear();
        (control.failover.begun_with, control.failover.looked_at) = (None, None);
        control.failover.apart.clear();
        control.failover.groups.clear();
        for storage in std::mem::take(&mut control.failover.missing) {
            control.leader.metrics().found.clear(Kind::StorageMissing, &storage);
        }
        return;
    }
    if now < control.failover.pause.until() {
        return;
    }
    let verdict = control.brake.verdict(control.failover.in_flight(), now);
    let begins_with = (gone, matches!(verdict, Verdict::Paused { .. }));
    let changed = control.failover.begun_with.as_ref() != Some(&begins_with);
    if !changed && now < control.failover.plan_at {
        return;
    }
    if control.failover.looked_at.is_none() {
        control.failover.waiting.clear();
    }
    control.failover.plan_at = now + AGAIN;
    if !control.orders.maintenance() {
        plan_some(control, &begins_with.0, &verdict, now);
    }
    control.failover.begun_with = Some(begins_with);
}

/// Looks at as many regions as may be begun with, and at a few more, which say why they wait: what a plan costs does not grow with
/// the regions that are left. The next one goes on behind them.
fn plan_some(control: &mut Control, gone: &BTreeSet<NodeKey>, verdict: &Verdict, now: BootTime) {
    let mut room = MOST_WAITING.saturating_add(match verdict {
        Verdict::Paused { .. } => 0,
        Verdict::Proceed { at_most } | Verdict::ReapedOnly { at_most, .. } => *at_most,
    });
    let begin = control.failover.looked_at.take();
    let nodes = gone.iter().filter(|node| begin.is_none_or(|(last, _)| **node >= last));
    let mut clusters: BTreeMap<ClusterId, Vec<Lost>> = BTreeMap::new();
    for key in nodes {
        let after = begin.filter(|(last, _)| last == key).map(|(_, region)| region);
        let Some(lost) = copy(control, key, after, room, now) else { continue };
        room = room.saturating_sub(lost.regions.len());
        let last = lost.regions.last().map(|last| (*key, last.region));
        clusters.entry(key.cluster).or_default().push(lost);
        if room == 0 {
            control.failover.looked_at = last;
            control.failover.plan_at = now;
            break;
        }
    }
    if begin.is_some() && control.failover.looked_at.is_none() {
        // The end was reached: the next plan begins at the beginning.
        control.failover.plan_at = now;
    }
    for (cluster, lost) in clusters {
        in_cluster(control, cluster, &lost, verdict, now);
    }
}

fn in_cluster(control: &mut Control, cluster: ClusterId, lost: &[Lost], verdict: &Verdict, now: BootTime) {
    let held: Vec<Vec<Held<'_>>> =
        lost.iter().map(|lost| lost.regions.iter().map(Copied::held).collect()).collect();
    let gone: Vec<Gone<'_>> = lost
        .iter()
        .zip(&held)
        .map(|(lost, regions)| Gone {
            node: lost.key.id,
            health: lost.health,
            holder: lost.holder,
            certificate: lost.certificate,
            regions,
        })
        .collect();
    let candidates = candidates(control, cluster, now);
    let has_groups = lost.iter().flat_map(|lost| &lost.regions).any(|region| region.group.is_some());
    let mut counted = has_groups.then(|| CountedGroups::take(control, cluster, now));
    let no_groups = BTreeMap::new();
    let restarting = control.orders.restarting(cluster, now);
    let situation = Situation {
        gone: &gone,
        grant_wait: control.leader.timing().grant_wait(),
        old_leases_expired_at: control.leader.leadership().old_leases_expired_at(),
        storages_refuse: control.leader.leadership().fencing().is_relied_on(),
        verdict,
        restarting: &restarting,
        candidates: &candidates,
        groups: counted.as_ref().map_or(&no_groups, |counted| &counted.groups),
    };
    let Plan { mut takeovers, stays } = plan(&situation, now);
    for stay in &stays {
        if let Why::MayBeWritten { until, .. } = &stay.why {
            control.failover.plan_at = control.failover.plan_at.min(*until);
        }
        takeovers.extend(led_again(control, cluster, stay, now));
        if control.failover.waiting.len() < MOST_WAITING {
            control.failover.waiting.push((stay.region, stay.why.describe(now).to_string()));
        }
        if let Why::NoData { storage } = stay.why {
            let (node, region) = (NodeKey::datanode(cluster, stay.node), stay.region);
            let what =
                format!("region {region} of {node}, and perhaps others, wait for a datanode that has it");
            let storage = format!("storage {storage}");
            control.leader.found(Kind::StorageMissing, &storage, &what, now);
            control.failover.missing.insert(storage);
        }
    }
    let begun: Vec<(RouteChange, String)> =
        takeovers.iter().filter_map(|takeover| withhold(&control.leader, cluster, lost, takeover)).collect();
    if let Some(counted) = &mut counted {
        for (change, _) in &begun {
            if let Some(label) =
                planned(lost, change.from.id, change.region).and_then(|(_, it)| it.group.as_deref())
            {
                counted.moved(label, change);
            }
        }
    }
    control.failover.groups.extend(counted.map(|counted| (cluster, counted)));
    let is_apart = |change: &(RouteChange, String)| control.failover.apart.contains_key(&change.0.region);
    let (apart, together): (Vec<_>, Vec<_>) = begun.into_iter().partition(is_apart);
    for batch in together.chunks(BATCH).chain(apart.chunks(1)) {
        begin(control, batch);
    }
}

/// A region that its node gave up, and that nobody else can have.
fn led_again(control: &Control, cluster: ClusterId, stay: &Stay<'_>, now: BootTime) -> Option<Takeover> {
    if !matches!(stay.why, Why::NoData { .. } | Why::NoNode) {
        return None;
    }
    let entry = control.leader.nodes().get(&NodeKey::datanode(cluster, stay.node))?;
    let failure = entry.failure(stay.region).filter(|failure| now.since(failure.since) >= RETRY)?;
    entry.given_up(stay.region)?;
    let epoch = failure.epoch.next();
    let by = ReleaseReason::Stopped;
    (epoch > failure.epoch).then_some(Takeover {
        region: stay.region,
        from: stay.node,
        to: stay.node,
        epoch,
        by,
    })
}

/// Finds a region and its node as the plan saw them.
fn planned(lost: &[Lost], node: NodeId, region: RegionId) -> Option<(&Lost, &Copied)> {
    let lost = lost.iter().find(|lost| lost.key.id == node)?;
    let at = lost.regions.binary_search_by_key(&region, |copied| copied.region).ok()?;
    Some((lost, lost.regions.get(at)?))
}

/// Keeps the region from its node. `None` where it was granted since the plan looked at it, or is not there any more.
fn withhold(
    leader: &Leader,
    cluster: ClusterId,
    lost: &[Lost],
    takeover: &Takeover,
) -> Option<(RouteChange, String)> {
    let (lost, planned) = planned(lost, takeover.from, takeover.region)?;
    let mut entry = leader.nodes().get_mut(&lost.key)?;
    let present = Copied::of(leader, &entry, takeover.region, entry.regions.get(&takeover.region)?);
    if present != *planned || entry.holder.current() != lost.holder {
        return None;
    }
    entry.regions.withhold(takeover.region);
    let change = RouteChange {
        region: takeover.region,
        from: lost.key,
        at: planned.epoch,
        to: NodeKey::datanode(cluster, takeover.to),
        epoch: takeover.epoch,
        data: Data::Stays,
    };
    let why = match planned.unserved {
        Some(unserved) => format!("{unserved}; {}", takeover.by),
        None => takeover.by.to_string(),
    };
    Some((change, why))
}

fn begin(control: &mut Control, batch: &[(RouteChange, String)]) {
    let trusted_until = control.leader.clock().now() + ports::TRUST;
    for (change, _) in batch {
        let nodes = control.leader.nodes();
        let by_silence = nodes.get(&change.from).is_some_and(|from| matches!(from.port, Port::Silent(_)));
        if let Some(mut to) = nodes.get_mut(&change.to) {
            to.taken_over.insert(change.region, change.from);
            if by_silence {
                to.trusted_until = trusted_until;
            }
        }
        control.failover.in_flight.insert(change.region);
        let incoming = control.failover.incoming.entry(change.to).or_default();
        *incoming = incoming.saturating_add(1);
    }
    let told = |(change, why): &(RouteChange, String)| StoredEvent {
        cause_id: control
            .leader
            .nodes()
            .get(&change.from)
            .and_then(|from| from.lost_event)
            .unwrap_or_default(),
        ..event::region_failed_over(change, why)
    };
    let events = batch.iter().map(told).collect();
    let batch: Vec<RouteChange> = batch.iter().map(|(change, _)| *change).collect();
    let (leader, mailbox) = (Arc::clone(&control.leader), Arc::clone(&control.mailbox));
    control.work.spawn(async move {
        let too_early = carried(Rule::ToldAfterCommit, false, || true);
        if too_early {
            announce(&leader, &mailbox, &batch);
        }
        let outcome = leader.change_routes(&batch, Vec::new(), events).await;
        if outcome.is_ok() && !too_early {
            announce(&leader, &mailbox, &batch);
        }
        if outcome.is_ok() {
            wait_for_targets(&leader, &batch).await;
        }
        super::Done::Failover(Done { batch, outcome })
    });
}

/// Waits until the targets of a batch keep up. The batch stays in flight meanwhile, which holds back the next ones.
async fn wait_for_targets(leader: &Leader, batch: &[RouteChange]) {
    let targets: BTreeSet<NodeKey> = batch.iter().map(|change| change.to).collect();
    let lags =
        |node: &NodeKey| leader.nodes().get(node).is_some_and(|entry| entry.regions.unopened() > MAX_BACKLOG);
    let deadline = tokio::time::Instant::now() + BACKLOG_TIMEOUT;
    while targets.iter().any(lags) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(BACKLOG_POLL).await;
    }
}

/// Tells the nodes what they have got; whatever is lost here is repeated with a heartbeat.
pub(super) fn announce(leader: &Leader, mailbox: &HeartbeatMailbox, batch: &[RouteChange]) {
    let mut by_node: BTreeMap<NodeKey, Vec<Reported>> = BTreeMap::new();
    for change in batch {
        let opened = Reported { region: change.region, epoch: change.epoch };
        by_node.entry(change.to).or_default().push(opened);
    }
    for (node, regions) in by_node {
        leader.tell_to_open(mailbox, &node, &regions);
    }
}

/// A batch has ended.
pub(super) fn done(control: &mut Control, done: Done) {
    let Done { batch, outcome } = done;
    for change in &batch {
        control.failover.forget(change);
    }
    let now = control.leader.clock().now();
    match outcome {
        Ok(_) => {
            control.failover.pause.over();
            for change in &batch {
                control.failover.apart.remove(&change.region);
            }
            control.leader.count_failovers(batch.len());
            let from = listed(batch.iter().map(|change| change.from.id).collect::<BTreeSet<_>>());
            let to = listed(batch.iter().map(|change| change.to.id).collect::<BTreeSet<_>>());
            let regions = counted(batch.len(), "region");
            tracing::info!(term = %control.leader.term(), "{regions} of datanode {from} moved to datanode {to}");
            procedures::routes_changed(control, &batch);
        }
        Err(error) => {
            tracing::warn!(term = %control.leader.term(), %error, regions = batch.len(), "a failover was not done; it is planned anew");
            control.failover.groups.clear();
            for change in &batch {
                control.leader.nodes().withhold(&change.from, change.region, false);
            }
            match error {
                // One record was not what it should be. Which one is known by now, but whether that helps is not.
                RelocateError::Moved(_) | RelocateError::Commit(CommitError::Conflict { .. }) => {
                    for change in &batch {
                        let pause = control.failover.apart.entry(change.region).or_default();
                        if batch.len() == 1 {
                            pause.failed(now);
                        }
                    }
                }
                _ => control.failover.pause.failed(now),
            }
        }
    }
    // The next ones, or the same again; a node that has lost its last region is not gone any more.
    control.leader.control().wake();
    control.failover.begun_with = None;
}

/// A node that is gone, or lives and cannot lead some of its regions, copied out of what the leader knows of it.
struct Lost {
    key: NodeKey,
    health: Health,
    holder: Option<Incarnation>,
    certificate: Option<Certificate>,
    /// In the order of ids.
    regions: Vec<Copied>,
}

/// One of its regions.
///
/// What a plan of failovers has to know: the regions in question, copied out of what the leader knows, and the nodes that could have
/// them.
#[derive(PartialEq, Default)]
pub struct Copied {
    region: RegionId,
    epoch: Epoch,
    group: Option<Arc<str>>,
    storage: Arc<str>,
    range: bool,
    zones: Vec<String>,
    last_grant: Option<BootTime>,
    stopped: Option<Tenure>,
    unserved: Option<Unserved>,
}

impl Copied {
    /// What the plan has to know of a region.
    pub fn of(leader: &Leader, node: &Node, id: RegionId, region: &Region) -> Copied {
        Copied {
            region: id,
            epoch: region.epoch,
            group: region.group().cloned(),
            storage: node.storage_of(id).into(),
            range: region.range().is_some(),
            zones: leader.zones_of(region),
            last_grant: last_grant(node, id),
            stopped: node.given_up(id),
            unserved: node.unserved(id),
        }
    }

    /// The same of a region of this node. One that is not there needs nothing.
    pub fn on(leader: &Leader, node: &NodeKey, id: RegionId) -> Copied {
        let entry = leader.nodes().get(node);
        entry
            .and_then(|entry| Some(Copied::of(leader, &entry, id, entry.regions.get(&id)?)))
            .unwrap_or_default()
    }

    /// What it needs of its next node.
    pub fn needs(&self) -> Needs<'_> {
        Needs::new(&self.storage, self.group.as_deref().unwrap_or_default(), self.range, &self.zones)
    }

    /// As [`plan`] takes it.
    pub fn held(&self) -> Held<'_> {
        Held {
            region: self.region,
            epoch: self.epoch,
            group: self.group.as_deref(),
            last_grant: self.last_grant,
            stopped: self.stopped,
            fenced: None,
            storage: &self.storage,
            range: self.range,
            zones: &self.zones,
            unserved: self.unserved,
        }
    }
}

/// What the plan has to know of a node: so many of its regions at most, behind this one, without those that something else is
/// moving. Of a living node those alone that it cannot lead.
fn copy(
    control: &Control,
    key: &NodeKey,
    after: Option<RegionId>,
    most: usize,
    now: BootTime,
) -> Option<Lost> {
    let listening = control.leader.nodes().listening();
    let entry = control.leader.nodes().get(key)?;
    let health = control.leader.nodes().health(&entry, &listening, now);
    // It may have come back since it was counted.
    let is_gone = entry.is_dead() || matches!(health, Health::Lost { .. });
    let is_free = |region: &RegionId| {
        !control.failover.is_in_flight(*region)
            && !control.procedures.claims_route(*region)
            && control.failover.is_due(*region, now)
    };
    let copied = |id: &RegionId| Some(Copied::of(&control.leader, &entry, *id, entry.regions.get(id)?));
    let regions: Vec<Copied> = if is_gone {
        let behind = entry.regions.iter_after(after).map(|(id, _)| id);
        behind.filter(|id| is_free(id)).take(most).filter_map(copied).collect()
    } else {
        let unserved: BTreeSet<RegionId> = entry.unserved_regions().collect();
        let behind = unserved.iter().filter(|id| after.is_none_or(|after| **id > after));
        behind.filter(|id| is_free(id)).take(most).filter_map(copied).collect()
    };
    Some(Lost {
        key: *key,
        health,
        holder: entry.holder.current(),
        certificate: entry.certificate.as_deref().copied(),
        regions,
    })
}

/// The nodes of a cluster with what operators want of them and what is on its way to and from them.
pub fn candidates(control: &Control, cluster: ClusterId, now: BootTime) -> Vec<Candidate> {
    let mut candidates = control.leader.nodes().candidates(cluster, now);
    for candidate in &mut candidates {
        let known = control.scheduling(&NodeKey::datanode(cluster, candidate.node), now);
        (candidate.incoming, candidate.outgoing) = (known.incoming, known.outgoing);
        candidate.scheduling = known.state;
        candidate.is_restarting = known.restarting_until.is_some();
    }
    candidates
}

/// Where the regions of these groups are.
pub fn groups(control: &Control, cluster: ClusterId, labels: &BTreeSet<&str>) -> BTreeMap<String, Group> {
    if labels.is_empty() {
        return BTreeMap::new();
    }
    count_groups(control, cluster, |label| labels.contains(label))
}

/// Walks all regions of a cluster, and counts those of the wanted groups by node.
pub fn count_groups(
    control: &Control,
    cluster: ClusterId,
    is_wanted: impl Fn(&str) -> bool,
) -> BTreeMap<String, Group> {
    let mut groups: BTreeMap<String, Group> = BTreeMap::new();
    for entry in control.leader.nodes().iter().filter(|entry| entry.key().cluster == cluster) {
        #[cfg(test)]
        WALKED.set(WALKED.get() + entry.regions.len());
        let mut on_node: BTreeMap<&str, usize> = BTreeMap::new();
        let labels = entry.regions.values().filter_map(|region| region.group().map(|group| &**group));
        for label in labels.filter(|label| is_wanted(label)) {
            let held = on_node.entry(label).or_default();
            *held = held.saturating_add(1);
        }
        for (label, held) in on_node {
            groups.entry(label.to_owned()).or_default().insert(entry.key().id, held);
        }
    }
    groups
}

#[cfg(test)]
thread_local! {
    /// The regions that [`count_groups`] has walked on this thread.
    pub(super) static WALKED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}
