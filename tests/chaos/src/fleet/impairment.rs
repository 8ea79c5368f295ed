//! The faults in which the storage hangs while heartbeats continue: for one datanode, or for all.

use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_tests::wait::now;

use super::trial::{Fleet, wait_for_passed_checks};
use crate::report::{Figure, count};
use crate::world::outage::{Outage, Target};

/// Interval between the puts to a region of datanode 1. That datanode is the one to be cut off, and the interval is the
/// resolution of its downtime.
pub const WATCHED_PUT_INTERVAL: Duration = Duration::from_secs(1);

/// The id of the datanode that is cut off.
const VICTIM: u64 = 1;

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
pub async fn cut(
    fleet: &mut Fleet,
    control: Option<&mut Fleet>,
    lengths: Lengths,
) -> Result<Vec<Figure>, String> {
    let control = async {
        let Some(control) = control else { return Ok(None) };
        control.command(PAUSE_FAILOVERS).await?;
        tokio::time::sleep(WARM_UP).await;
        let began = now();
        control.fail(Target::Datanode(VICTIM), Outage::StorageHang)?;
        tokio::time::sleep(lengths.cut).await;
        let causes = unhealthy_causes(control).await?;
        if !causes.contains(&("node_impaired".to_owned(), Some(VICTIM))) {
            return Err(format!(
                "with failovers paused, status has the causes {causes:?}, and no node_impaired"
            ));
        }
        // The measured window has ended. A shard node has given up its regions by now, and they need a failover.
        control.command("failover resume").await?;
        end_cut(control).await?;
        Ok(Some(control.writers.downtime(began, began + lengths.cut)))
    };
    let ((mut figures, downtime), control) =
        tokio::try_join!(cut_and_fail_over(fleet, lengths.cut), control)?;
    if let Some(control) = control {
        let ratio = downtime.div_duration_f64(control);
        figures
            .push(Figure::new("impaired_downtime_vs_paused", ratio, "ratio").aims_at(MAX_CUT_DOWNTIME_RATIO));
        figures.push(Figure::downtime("impaired_downtime_paused", control));
    }
    Ok(figures)
}

/// Returns the figures of a cut with failovers running, and its downtime.
async fn cut_and_fail_over(fleet: &mut Fleet, length: Duration) -> Result<(Vec<Figure>, Duration), String> {
    tokio::time::sleep(WARM_UP).await;
    let regions = fleet.region_counts().await?[0];
    let mark = fleet.mark().await?;
    let end = mark.at + length;
    fleet.fail(Target::Datanode(VICTIM), Outage::StorageHang)?;
    let reported_at = wait_until_reported(fleet, VICTIM, end).await?;
    tokio::time::sleep(end.since(now())).await;
    let (moves, left) = (fleet.moves_since(&mark).await?, fleet.region_counts().await?[0]);
    end_cut(fleet).await?;

    let downtime = fleet.writers.downtime(mark.at, end);
    // Shows whether a high downtime comes from the failover, or from a host that stalls the other datanodes.
    let ledger = fleet.writers.ledger();
    let elsewhere = ledger
        .iter()
        .filter(|log| log.interval != WATCHED_PUT_INTERVAL)
        .map(|log| log.downtime(mark.at, end));
    let own_moves = moves.iter().filter(|event| event.from_node_id == VICTIM).count();
    let figures = vec![
        Figure::new("impaired_regions", count(regions), "regions"),
        Figure::new("impaired_regions_left", count(left), "regions").at_most(0.0),
        Figure::new("impaired_moves", count(own_moves), "moves"),
        Figure::new("impaired_other_moves", count(moves.len() - own_moves), "moves").at_most(0.0),
        Figure::millis("impaired_reported_ms", reported_at.since(mark.at)),
        Figure::downtime("impaired_downtime", downtime),
        Figure::downtime("impaired_downtime_elsewhere", elsewhere.sum()),
    ];
    Ok((figures, downtime))
}

/// Waits until the leader's status has been other than healthy, and has named the datanode as impaired. Returns that time.
///
/// The cause `node_impaired` ends when the regions have left, so the condition of that name counts too.
async fn wait_until_reported(fleet: &Fleet, id: u64, deadline: BootTime) -> Result<BootTime, String> {
    let (mut was_degraded, mut was_named) = (false, false);
    while now() < deadline {
        if let Ok(status) = fleet.replicas[0].status().await {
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

/// Ends the cut, and waits until its held writes have reached the storage and all regions are writable.
async fn end_cut(fleet: &mut Fleet) -> Result<(), String> {
    fleet.heal(Target::Datanode(VICTIM), Outage::StorageHang).await?;
    wait_for_passed_checks(fleet).await?;
    fleet.writers.progress().await
}

/// Hangs the storage for all datanodes, then returns it to one after another. `control` has failovers paused.
pub async fn outage(
    fleet: &mut Fleet,
    control: Option<&mut Fleet>,
    lengths: Lengths,
) -> Result<Vec<Figure>, String> {
    let control = async {
        let Some(control) = control else { return Ok(None) };
        control.command(PAUSE_FAILOVERS).await?;
        let outcome = hang_and_return(control, lengths).await?;
        control.command("failover resume").await?;
        Ok(Some(outcome))
    };
    let (outcome, control) = tokio::try_join!(hang_and_return(fleet, lengths), control)?;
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

async fn hang_and_return(fleet: &mut Fleet, lengths: Lengths) -> Result<OutageOutcome, String> {
    tokio::time::sleep(WARM_UP).await;
    let mark = fleet.mark().await?;
    for id in fleet.ids() {
        fleet.fail(Target::Datanode(id), Outage::StorageHang)?;
    }
    tokio::time::sleep(lengths.outage).await;
    let causes = unhealthy_causes(fleet).await?;
    let step = lengths.recovery.div_f64(count(fleet.datanodes.len() - 1));
    let mut due = mark.at + lengths.outage;
    for id in fleet.ids() {
        tokio::time::sleep(due.since(now())).await;
        fleet.heal(Target::Datanode(id), Outage::StorageHang).await?;
        due = due + step;
    }
    tokio::time::sleep(lengths.aftermath).await;
    fleet.writers.progress().await?;
    let downtime = fleet.writers.downtime(mark.at, now());
    Ok(OutageOutcome { causes, moves: fleet.moves_since(&mark).await?.len(), downtime })
}

/// Runs `metactl status`, and returns the code and the datanode of each cause. Fails unless the verdict is `unhealthy`.
async fn unhealthy_causes(fleet: &Fleet) -> Result<Vec<(String, Option<u64>)>, String> {
    let run = fleet.metactl("status -o json").await;
    if run.code != UNHEALTHY {
        return Err(format!("status is not unhealthy while the storage hangs: {run:?}"));
    }
    let status = run.document();
    let causes = status["causes"].as_array().into_iter().flatten();
    Ok(causes
        .map(|it| (it["code"].as_str().unwrap_or_default().to_owned(), it["node_id"].as_u64()))
        .collect())
}
