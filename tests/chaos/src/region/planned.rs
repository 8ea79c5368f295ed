//! Rounds of what is planned: a migration of one region, and a drain of a whole node, both under constant writes.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_proto::admin::{CordonNodeRequest, DrainNodeRequest, MigrateRegionRequest};
use metasrv_tests::wait::{now, reach};
use metasrv_tests::workload::{Routes, busiest, moved};
use rand::RngExt as _;

use super::RegionFault;
use super::period::{Observed, Period, control};
use super::round::{Measured, QUIET};
use super::trial::Trial;
use crate::REASON;
use crate::world::outage::{Outage, Target};

/// Time between two puts to the one region that is moved.
const ONE: Duration = Duration::from_millis(2);

/// Time between two puts to each region of a node that is drained: fifty writers at twice this pace keep both processors busy,
/// and what is measured is their own queue.
const MANY: Duration = Duration::from_millis(20);

/// A gap that is open when the procedure ended ends with the next put.
const AFTER: Duration = Duration::from_millis(100);

/// Moves one region, and measures the gap between its puts.
pub async fn migrate(trial: &mut Trial) -> Result<Measured, String> {
    trial.wait_for_procedures().await?;
    let before = trial.routes().await?;
    let (region, target) = any_move(trial, &before).ok_or("there is no region to move")?;
    let (_, epoch) = before.get(&region).copied().unwrap_or_default();
    trial.writers.focus(&[region], ONE);
    trial.writers.written(&[(region, 0)].into()).await?;
    tokio::time::sleep(AFTER).await;
    trial.writers.begin_round(&[region]);
    let began = now();
    let request =
        MigrateRegionRequest { region_id: region, to_node: Some(target), reason: REASON.to_owned() };
    let begun = trial.meta.operations().migrate_region(request).await;
    begun.map_err(|status| format!("region {region} is not moved to node {target}: {status}"))?;
    trial.writers.written(&[(region, epoch)].into()).await?;
    let took = now().since(began);
    trial.wait_for_procedures().await?;
    tokio::time::sleep(AFTER).await;
    let gaps = trial.writers.gaps(&[region]);
    trial.writers.relax();
    let after = trial.routes().await?;
    if after.get(&region).is_none_or(|(node, _)| *node != target) {
        return Err(format!("region {region} was moved to {:?}, not to node {target}", after.get(&region)));
    }
    let lost = trial.read_back(&[region]).await?;
    let moved = moved(&before, &after, |other| other == region);
    Ok(Measured { gaps, took, moved, lost, ..Measured::new(RegionFault::Migrate) })
}

/// Some region, and a node that it is not on.
pub fn any_move(trial: &Trial, routes: &Routes) -> Option<(u64, u64)> {
    let mut random = rand::rng();
    let regions: Vec<_> = routes.iter().collect();
    let (region, (node, _)) = regions.get(random.random_range(0..regions.len().max(1)))?;
    let others: Vec<u64> = trial.ids().into_iter().filter(|id| id != node).collect();
    let target = others.get(random.random_range(0..others.len().max(1)))?;
    Some((**region, *target))
}

/// Empties the node with the most regions, and measures the gaps between the puts of each of them.
pub async fn drain(trial: &mut Trial) -> Result<Measured, String> {
    trial.settle().await?;
    let before = trial.routes().await?;
    let (node, epochs) = busiest(&before);
    let regions: Vec<u64> = epochs.keys().copied().collect();
    let order =
        |dry_run| DrainNodeRequest { node_id: node, cluster_id: 0, reason: REASON.to_owned(), dry_run };
    let failed = |error| format!("node {node} is not drained: {error}");
    let plan = trial.meta.operations().drain_node(order(true)).await.map_err(failed)?;
    if plan.moves.len() != regions.len() {
        let (moves, stuck) = (plan.moves.len(), plan.stuck);
        return Err(format!("a plan of {moves} moves for {} regions; stuck: {stuck:?}", regions.len()));
    }
    trial.writers.focus(&regions, MANY);
    tokio::time::sleep(QUIET).await;
    let period = Period::begin(&trial.writers, &regions, RegionFault::Drain);
    let drain = trial.meta.operations().drain_node(order(false)).await.map_err(failed)?;
    let said = follow(trial, drain.procedure_id).await?;
    let took = now().since(period.began);
    tokio::time::sleep(AFTER).await;
    let Observed { gaps, stall, .. } = period.end(&trial.writers);
    trial.writers.relax();
    trial.writers.written(&epochs).await?;
    let uncordon =
        CordonNodeRequest { node_id: node, cluster_id: 0, cordoned: false, reason: REASON.to_owned() };
    let uncordoned = trial.meta.operations().cordon_node(uncordon).await;
    uncordoned.map_err(|status| format!("node {node} is not uncordoned: {status}"))?;
    trial.settle().await?;
    let after = trial.routes().await?;
    let left = after.values().filter(|(on, _)| *on == node).count();
    if left > 0 {
        return Err(format!("{left} regions are still on node {node}, which is drained"));
    }
    let lost = trial.read_back(&trial.writers.regions()).await?;
    let moved = moved(&before, &after, |region| epochs.contains_key(&region));
    Ok(Measured { gaps, stall, took, moved, lost, said, ..Measured::new(RegionFault::Drain) })
}

/// Restarts all datanodes in good order, one after another, and measures the gaps between the puts of each one's regions.
pub async fn restart_all(trial: &mut Trial) -> Result<Measured, String> {
    let (fault, mut observed) = (RegionFault::RollingRestart, Observed::default());
    let began = now();
    for id in trial.ids() {
        trial.settle().await?;
        let routes = trial.routes().await?;
        let here = routes.iter().filter(|(_, (node, _))| *node == id);
        let epochs: BTreeMap<u64, u64> = here.map(|(region, (_, epoch))| (*region, *epoch)).collect();
        let regions: Vec<u64> = epochs.keys().copied().collect();
        trial.writers.focus(&regions, MANY);
        tokio::time::sleep(QUIET).await;
        let period = Period::begin(&trial.writers, &regions, fault);
        trial.fail(Target::Datanode(id), Outage::Terminate)?;
        trial.writers.written(&epochs).await?;
        trial.heal(Target::Datanode(id), Outage::Terminate).await?;
        observed.add(period.end(&trial.writers));
        trial.writers.relax();
    }
    let (took, Observed { gaps, stall, lasted }) = (now().since(began), observed);
    trial.settle().await?;
    let regions: Vec<u64> = busiest(&trial.routes().await?).1.into_keys().collect();
    trial.writers.focus(&regions, MANY);
    tokio::time::sleep(QUIET).await;
    let control = Some(control(&trial.writers, &regions, fault, lasted).await);
    trial.writers.relax();
    let lost = trial.read_back(&trial.writers.regions()).await?;
    Ok(Measured { gaps, stall, control, took, lost, ..Measured::new(fault) })
}

/// Looks at a drain until it is over; returns the first time that it said how long it takes.
async fn follow(trial: &Trial, id: u64) -> Result<Option<String>, String> {
    let mut said = None;
    let began = now();
    reach("the drain ends", async || {
        let procedures = trial.procedures().await?;
        let Some(drain) = procedures.iter().find(|procedure| procedure.id == id) else { return Ok(()) };
        if let (None, Some(eta)) = (&said, drain.eta_ms) {
            let after = now().since(began).as_millis();
            said = Some(format!("{eta} ms to go for {} regions, after {after} ms", drain.left));
        }
        Err(format!("{} regions left, {} on their way: {:?}", drain.left, drain.in_flight, drain.stuck))
    })
    .await?;
    Ok(said)
}
