//! Regions of keyspaces are split, moved and merged by load: [`metasrv_core::sharding`] says which, and here it is done.
//!
//! | when | what | where |
//! | --- | --- | --- |
//! | every 30 s | what is at work, and what operators want, is copied | in the loop |
//! | then | loads of regions are put in the order of their keys, and steps are chosen (`sharding/view.rs`) | beside it |
//! | then | steps are begun as if an operator had asked for them | in the loop |
//!
//! A step that fails is shown by `advise`, raises `sharding_fails`, and is retried after a pause (`sharding/outcomes.rs`).
//!
//! Nothing is stored, and a later leader begins anew: it looks on for two minutes before it does anything.

mod audit;
mod outcomes;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::failover_brake::Verdict;
use metasrv_core::id::{ClusterId, NodeId, RegionId};
use metasrv_core::sharding::{self as rules, Failures, Found, LeftAlone, Planned, ROUND, Step, Still, Why};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{Advice, AdviseRequest, AdviseResponse, AutoSharding};
use tokio::sync::oneshot;

use super::procedures::{self, At, Cut, Wanted, begin_migration};
use super::{Control, failover};
use crate::leader::{ControlError, KnownKeyspace, Piece, SetBy};
use audit::Audit;
use outcomes::Outcomes;
use view::{Cluster, Ground, look};

/// With more regions than this, a look takes longer than a thread of the streams should be kept from them.
const MANY: usize = 20_000;

/// What the loop knows of it.
pub struct Sharding {
    /// Time between two looks.
    round: Duration,
    /// When this leader began, by the clock of the rules.
    since: BootTime,
    look_at: BootTime,
    is_looking: bool,
    /// What is remembered of each cluster; it is away during a look.
    memory: Memory,
    /// What datanodes said meanwhile.
    found: Vec<(ClusterId, RegionId, Found, BootTime)>,
    latest: Latest,
    outcomes: Outcomes,
    audit: Audit,
}

type Memory = BTreeMap<ClusterId, rules::Sharding>;

/// What came of the last look.
#[derive(Default, Debug)]
pub struct Latest {
    /// In which cluster each keyspace is.
    keyspaces: BTreeMap<u64, ClusterId>,
    advice: BTreeMap<ClusterId, rules::Advice>,
}

/// The result of a background task of sharding.
#[derive(Debug)]
pub struct Done(Ended);

#[derive(Debug)]
enum Ended {
    Round(Round),
    /// A split or merge.
    Step(ClusterId, Planned, Result<(), ControlError>),
    Audit(audit::Findings),
}

impl From<Ended> for super::Done {
    fn from(ended: Ended) -> super::Done {
        super::Done::Sharding(Box::new(Done(ended)))
    }
}

/// The result of a round.
#[derive(Debug)]
struct Round {
    memory: Memory,
    latest: Latest,
    to_do: Vec<ToDo>,
}

/// A step with all that it takes.
#[derive(Debug)]
struct ToDo {
    cluster: ClusterId,
    what: What,
    planned: Planned,
}

#[derive(Debug)]
enum What {
    Split(Piece, At),
    Merge(Piece, Piece),
    Move(RegionId, NodeId),
}

impl Sharding {
    /// Of a leader that begins now and looks so often.
    pub fn new(round: Duration, now: BootTime) -> Sharding {
        let round = round.max(Duration::from_millis(1));
        Sharding {
            round,
            since: time_of_rules(round, now),
            look_at: now,
            is_looking: false,
            memory: Memory::new(),
            found: Vec::new(),
            latest: Latest::default(),
            outcomes: Outcomes::default(),
            audit: Audit::default(),
        }
    }

    /// What a datanode said when it was asked where a region can be split.
    pub fn found_bound(&mut self, cluster: ClusterId, region: RegionId, found: Found, now: BootTime) {
        self.found.push((cluster, region, found, time_of_rules(self.round, now)));
        if !self.is_looking {
            self.remember_found();
        }
    }

    fn remember_found(&mut self) {
        for (cluster, region, found, at) in std::mem::take(&mut self.found) {
            if let Some(memory) = self.memory.get_mut(&cluster) {
                memory.found_bound(region, found, at);
            }
        }
    }
}

/// The rules count by looks that are [`ROUND`] apart: where they are more frequent, time passes faster for them.
fn time_of_rules(round: Duration, now: BootTime) -> BootTime {
    let nanos = u128::from(now.as_nanos()).saturating_mul(ROUND.as_nanos());
    let nanos = nanos.checked_div(round.as_nanos()).and_then(|nanos| u64::try_from(nanos).ok());
    BootTime::from_nanos(nanos.unwrap_or(u64::MAX))
}

/// Begins a look when it is time.
pub(super) fn turn(control: &mut Control, now: BootTime) {
    audit::turn(control, now);
    outcomes::turn(control, now);
    if control.sharding.is_looking || now < control.sharding.look_at {
        return;
    }
    control.sharding.look_at = now + control.sharding.round;
    let keyspaces = control.leader.whole_keyspaces();
    if keyspaces.values().all(|keyspace| keyspace.settings.auto() == AutoSharding::Off) {
        control.sharding.memory.clear();
        control.sharding.latest = Latest::default();
        return;
    }
    control.sharding.is_looking = true;
    let ground = ground(control, keyspaces, now);
    let regions: usize = control.leader.nodes().iter().map(|entry| entry.regions.len()).sum();
    let looked = move || super::Done::from(Ended::Round(look(ground)));
    if regions > MANY {
        control.work.spawn_blocking(looked);
    } else {
        control.work.spawn(async move { looked() });
    }
}

/// What only the loop knows.
fn ground(control: &mut Control, keyspaces: Arc<BTreeMap<u64, KnownKeyspace>>, now: BootTime) -> Ground {
    let nodes = control.leader.nodes().iter();
    let clusters: BTreeSet<ClusterId> = nodes.map(|entry| entry.key().cluster).collect();
    let time = time_of_rules(control.sharding.round, now);
    let mut memory = std::mem::take(&mut control.sharding.memory);
    let since = control.sharding.since;
    let clusters = clusters.into_iter().map(|cluster| {
        let known = Cluster {
            candidates: failover::candidates(control, cluster, now),
            still: still(control, cluster, now),
            failures: control.sharding.outcomes.failures(cluster).cloned().unwrap_or_default(),
            memory: memory.remove(&cluster).unwrap_or_else(|| rules::Sharding::new(since)),
        };
        (cluster, known)
    });
    Ground {
        leader: Arc::clone(&control.leader),
        keyspaces,
        clusters: clusters.collect(),
        at_work: control.procedures.regions().chain(control.failover.regions()).collect(),
        now: time,
    }
}

/// Why nothing is to be done in a cluster now.
fn still(control: &Control, cluster: ClusterId, now: BootTime) -> Option<Still> {
    let proceeds =
        matches!(control.brake.verdict(control.failover.in_flight(), now), Verdict::Proceed { .. });
    let is_gone = control.fleet.gone.iter().any(|node| node.cluster == cluster);
    if control.orders.maintenance() {
        Some(Still::Maintenance)
    } else if !proceeds {
        Some(Still::Brake)
    } else if is_gone || control.failover.in_flight() > 0 {
        Some(Still::Failover)
    } else {
        control.procedures.drains_any(cluster).then_some(Still::Drain)
    }
}

/// Takes up the result of a background task.
pub(super) fn done(control: &mut Control, Done(ended): Done) {
    let now = control.leader.clock().now();
    match ended {
        Ended::Round(round) => begin_round(control, round, now),
        Ended::Step(cluster, planned, result) => {
            let outcome = if result.is_ok() { "done" } else { "refused" };
            control.leader.count_sharding(name(planned.step), outcome);
            outcomes::record(control, cluster, planned, result.map_err(|why| why.to_string()), now);
        }
        Ended::Audit(findings) => audit::done(control, findings, now),
    }
}

/// Begins the steps that a round has chosen.
fn begin_round(control: &mut Control, round: Round, now: BootTime) {
    let Round { memory, latest, to_do } = round;
    control.sharding.is_looking = false;
    control.sharding.memory = memory;
    control.sharding.remember_found();
    for advised in latest.advice.values().flat_map(|advice| &advice.advised) {
        control.leader.count_sharding(name(advised.step), "advised");
    }
    control.sharding.latest = latest;
    outcomes::forget_unneeded(control, now);
    for step in to_do {
        // An operator may have said something since.
        if still(control, step.cluster, now).is_none() {
            begin(control, step, now);
        }
    }
}

fn begin(control: &mut Control, ToDo { cluster, what, planned }: ToDo, now: BootTime) {
    let reason = format!("by load: {}", planned.why);
    match what {
        What::Split(piece, at) => {
            let (reply, answer) = oneshot::channel();
            procedures::split_piece(control, piece, Cut { at, by: SetBy::Load, reason }, reply, now);
            await_answer(control, cluster, planned, answer);
        }
        What::Merge(left, right) => {
            let (reply, answer) = oneshot::channel();
            procedures::merge_pieces(control, (left, right), reason, reply, now);
            await_answer(control, cluster, planned, answer);
        }
        What::Move(region, to) => {
            let wanted = Wanted { region, to: Some(to), reason: &reason, drain: None };
            match begin_migration(control, wanted, now) {
                Ok(id) => {
                    control.leader.count_sharding("move", "begun");
                    control.sharding.outcomes.follow_move(id, cluster, planned);
                }
                Err(why) => {
                    control.leader.count_sharding("move", "refused");
                    outcomes::record(control, cluster, planned, Err(why.to_string()), now);
                }
            }
        }
    }
}

/// Passes the answer to a split or merge back to the loop.
fn await_answer<T: Send + 'static>(
    control: &mut Control,
    cluster: ClusterId,
    planned: Planned,
    answer: oneshot::Receiver<Result<T, ControlError>>,
) {
    control.work.spawn(async move {
        let result = answer.await.unwrap_or(Err(ControlError::Ended));
        Ended::Step(cluster, planned, result.map(drop)).into()
    });
}

fn name(step: Step) -> &'static str {
    match step {
        Step::Split { .. } => "split",
        Step::Move { .. } => "move",
        Step::Merge { .. } => "merge",
    }
}

/// What is done next, or would be, and why not more.
///
/// # Errors
/// [`ControlError::NotFound`] where there is no such keyspace.
pub fn advise(
    control: &Control,
    request: &AdviseRequest,
    now: BootTime,
) -> Result<AdviseResponse, ControlError> {
    let keyspaces = control.leader.whole_keyspaces();
    let is_asked = |name: &str| request.keyspace.is_empty() || request.keyspace == name;
    let mut asked: Vec<_> = keyspaces.iter().filter(|(_, keyspace)| is_asked(&keyspace.name)).collect();
    if asked.is_empty() && !request.keyspace.is_empty() {
        return Err(ControlError::NotFound(format!("there is no keyspace {}", request.keyspace)));
    }
    asked.sort_unstable_by_key(|(_, keyspace)| &keyspace.name);
    let Sharding { latest, round, outcomes, .. } = &control.sharding;
    let now = time_of_rules(*round, now);
    let advice = asked.into_iter().flat_map(|(id, keyspace)| {
        let cluster = latest.keyspaces.get(id);
        let failures = cluster.and_then(|cluster| outcomes.failures(*cluster));
        let known = cluster.and_then(|cluster| latest.advice.get(cluster));
        let known = known.filter(|_| keyspace.settings.auto() != AutoSharding::Off);
        match known {
            Some(known) => of_keyspace(*id, &keyspace.name, known, failures, now),
            None if keyspace.settings.auto() == AutoSharding::Off => {
                vec![stands_still(&keyspace.name, "auto is off".to_owned())]
            }
            None => {
                let why =
                    format!("its loads were not looked at yet; that is done every {} s", round.as_secs_f64());
                vec![stands_still(&keyspace.name, why)]
            }
        }
    });
    Ok(AdviseResponse { advice: advice.collect() })
}

fn stands_still(keyspace: &str, why: String) -> Advice {
    Advice { keyspace: keyspace.to_owned(), action: "stands_still".to_owned(), why, ..Advice::default() }
}

fn of_keyspace(
    id: u64,
    keyspace: &str,
    advice: &rules::Advice,
    failures: Option<&Failures>,
    now: BootTime,
) -> Vec<Advice> {
    let still = advice.still.iter().map(|still| stands_still(keyspace, still.describe(now)));
    let failed =
        failures.into_iter().flat_map(Failures::iter).filter(|failure| failure.planned.keyspace == id);
    let failed = failed.map(|failure| Advice {
        action: "failed".to_owned(),
        why: failure.describe(now),
        ..of_step(keyspace, &failure.planned)
    });
    // A step counts as failed until an attempt succeeds.
    let has_failed = |planned: &Planned| failures.is_some_and(|failures| failures.contains(planned.step));
    let taken = advice.steps.iter().filter(|step| !has_failed(step)).map(|step| (step, true));
    let steps = taken.chain(advice.advised.iter().map(|step| (step, false)));
    let steps = steps.filter(|(step, _)| step.keyspace == id);
    let steps = steps.map(|(step, is_taken)| Advice { is_taken, ..of_step(keyspace, step) });
    let left_alone = advice.left_alone.iter().filter(|left| left.keyspace == id);
    let left_alone = left_alone.map(|left| {
        let LeftAlone { region, load, .. } = left;
        let (action, why) = ("left_alone".to_owned(), left.describe(now));
        let keyspace = keyspace.to_owned();
        Advice { keyspace, action, region_id: region.0, load: *load, why, ..Advice::default() }
    });
    failed.chain(still).chain(steps).chain(left_alone).collect()
}

fn of_step(keyspace: &str, planned: &Planned) -> Advice {
    let (region, merged, to) = match planned.step {
        Step::Split { region } => (region, 0, 0),
        Step::Move { region, to } => (region, 0, to.0),
        Step::Merge { left, right } => (left, right.0, 0),
    };
    Advice {
        keyspace: keyspace.to_owned(),
        action: name(planned.step).to_owned(),
        region_id: region.0,
        merged_region_id: merged,
        to_node: to,
        load: match planned.why {
            Why::Hot { load, .. } | Why::Uneven { load, .. } => load,
            Why::Idle { peak, .. } => peak,
            Why::Large { .. } => 0,
        },
        why: planned.why.to_string(),
        is_taken: false,
    }
}
