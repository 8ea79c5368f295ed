//! The faults that the planner must repair: a datanode joins, and all datanodes restart in turn.

use std::time::Duration;

use super::summary::Figure;
use super::world::{BALANCE_DELAY, ROUND, World};
use crate::chaos::summary::count;
use crate::wait::now;

/// Number of the planner's rounds for which an even fleet is watched.
const ROUNDS_AT_REST: u32 = 10;

/// Limit on a measured count, as a multiple of the best possible one.
const MAX_RATIO: f64 = 1.1;

/// Limit on the longest write pause of a rolling restart, as a multiple of that with `balance off`.
const MAX_PAUSE_RATIO: f64 = 1.5;

/// Adds a datanode, and counts the moves until the fleet is even.
///
/// # Errors
/// The fleet does not become even.
pub async fn join(world: &mut World) -> Result<Vec<Figure>, String> {
    world.wait_out_balance_delay().await;
    let mark = world.mark().await?;
    world.add_datanode().await;
    let least = least_moves(&world.region_counts().await?);
    world.wait_until_even().await?;
    let moves = world.moves_since(&mark).await?.len();
    let at_rest = count_moves_at_rest(world).await?;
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
///
/// # Errors
/// A datanode does not return, or the fleet does not become even.
pub async fn rolling_restart(world: &mut World, control: Option<&mut World>) -> Result<Vec<Figure>, String> {
    let control = async {
        let Some(control) = control else { return Ok(None) };
        control.metactl("balance off --reason control").await?;
        control.wait_out_balance_delay().await;
        let began = now();
        restart_each(control).await?;
        // The other fleet fills its last datanode meanwhile. Both pauses are then the longest of equally many puts.
        tokio::time::sleep(BALANCE_DELAY + ROUND * ROUNDS_AT_REST).await;
        Ok::<_, String>(Some(control.writers.ledger().longest_pause(began)))
    };
    let ((mut figures, pause), control) = tokio::try_join!(restart_and_settle(world), control)?;
    if let Some(control) = control {
        let ratio = pause.div_duration_f64(control);
        figures.push(Figure::new("rolling_restart_pause_vs_off", ratio, "ratio").aims_at(MAX_PAUSE_RATIO));
        figures.push(Figure::millis("rolling_restart_pause_off_ms", control));
    }
    Ok(figures)
}

/// Returns the figures of a rolling restart with balancing on, and its longest write pause.
async fn restart_and_settle(world: &mut World) -> Result<(Vec<Figure>, Duration), String> {
    world.wait_out_balance_delay().await;
    let mark = world.mark().await?;
    let longest_step = restart_each(world).await?;
    if longest_step >= BALANCE_DELAY {
        return Err(format!(
            "one restart took {longest_step:.1?}, which is not faster than the balance delay"
        ));
    }
    world.wait_until_even().await?;
    let moves = count(world.moves_since(&mark).await?.len());
    let counts = world.region_counts().await?;
    let at_rest = count_moves_at_rest(world).await?;
    let pause = world.writers.ledger().longest_pause(mark.at);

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
async fn restart_each(world: &mut World) -> Result<Duration, String> {
    let mut longest = Duration::ZERO;
    for index in 0..world.members.len() {
        let began = now();
        world.restart_datanode(index).await?;
        longest = longest.max(now().since(began));
    }
    Ok(longest)
}

async fn count_moves_at_rest(world: &mut World) -> Result<usize, String> {
    let mark = world.mark().await?;
    tokio::time::sleep(ROUND * ROUNDS_AT_REST).await;
    Ok(world.moves_since(&mark).await?.len())
}
