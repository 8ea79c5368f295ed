//! One round: injects a fault, heals it, waits for the recovery, and measures the cost.
//!
//! | faults | where |
//! | --- | --- |
//! | a datanode ends or is cut off, alone or with the leader | here |
//! | a migration, a drain | `planned.rs` |
//! | the leader ends while a procedure is under way; half of the datanodes are cut off | `unplanned.rs` |
//! | everything is slow and nothing ends | `load.rs` |
//! | etcd is away, then all of metasrv | `outage.rs` |

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_tests::wait::now;
use metasrv_tests::workload::reader::{Readers, Reads};
use metasrv_tests::workload::{busiest, moved};

use super::period::{Observed, Period, control};
use super::trial::Trial;
use super::{RegionFault, late, load, outage, planned, unplanned};
use crate::world::outage::{Outage, Target};

/// Interval between puts to a region that is about to lose its node. It resolves a pause of 500 ms, and fifty writers at this
/// pace do not overload the machine.
const PACE: Duration = Duration::from_millis(20);

/// Pause before a fault, in which the writers reach their pace.
pub const QUIET: Duration = Duration::from_millis(700);

/// About as long as the stop of one datanode takes.
const ONE_STOP: Duration = Duration::from_secs(1);

/// The measurements of a round.
#[derive(Clone, PartialEq, Debug)]
pub struct Measured {
    /// The fault.
    pub fault: RegionFault,
    /// For each region that was affected, the longest time between two acknowledged puts.
    pub gaps: Vec<Duration>,
    /// The longest one in a time of the same length before, without the fault; zero where that was not measured.
    pub without: Duration,
    /// The longest stall of a processor while the gaps were measured, if stalls were recorded.
    pub stall: Option<Duration>,
    /// The longest gap of as many writers in about as long a time without a fault. It is shown beside the figure, and never subtracted.
    pub control: Option<Duration>,
    /// What the fault added to the longest time between two strict reads of any region; zero where that was not measured.
    pub read_gap: Duration,
    /// Strict reads, and those that missed a put.
    pub reads: Reads,
    /// From the beginning until it was over: the regions written to elsewhere, or the procedure ended.
    pub took: Duration,
    /// Procedures that neither finished nor were undone.
    pub unfinished: usize,
    /// What a check of the store found.
    pub findings: Vec<String>,
    /// Regions on another node than before, without a reason.
    pub moved: usize,
    /// Regions that moved twice within a minute while nothing had ended.
    pub moved_again: usize,
    /// Acknowledged puts that are not there.
    pub lost: Vec<String>,
    /// A note for the report: the leader's reason for holding failovers back, or the duration of a drain.
    pub said: Option<String>,
}

impl Measured {
    /// Creates the empty measurements of a new round.
    pub fn new(fault: RegionFault) -> Measured {
        Measured {
            fault,
            gaps: Vec::new(),
            without: Duration::ZERO,
            stall: None,
            control: None,
            read_gap: Duration::ZERO,
            reads: Reads::default(),
            took: Duration::ZERO,
            unfinished: 0,
            findings: Vec::new(),
            moved: 0,
            moved_again: 0,
            lost: Vec::new(),
            said: None,
        }
    }

    /// The longest gap of any region.
    pub fn worst(&self) -> Duration {
        self.gaps.iter().copied().max().unwrap_or_default()
    }

    /// What the fault added to it.
    pub fn added(&self) -> Duration {
        self.worst().saturating_sub(self.without)
    }
}

/// Rounds by their fault.
pub type Rounds = BTreeMap<RegionFault, Vec<Measured>>;

/// A leader that is younger takes no silent datanode for lost before its leases are over, nor one that got regions of another so lately.
const TRUST: Duration = Duration::from_secs(61);

/// Runs a round. The world has recovered before and after it.
pub(super) async fn run(trial: &mut Trial, fault: RegionFault, round: usize) -> Result<Measured, String> {
    match fault {
        RegionFault::Migrate => planned::migrate(trial).await,
        RegionFault::Drain => planned::drain(trial).await,
        RegionFault::RollingRestart => planned::restart_all(trial).await,
        RegionFault::ProcedureLeaderKill => unplanned::kill_the_leader(trial, round).await,
        RegionFault::HalfBlackhole => unplanned::cut_off_half(trial).await,
        RegionFault::FencedLoad => load::slow_everything_down(trial).await,
        RegionFault::Outage => outage::end_the_control_plane(trial, round).await,
        RegionFault::WorkerKill => lose_a_node(trial, fault, None).await,
        RegionFault::Stop => lose_a_node(trial, fault, Some(Outage::Terminate)).await,
        RegionFault::FencedHang => lose_a_node(trial, fault, Some(Outage::Pause)).await,
        RegionFault::LeaseCut | RegionFault::FencedCut => lose_a_node(trial, fault, Some(Outage::Cut)).await,
        RegionFault::LeaseKill
        | RegionFault::LeaseKillWithLeader
        | RegionFault::NodeKill
        | RegionFault::NodeAndLeaderKill => lose_a_node(trial, fault, Some(Outage::Kill)).await,
    }
}

/// Fails the busiest datanode until its regions are written to elsewhere. Without an outage, kills only its worker.
async fn lose_a_node(
    trial: &mut Trial,
    fault: RegionFault,
    outage: Option<Outage>,
) -> Result<Measured, String> {
    let term = trial.settle().await?.term;
    if fault.replaces_the_living() && !trial.quick {
        let replaced = trial.last_replacement.filter(|(under, _)| *under == term);
        let passed = replaced.map_or(Duration::ZERO, |(_, at)| now().since(at));
        tokio::time::sleep(TRUST.saturating_sub(passed)).await;
    }
    let leader = trial.settle().await?;
    let before = trial.routes().await?;
    let (victim, epochs) = busiest(&before);
    let regions: Vec<u64> = epochs.keys().copied().collect();
    let readers = match fault.replaces_the_living() {
        true => Some(Readers::start(&trial.writers).await?),
        false => None,
    };
    trial.writers.focus(&regions, PACE);
    tokio::time::sleep(QUIET).await;
    let control = match fault {
        RegionFault::Stop => Some(control(&trial.writers, &regions, fault, ONE_STOP).await),
        _ => None,
    };
    let period = Period::begin(&trial.writers, &regions, fault);
    let began = period.began;
    let (node, leader_process) =
        (Target::Datanode(victim), fault.takes_the_leader().then_some(Target::Replica(leader.replica)));
    match outage {
        Some(outage) => trial.fail(node, outage)?,
        None => trial.process(node)?.kill_child()?,
    }
    leader_process.map_or(Ok(()), |target| trial.fail(target, Outage::Kill))?;
    trial.writers.written(&epochs).await?;
    let took = now().since(began);
    if fault.replaces_the_living() {
        trial.last_replacement = Some((leader.term, now()));
        tokio::time::sleep(late::ALONE).await;
    }
    if outage == Some(Outage::Cut) {
        tokio::time::sleep((began + fault.hold(trial.quick)).since(now())).await;
    }
    let mut late = None;
    match outage {
        Some(outage) if fault.replaces_the_living() => {
            late = Some(late::heal(trial, victim, outage, &epochs).await?)
        }
        Some(outage) => drop(trial.heal(node, outage).await?),
        None => {}
    }
    if let Some(target) = leader_process {
        trial.heal(target, Outage::Kill).await?;
    }
    let Observed { gaps, stall, .. } = period.end(&trial.writers);
    trial.writers.relax();
    trial.settle().await?;
    let after = trial.routes().await?;
    let mut lost = trial.read_back(&trial.writers.regions()).await?;
    let mut reads = readers.map(Readers::stop).unwrap_or_default();
    let said = late.map(|late| {
        lost.extend(late.acknowledged);
        reads.add(late.reads);
        format!("when it went on it refused {} puts", late.refused)
    });
    let moved = moved(&before, &after, |region| epochs.contains_key(&region));
    Ok(Measured { gaps, stall, control, took, moved, lost, reads, said, ..Measured::new(fault) })
}
