//! One round: the world is whole, a fault happens to regions, it is healed, the world is whole again; and what that cost.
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

use metasrv_core::time::BootTime;

use super::fault::RegionFault;
use super::period::{Observed, Period, control};
use super::reader::{Readers, Reads};
use super::world::RegionWorld;
use super::{late, load, outage, planned, unplanned};
use crate::chaos::network::Direction;
use crate::chaos::servers::Routes;
use crate::wait::now;

/// Time between two puts to a region that is about to lose its node: fine beside 500 ms, and fifty writers at this pace are
/// no load that would be measured instead.
const PACE: Duration = Duration::from_millis(20);

/// The writers are at their pace before anything happens.
pub const QUIET: Duration = Duration::from_millis(700);

/// About as long as the stop of one datanode takes.
const ONE_STOP: Duration = Duration::from_secs(1);

/// What a round cost.
#[derive(Clone, PartialEq, Debug)]
pub struct Measured {
    /// What happened.
    pub fault: RegionFault,
    /// For each region that was affected, the longest time between two acknowledged puts.
    pub gaps: Vec<Duration>,
    /// The longest one in a time of the same length before, without the fault; zero where that was not measured.
    pub without: Duration,
    /// The longest time for which a processor stood still while the gaps were measured. Absent: nobody looked.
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
    /// What was said of it: by the leader why failovers do not go on, or how long a drain takes. Absent: nothing was.
    pub said: Option<String>,
}

impl Measured {
    /// Of a round that began now, in which nothing was affected yet.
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

/// A datanode that was asked to end has ended by then.
pub const ENDS: Duration = Duration::from_secs(20);

/// Runs a round; the world is whole before and after.
///
/// # Errors
/// What did not come in time: the world did not recover, or a tool failed.
pub async fn run(world: &mut RegionWorld, fault: RegionFault, round: usize) -> Result<Measured, String> {
    match fault {
        RegionFault::WorkerKill
        | RegionFault::NodeKill
        | RegionFault::NodeBlackhole
        | RegionFault::NodeAndLeaderKill => lose_a_node(world, fault).await,
        RegionFault::Migrate => planned::migrate(world).await,
        RegionFault::Drain => planned::drain(world).await,
        RegionFault::RollingRestart => {
            world.rely_on_storages(true).await?;
            let measured = planned::restart_all(world).await?;
            world.rely_on_storages(false).await?;
            Ok(measured)
        }
        RegionFault::ProcedureLeaderKill => unplanned::kill_the_leader(world, round).await,
        RegionFault::HalfBlackhole => unplanned::cut_off_half(world).await,
        RegionFault::Stop
        | RegionFault::FencedKill
        | RegionFault::FencedKillWithLeader
        | RegionFault::FencedHang
        | RegionFault::FencedCut => {
            world.rely_on_storages(true).await?;
            let measured = lose_a_node(world, fault).await?;
            world.rely_on_storages(false).await?;
            Ok(measured)
        }
        RegionFault::FencedLoad => load::slow_everything_down(world).await,
        RegionFault::Outage => outage::end_the_control_plane(world, round).await,
    }
}

/// The regions that are on another node now, of those that should not be.
pub fn moved(before: &Routes, after: &Routes, may_move: impl Fn(u64) -> bool) -> usize {
    let has_moved = |(region, (node, _)): &(&u64, &(u64, u64))| {
        !may_move(**region) && after.get(*region).is_none_or(|(now_on, _)| now_on != node)
    };
    before.iter().filter(has_moved).count()
}

/// Reads back what was put to these regions, and what the datanodes noted.
///
/// # Errors
/// It cannot be read.
pub async fn read_back(world: &mut RegionWorld, regions: &[u64]) -> Result<Vec<String>, String> {
    let lost = world.writers.check(regions).await?;
    world.read_intervals()?;
    Ok(lost)
}

/// A datanode ends, or is cut off: its regions have to be written to elsewhere.
async fn lose_a_node(world: &mut RegionWorld, fault: RegionFault) -> Result<Measured, String> {
    let term = world.settle().await?.term;
    if fault.replaces_the_living() && !world.quick {
        let replaced = world.last_replacement.filter(|(under, _)| *under == term);
        let passed = replaced.map_or(Duration::ZERO, |(_, at)| now().since(at));
        tokio::time::sleep(TRUST.saturating_sub(passed)).await;
    }
    let leader = world.settle().await?;
    let before = world.servers.routes().await?;
    let (victim, epochs) = RegionWorld::busiest(&before);
    let regions: Vec<u64> = epochs.keys().copied().collect();
    let readers = match fault.replaces_the_living() {
        true => Some(Readers::start(&world.writers).await?),
        false => None,
    };
    world.writers.focus(&regions, PACE);
    tokio::time::sleep(QUIET).await;
    let control = match fault {
        RegionFault::Stop => Some(control(&world.writers, &regions, fault, ONE_STOP).await),
        _ => None,
    };
    let period = Period::begin(&world.writers, &regions, fault);
    let began = period.began;
    match fault {
        RegionFault::WorkerKill => world.datanode(victim)?.kill_worker()?,
        RegionFault::Stop => world.datanode(victim)?.ask_to_end(),
        RegionFault::FencedHang => world.datanode(victim)?.pause(),
        RegionFault::NodeBlackhole | RegionFault::FencedCut => {
            let place = world.datanode(victim)?.place.clone();
            world.servers.network.black_hole(&place, Direction::Both)?;
        }
        _ => world.datanode(victim)?.kill(),
    }
    if fault.takes_the_leader() {
        world.servers.replicas[leader.replica].kill();
    }
    world.writers.written(&epochs).await?;
    let took = now().since(began);
    let late = if fault.replaces_the_living() {
        world.last_replacement = Some((leader.term, now()));
        Some(late::go_on(world, fault, victim, &epochs, began).await?)
    } else {
        heal(world, fault, victim, began).await?;
        None
    };
    if fault.takes_the_leader() {
        world.servers.start_replica(leader.replica);
    }
    let Observed { gaps, stall, .. } = period.end(&world.writers);
    world.writers.relax();
    world.settle().await?;
    let after = world.servers.routes().await?;
    let mut lost = read_back(world, &world.writers.regions()).await?;
    let mut reads = readers.map(Readers::stop).unwrap_or_default();
    let said = late.map(|late| {
        lost.extend(late.acknowledged);
        reads.add(late.reads);
        format!("when it went on it refused {} puts", late.refused)
    });
    let moved = moved(&before, &after, |region| epochs.contains_key(&region));
    Ok(Measured { gaps, stall, control, took, moved, lost, reads, said, ..Measured::new(fault) })
}

async fn heal(
    world: &mut RegionWorld,
    fault: RegionFault,
    victim: u64,
    began: BootTime,
) -> Result<(), String> {
    match fault {
        // Its supervisor does it.
        RegionFault::WorkerKill => Ok(()),
        RegionFault::NodeBlackhole => {
            let left = fault.hold(world.quick).saturating_sub(now().since(began));
            tokio::time::sleep(left).await;
            let place = world.datanode(victim)?.place.clone();
            world.servers.network.heal(&place)
        }
        RegionFault::Stop => {
            world.datanode(victim)?.ended(ENDS).await;
            world.start_datanodes();
            Ok(())
        }
        _ => {
            world.start_datanodes();
            Ok(())
        }
    }
}
