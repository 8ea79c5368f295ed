//! Rounds of what goes wrong at the worst moment: the leader ends in the middle of a procedure; half of the datanodes are
//! cut off at once.

use std::time::Duration;

use metasrv_proto::admin::MigrateRegionRequest;
use metasrv_tests::wait::now;
use metasrv_tests::workload::{busiest, moved};
use rand::RngExt as _;

use super::RegionFault;
use super::planned::any_move;
use super::round::{Measured, QUIET};
use super::trial::Trial;
use crate::REASON;
use crate::world::outage::{Outage, Target};

/// Time between two puts to each region that is affected.
const PACE: Duration = Duration::from_millis(20);

/// The leader ends within this time after the procedure was asked for, in milliseconds. A migration takes less.
const MOMENT_MS: u64 = 80;

/// Of so many rounds one kills the leader in the middle of a failover, the others in that of a migration.
const FAILOVER_EVERY: usize = 3;

/// Regions that are moved in one round: their steps differ when the leader ends.
const MOVES: usize = 4;

/// Time between two questions whether failovers go on.
const LOOK: Duration = Duration::from_millis(250);

/// Begins a procedure, kills the leader at a random moment of it, and waits until everything is whole again.
pub async fn kill_the_leader(trial: &mut Trial, round: usize) -> Result<Measured, String> {
    let leader = trial.settle().await?;
    let before = trial.routes().await?;
    let (node, on_node) = busiest(&before);
    let is_failover = round.is_multiple_of(FAILOVER_EVERY);
    let moves: Vec<(u64, u64)> = (0..MOVES).filter_map(|_| any_move(trial, &before)).collect();
    let affected: Vec<u64> = match is_failover {
        true => on_node.keys().copied().collect(),
        false => moves.iter().map(|(region, _)| *region).collect(),
    };
    trial.writers.focus(&affected, PACE);
    tokio::time::sleep(QUIET).await;
    trial.writers.begin_round(&affected);
    let moment = Duration::from_millis(rand::rng().random_range(0..=MOMENT_MS));
    let began = now();
    if is_failover {
        trial.process(Target::Datanode(node))?.kill_child()?;
    } else {
        for (region, target) in moves {
            let mut operations = trial.replicas[leader.replica].operations();
            let reason = REASON.to_owned();
            let request = MigrateRegionRequest { region_id: region, to_node: Some(target), reason };
            // The leader may be gone before it answers: whether the procedure began is found out below.
            tokio::spawn(async move { operations.migrate_region(request).await.is_ok() });
        }
    }
    tokio::time::sleep(moment).await;
    trial.fail(Target::Replica(leader.replica), Outage::Kill)?;
    let mut measured = Measured::new(RegionFault::ProcedureLeaderKill);
    if trial.wait_for_procedures().await.is_err() {
        let left = trial.procedures().await?;
        measured.unfinished = left.len();
        measured.findings.extend(left.iter().map(|procedure| format!("unfinished: {procedure:?}")));
    }
    let epochs = on_node.into_iter().filter(|_| is_failover);
    trial.writers.written(&epochs.collect()).await?;
    trial.writers.written(&affected.iter().map(|region| (*region, 0)).collect()).await?;
    measured.took = now().since(began);
    measured.gaps = trial.writers.gaps(&affected);
    trial.heal(Target::Replica(leader.replica), Outage::Kill).await?;
    trial.writers.relax();
    if measured.unfinished == 0 {
        trial.settle().await?;
    }
    measured.findings.extend(trial.findings().await?);
    let after = trial.routes().await?;
    measured.moved = moved(&before, &after, |region| affected.contains(&region));
    measured.lost = trial.read_back(&trial.writers.regions()).await?;
    Ok(measured)
}

/// Cuts off half of the datanodes: nothing may be failed over, and nothing may be moved when they are back.
pub async fn cut_off_half(trial: &mut Trial) -> Result<Measured, String> {
    trial.settle().await?;
    let before = trial.routes().await?;
    let cut: Vec<u64> = trial.ids().into_iter().take(trial.datanodes.len() / 2).collect();
    let affected: Vec<u64> =
        before.iter().filter(|(_, (node, _))| cut.contains(node)).map(|(region, _)| *region).collect();
    trial.writers.begin_round(&affected);
    let began = now();
    for id in &cut {
        trial.fail(Target::Datanode(*id), Outage::Cut)?;
    }
    let hold = RegionFault::HalfBlackhole.hold(trial.quick);
    let mut said = None;
    while now().since(began) < hold {
        tokio::time::sleep(LOOK).await;
        if let Ok(failover) = trial.meta.operations().failover(0).await
            && failover.verdict == "hold"
            && !failover.why.is_empty()
        {
            said.get_or_insert(failover.why);
        }
    }
    for id in &cut {
        trial.heal(Target::Datanode(*id), Outage::Cut).await?;
    }
    let healed = now();
    trial.writers.written(&affected.iter().map(|region| (*region, 0)).collect()).await?;
    let took = now().since(healed);
    let gaps = trial.writers.gaps(&affected);
    trial.settle().await?;
    let after = trial.routes().await?;
    let lost = trial.read_back(&trial.writers.regions()).await?;
    let moved = moved(&before, &after, |_| false);
    Ok(Measured { gaps, took, moved, lost, said, ..Measured::new(RegionFault::HalfBlackhole) })
}
