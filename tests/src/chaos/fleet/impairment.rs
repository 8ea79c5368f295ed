//! The faults in which the storage hangs while heartbeats continue: for one datanode, or for all.

use std::time::Duration;

use metasrv_core::time::BootTime;

use super::summary::Figure;
use super::world::{WATCHED_PUT_INTERVAL, World};
use crate::chaos::summary::count;
use crate::metactl;
use crate::wait::now;

/// Limit on the downtime of a cut, as a multiple of that with failovers paused.
const MAX_CUT_DOWNTIME_RATIO: f64 = 0.1;

/// Limit on the downtime of an outage, as a multiple of that with failovers paused.
const MAX_OUTAGE_DOWNTIME_RATIO: f64 = 1.1;

/// The setup of a control fleet. The pause outlasts each fault.
const PAUSE_FAILOVERS: &str = "failover pause --for 30m --reason control";

/// Time from the setup to a fault. A target of failovers needs five passed checks, at one a second.
const WARM_UP: Duration = Duration::from_secs(5);

/// Interval between polls of the leader's status. A fleet that fails over is unhealthy only briefly.
const STATUS_INTERVAL: Duration = Duration::from_millis(50);

/// The exit code of `metactl status` for the verdict `unhealthy`.
const UNHEALTHY: i32 = 10;

/// The lengths of the faults.
#[derive(Clone, Copy, Debug)]
pub struct Lengths {
    /// How long one datanode is cut off.
    cut: Duration,
    /// How long the storage hangs for all datanodes.
    outage: Duration,
    /// Time from the first datanode's return to the last one's.
    recovery: Duration,
    /// How long moves are still counted after the last return.
    aftermath: Duration,
}

impl Lengths {
    /// The measured lengths. The aftermath outlasts the majority guard's 30 s, and the first datanode's probation of 60 s.
    pub const FULL: Lengths = Lengths {
        cut: Duration::from_secs(120),
        outage: Duration::from_secs(20),
        recovery: Duration::from_secs(25),
        aftermath: Duration::from_secs(45),
    };

    /// The lengths for `--quick` and for tests.
    pub const QUICK: Lengths = Lengths {
        cut: Duration::from_secs(15),
        outage: Duration::from_secs(15),
        recovery: Duration::from_secs(6),
        aftermath: Duration::from_secs(6),
    };
}

/// Cuts the first datanode off from its storage. Its regions must move, and no others. `control` has failovers paused.
///
/// # Errors
/// The status does not name the datanode, or the datanode does not recover.
pub async fn cut(
    world: &mut World,
    control: Option<&mut World>,
    lengths: Lengths,
) -> Result<Vec<Figure>, String> {
    let control = async {
        let Some(control) = control else { return Ok(None) };
        control.metactl(PAUSE_FAILOVERS).await?;
        tokio::time::sleep(WARM_UP).await;
        let began = now();
        control.gates[0].close();
        tokio::time::sleep(lengths.cut).await;
        let causes = unhealthy_causes(control).await?;
        if !causes.contains(&("node_impaired".to_owned(), Some(control.members[0].id))) {
            return Err(format!(
                "with failovers paused, status has the causes {causes:?}, and no node_impaired"
            ));
        }
        // The measured window has ended. A shard node has given up its regions by now, and they need a failover.
        control.metactl("failover resume").await?;
        end_cut(control).await?;
        Ok(Some(control.writers.ledger().downtime(began, began + lengths.cut)))
    };
    let ((mut figures, downtime), control) =
        tokio::try_join!(cut_and_fail_over(world, lengths.cut), control)?;
    if let Some(control) = control {
        let ratio = downtime.div_duration_f64(control);
        figures
            .push(Figure::new("impaired_downtime_vs_paused", ratio, "ratio").aims_at(MAX_CUT_DOWNTIME_RATIO));
        figures.push(Figure::downtime("impaired_downtime_paused", control));
    }
    Ok(figures)
}

/// Returns the figures of a cut with failovers running, and its downtime.
async fn cut_and_fail_over(world: &mut World, length: Duration) -> Result<(Vec<Figure>, Duration), String> {
    tokio::time::sleep(WARM_UP).await;
    let (id, regions) = (world.members[0].id, world.region_counts().await?[0]);
    let mark = world.mark().await?;
    let end = mark.at + length;
    world.gates[0].close();
    let reported_at = wait_until_reported(world, id, end).await?;
    tokio::time::sleep(end.since(now())).await;
    let (moves, left) = (world.moves_since(&mark).await?, world.region_counts().await?[0]);
    end_cut(world).await?;

    let downtime = world.writers.ledger().downtime(mark.at, end);
    // Shows whether a high downtime comes from the failover, or from a host that stalls the other datanodes.
    let mut elsewhere = world.writers.ledger();
    elsewhere.0.retain(|log| log.interval != WATCHED_PUT_INTERVAL);
    let own_moves = moves.iter().filter(|source| **source == id).count();
    let figures = vec![
        Figure::new("impaired_regions", count(regions), "regions"),
        Figure::new("impaired_regions_left", count(left), "regions").at_most(0.0),
        Figure::new("impaired_moves", count(own_moves), "moves"),
        Figure::new("impaired_other_moves", count(moves.len() - own_moves), "moves").at_most(0.0),
        Figure::millis("impaired_reported_ms", reported_at.since(mark.at)),
        Figure::downtime("impaired_downtime", downtime),
        Figure::downtime("impaired_downtime_elsewhere", elsewhere.downtime(mark.at, end)),
    ];
    Ok((figures, downtime))
}

/// Waits until the leader's status has been other than healthy, and has named the datanode as impaired. Returns that time.
///
/// The cause `node_impaired` ends when the regions have left, so the condition of that name counts too.
async fn wait_until_reported(world: &World, id: u64, deadline: BootTime) -> Result<BootTime, String> {
    let (mut was_degraded, mut was_named) = (false, false);
    while now() < deadline {
        if let Ok(status) = world.cluster.replicas[0].status().await {
            let assessment = status.assessment.unwrap_or_default();
            let is_subject = |subject: &str| {
                subject.split(|c: char| !c.is_ascii_digit()).find(|part| !part.is_empty())
                    == Some(&id.to_string())
            };
            was_degraded |= assessment.verdict != "healthy";
            was_named |= assessment.causes.iter().any(|it| it.code == "node_impaired" && it.node_id == id)
                || status.conditions.iter().any(|it| it.name == "node_impaired" && is_subject(&it.subject));
        }
        if was_degraded && was_named {
            return Ok(now());
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
    Err(match was_named {
        true => format!("status stayed healthy while datanode {id} was cut off"),
        false => format!("status never named datanode {id} as impaired"),
    })
}

/// Opens the first datanode's gate, and waits until its held writes have reached the storage and all regions are writable.
async fn end_cut(world: &World) -> Result<(), String> {
    world.gates[0].open();
    world.wait_for_passed_checks().await?;
    world.writers.progress().await
}

/// Hangs the storage for all datanodes, then returns it to one after another. `control` has failovers paused.
///
/// # Errors
/// The status has another cause than `storage_down`, or the fleet does not recover.
pub async fn outage(
    world: &mut World,
    control: Option<&mut World>,
    lengths: Lengths,
) -> Result<Vec<Figure>, String> {
    let control = async {
        let Some(control) = control else { return Ok(None) };
        control.metactl(PAUSE_FAILOVERS).await?;
        hang_and_return(control, lengths).await.map(Some)
    };
    let (outcome, control) = tokio::try_join!(hang_and_return(world, lengths), control)?;
    if !matches!(&outcome.causes[..], [(code, _)] if code == "storage_down") {
        return Err(format!("status has the causes {:?}, instead of storage_down alone", outcome.causes));
    }
    let mut figures = vec![
        Figure::new("storage_outage_moves", count(outcome.moves), "moves").at_most(0.0),
        Figure::downtime("storage_outage_downtime", outcome.downtime),
    ];
    if let Some(control) = control {
        let ratio = outcome.downtime.div_duration_f64(control.downtime);
        figures.push(
            Figure::new("storage_outage_downtime_vs_paused", ratio, "ratio")
                .aims_at(MAX_OUTAGE_DOWNTIME_RATIO),
        );
        figures.push(Figure::downtime("storage_outage_downtime_paused", control.downtime));
    }
    Ok(figures)
}

/// The measurements of one fleet's outage.
struct OutageOutcome {
    /// The causes in `metactl status` just before the storage returns.
    causes: Vec<(String, Option<u64>)>,
    moves: usize,
    downtime: Duration,
}

async fn hang_and_return(world: &mut World, lengths: Lengths) -> Result<OutageOutcome, String> {
    tokio::time::sleep(WARM_UP).await;
    let mark = world.mark().await?;
    world.gates.iter().for_each(|gate| gate.close());
    tokio::time::sleep(lengths.outage).await;
    let causes = unhealthy_causes(world).await?;
    let step = lengths.recovery.div_f64(count(world.members.len() - 1));
    let mut due = mark.at + lengths.outage;
    for gate in &world.gates {
        tokio::time::sleep(due.since(now())).await;
        gate.open();
        due = due + step;
    }
    tokio::time::sleep(lengths.aftermath).await;
    world.writers.progress().await?;
    let downtime = world.writers.ledger().downtime(mark.at, now());
    Ok(OutageOutcome { causes, moves: world.moves_since(&mark).await?.len(), downtime })
}

/// Runs `metactl status`, and returns the code and the datanode of each cause. Fails unless the verdict is `unhealthy`.
async fn unhealthy_causes(world: &World) -> Result<Vec<(String, Option<u64>)>, String> {
    let run = metactl::on(&world.cluster, "status -o json").await;
    if run.code != UNHEALTHY {
        return Err(format!("status is not unhealthy while the storage hangs: {run:?}"));
    }
    let status = run.document();
    let causes = status["causes"].as_array().into_iter().flatten();
    Ok(causes
        .map(|it| (it["code"].as_str().unwrap_or_default().to_owned(), it["node_id"].as_u64()))
        .collect())
}
