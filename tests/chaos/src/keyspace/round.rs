//! One split or merge under writers, alone or with a kill, and the gap that it causes.
//!
//! The regions begin at `r0`, `r1` and so on. Each is split at `r0m`, `r1m` and so on, and merged there again.

use std::time::Duration;

use metasrv_proto::admin::{MergeRequest, SplitRequest};
use metasrv_tests::wait::{now, reach};

use super::KeyspaceFault;
use crate::check::history::Destination;
use crate::workload::RANGED;
use crate::workload::writers::Writers;
use crate::world::World;
use crate::world::outage::{BETWEEN_KILLS, Outage, Target};
use crate::{REASON, text};

/// Number of regions that the keyspace starts with. Region `n` has writer `2n` in its left half, and `2n + 1` in its right half.
pub const REGIONS: usize = 8;

/// Interval between the puts to a region that is not changing.
pub const INTERVAL: Duration = Duration::from_millis(250);

/// Interval between the puts to the region that is split or merged.
const WATCHED_INTERVAL: Duration = Duration::from_millis(2);

/// Time for the writers to reach their interval before a fault.
const WARM_UP: Duration = Duration::from_millis(200);

/// Longest time from the request to the kill. Some kills come before the change is stored, and others after it is complete.
const MAX_KILL_DELAY_MS: u64 = 15;

/// The measurements of a round.
pub struct Measured {
    /// The longest time between two acknowledged puts of either half of the region.
    pub gap: Duration,
    /// Time from the request until both halves were written under the new epoch, or the cluster had recovered.
    pub took: Duration,
    /// The writers of both halves before and after a change without a kill.
    pub change: Option<[[Destination; 2]; 2]>,
}

/// Runs a round. The cluster has recovered before and after it.
pub async fn run(
    world: &mut World,
    writers: &Writers,
    fault: KeyspaceFault,
    round: usize,
) -> Result<Measured, String> {
    let (region, meta) = (round % REGIONS, world.meta.clone());
    let (halves, at) = ([2 * region, 2 * region + 1], format!("r{region}m").into_bytes());
    let change = async |is_split: bool| {
        let (keyspace, at, reason) = (RANGED.to_owned(), at.clone(), REASON.to_owned());
        match is_split {
            true => meta
                .keyspaces()
                .split(SplitRequest { keyspace, at, reason, ..Default::default() })
                .await
                .map(|it| it.epoch),
            false => meta.keyspaces().merge(MergeRequest { keyspace, at, reason }).await.map(|it| it.epoch),
        }
        .map_err(text)
    };
    if fault == KeyspaceFault::NodeKill && round > 1 {
        tokio::time::sleep(BETWEEN_KILLS).await;
    }
    let routes = reach("the keyspace is shown", async || meta.keyspaces().show(RANGED).await.map_err(text))
        .await?
        .routes;
    let mut is_split = routes.iter().filter_map(|route| route.range.as_ref()).any(|range| range.start == at);
    if fault == if is_split { KeyspaceFault::Split } else { KeyspaceFault::Merge } {
        // Undoes an earlier round, without measuring that.
        is_split = !is_split;
        change(is_split).await?;
        writers.progress().await?;
    }
    halves.iter().for_each(|half| writers.set_interval(*half, WATCHED_INTERVAL));
    tokio::time::sleep(WARM_UP).await;
    let last_writers =
        || halves.map(|half| writers.ledger()[half].puts.last().map(|put| put.by).unwrap_or_default());
    let (before, began) = (last_writers(), now());
    let change = if matches!(fault, KeyspaceFault::Split | KeyspaceFault::Merge) {
        let epoch = change(!is_split).await?;
        reach("both halves are written under the new epoch", async || match last_writers() {
            after if after.iter().all(|by| by.epoch >= epoch) => Ok(Some([before, after])),
            after => Err(format!("the last puts went to {after:?}")),
        })
        .await?
    } else {
        let target = match fault {
            KeyspaceFault::LeaderKill => Target::Replica(world.leader().await?.replica),
            _ => Target::Datanode(before[1].node),
        };
        // The change may fail, or have an unknown outcome. Either is allowed.
        let (_, killed) = tokio::join!(change(!is_split), async {
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..MAX_KILL_DELAY_MS))).await;
            world.fail(target, Outage::Kill)
        });
        killed?;
        writers.progress().await?;
        world.heal(target, Outage::Kill).await?;
        world.recovered().await?;
        None
    };
    let gap =
        halves.map(|half| writers.ledger()[half].longest_gap(began)).into_iter().max().unwrap_or_default();
    halves.iter().for_each(|half| writers.set_interval(*half, INTERVAL));
    Ok(Measured { gap, took: now().since(began), change })
}
