//! The faults that the planner must repair: a datanode joins, and all datanodes restart in turn.

use std::time::Duration;

use metasrv_tests::wait::{now, reach};

use super::trial::{Fleet, POLL_PAUSE};
use crate::report::{Figure, count};
use crate::text;
use crate::world::outage::{Outage, Target};

/// Length of the planner's round, in place of 30 s.
pub const ROUND: Duration = Duration::from_secs(1);

/// `--balance-delay`, in place of 60 s. It must exceed one step of a rolling restart.
pub const BALANCE_DELAY: Duration = Duration::from_secs(15);

/// Number of the planner's rounds for which an even fleet is watched.
const ROUNDS_AT_REST: u32 = 10;

/// Limit on a measured count, as a multiple of the best possible one.
const MAX_RATIO: f64 = 1.1;

/// Limit on the longest write pause of a rolling restart, as a multiple of that with `balance off`.
const MAX_PAUSE_RATIO: f64 = 1.5;

/// Adds a datanode, and counts the moves until the fleet is even.
pub(super) async fn join(fleet: &mut Fleet) -> Result<Vec<Figure>, String> {
    wait_out_balance_delay(fleet).await;
    let mark = fleet.mark().await?;
    fleet.add_datanode().await?;
    let least = least_moves(&fleet.region_counts().await?);
    wait_until_even(fleet).await?;
    let moves = fleet.moves_since(&mark).await?.len();
    let at_rest = count_moves_at_rest(fleet).await?;
    Ok(vec![
        Figure::new("join_moves_vs_least", count(moves) / count(least), "ratio").at_most(MAX_RATIO),
        Figure::new("join_moves", count(moves), "moves"),
        Figure::new("join_least_moves", count(least), "moves"),
        Figure::new("join_moves_at_rest", count(at_rest), "moves").at_most(0.0),
    ])
}

/// Returns the least number of moves after which the datanodes' region counts differ by at most one.
pub fn least_moves(counts: &[usize]) -> usize {
    let (total, nodes) = (counts.iter().sum::<usize>(), counts.len());
    let mut counts = counts.to_vec();
    counts.sort_unstable_by(|one, other| other.cmp(one));
    // The fullest datanodes keep the remainder.
    let target = |rank: usize| total / nodes + usize::from(rank < total % nodes);
    counts.iter().enumerate().map(|(rank, count)| count.saturating_sub(target(rank))).sum()
}

/// Restarts each datanode in turn, and watches the fleet become even and stay so. `control` restarts with `balance off`.
pub(super) async fn rolling_restart(
    fleet: &mut Fleet,
    control: Option<&mut Fleet>,
) -> Result<Vec<Figure>, String> {
    let control = async {
        let Some(control) = control else { return Ok(None) };
        control.command("balance off --reason control").await?;
        wait_out_balance_delay(control).await;
        let began = now();
        restart_each(control).await?;
        // The other fleet fills its last datanode meanwhile. Both pauses are then the longest of equally many puts.
        tokio::time::sleep(BALANCE_DELAY + ROUND * ROUNDS_AT_REST).await;
        Ok::<_, String>(Some(control.writers.longest_pause(began)))
    };
    let ((mut figures, pause), control) = tokio::try_join!(restart_and_settle(fleet), control)?;
    if let Some(control) = control {
        let ratio = pause.div_duration_f64(control);
        figures.push(Figure::new("rolling_restart_pause_vs_off", ratio, "ratio").aims_at(MAX_PAUSE_RATIO));
        figures.push(Figure::millis("rolling_restart_pause_off_ms", control));
    }
    Ok(figures)
}

/// Returns the figures of a rolling restart with balancing on, and its longest write pause.
async fn restart_and_settle(fleet: &mut Fleet) -> Result<(Vec<Figure>, Duration), String> {
    wait_out_balance_delay(fleet).await;
    let mark = fleet.mark().await?;
    let longest_step = restart_each(fleet).await?;
    if longest_step >= BALANCE_DELAY {
        return Err(format!(
            "one restart took {longest_step:.1?}, which is not faster than the balance delay"
        ));
    }
    wait_until_even(fleet).await?;
    let moves = count(fleet.moves_since(&mark).await?.len());
    let counts = fleet.region_counts().await?;
    let at_rest = count_moves_at_rest(fleet).await?;
    let pause = fleet.writers.longest_pause(mark.at);

    let (regions, nodes) = (count(counts.iter().sum::<usize>()), count(counts.len()));
    let fullest = count(counts.iter().copied().max().unwrap_or(0));
    let figures = vec![
        Figure::new("rolling_restart_max_over_share", fullest * nodes / regions, "ratio").at_most(MAX_RATIO),
        Figure::new("moves_at_rest", count(at_rest), "moves").at_most(0.0),
        Figure::new("rolling_restart_moves_per_region", moves / regions, "ratio")
            .at_most(MAX_RATIO * (1.0 + 2.0 / nodes)),
        Figure::new("rolling_restart_moves", moves, "moves"),
        Figure::new("rolling_restart_max_regions", fullest, "regions"),
        Figure::millis("rolling_restart_pause_ms", pause),
    ];
    Ok((figures, pause))
}

/// Restarts each datanode, and returns the longest time from a SIGTERM to the new process's first heartbeat.
async fn restart_each(fleet: &mut Fleet) -> Result<Duration, String> {
    let mut longest = Duration::ZERO;
    for id in fleet.ids() {
        let connected_epoch = async |fleet: &Fleet| {
            let node = fleet.nodes().await?.into_iter().find(|node| node.node_id == id && node.connected);
            Ok::<_, String>(node.map(|node| node.node_epoch))
        };
        let (began, old_epoch) = (now(), connected_epoch(fleet).await?);
        fleet.bounce(Target::Datanode(id), Outage::Terminate).await?;
        reach(&format!("datanode {id} is back"), async || match connected_epoch(fleet).await? {
            epoch if epoch.is_some() && epoch != old_epoch => Ok(()),
            _ => Err("it is not".to_owned()),
        })
        .await?;
        longest = longest.max(now().since(began));
    }
    Ok(longest)
}

/// Waits until the first datanodes take part in balancing, as those of a running installation do.
async fn wait_out_balance_delay(fleet: &Fleet) {
    tokio::time::sleep((fleet.connected_at + BALANCE_DELAY).since(now())).await;
}

/// Waits until each datanode is within 10 % or one region of its share, and no move is running or planned.
async fn wait_until_even(fleet: &Fleet) -> Result<(), String> {
    reach("the fleet is even", async || {
        tokio::time::sleep(POLL_PAUSE).await;
        let (counts, plan) =
            (fleet.region_counts().await?, fleet.meta.operations().balance(0).await.map_err(text)?);
        let share = counts.iter().sum::<usize>() as f64 / counts.len() as f64;
        let is_even = counts.iter().all(|count| (*count as f64 - share).abs() <= (share * 0.1).max(1.0));
        if is_even && plan.running == 0 && plan.moves.is_empty() {
            return Ok(());
        }
        Err(format!("the datanodes have {counts:?} regions; {plan:?}"))
    })
    .await
}

async fn count_moves_at_rest(fleet: &mut Fleet) -> Result<usize, String> {
    let mark = fleet.mark().await?;
    tokio::time::sleep(ROUND * ROUNDS_AT_REST).await;
    Ok(fleet.moves_since(&mark).await?.len())
}
