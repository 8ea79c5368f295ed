//! One split or merge under writers, alone or beside the end of a process, and what it cost.
//!
//! The keyspace has regions whose bounds are `r0`, `r1` and so on. Each is split at `r0m`, `r1m` and so on, and merged there again.

use std::time::Duration;

use metasrv_client::MetaClient;
use metasrv_proto::admin::{MergeRequest, SplitRequest};
use rand::Rng as _;

use super::fault::KeyspaceFault;
use super::writer::{PACE, Writers};
use crate::chaos::region::world::RegionWorld;
use crate::chaos::servers::reach;
use crate::wait::now;

/// The keyspace's name.
pub const NAME: &str = "orders";

/// Regions that it begins with.
pub const REGIONS: usize = 8;

/// Time between two puts to a region that is about to change.
const WATCHED: Duration = Duration::from_millis(2);

/// The writers are at their pace before anything happens.
const QUIET: Duration = Duration::from_millis(200);

/// A process ends so long after a change was asked for, at most: some end before it is stored, some after it was done.
const WITHIN_MS: u64 = 15;

/// What a round cost.
pub struct Measured {
    /// The longest time between two acknowledged puts of either half of the region.
    pub gap: Duration,
    /// From the request until both halves were written to under the new epoch, or everything was whole again.
    pub took: Duration,
    /// What wrote to the keys before, and what after: regions with their epochs.
    pub change: Option<Change>,
}

/// Whose keys became whose.
pub struct Change {
    /// Regions with their epochs before.
    pub before: Vec<(u64, u64)>,
    /// The same after.
    pub after: Vec<(u64, u64)>,
}

/// The first key of a region as it was created.
pub fn bound(region: usize) -> String {
    format!("r{region}")
}

/// What the keys of the writers begin with: those of the left half, and those of the right one.
pub fn halves(region: usize) -> [String; 2] {
    [format!("r{region}a"), format!("r{region}z")]
}

/// Runs a round; the world is whole before and after.
///
/// # Errors
/// What was refused, or did not come in time.
pub async fn run(
    world: &mut RegionWorld,
    client: &MetaClient,
    writers: &Writers,
    fault: KeyspaceFault,
    round: usize,
) -> Result<Measured, String> {
    let region = round % REGIONS;
    let wants_split = match fault {
        KeyspaceFault::Split => true,
        KeyspaceFault::Merge => false,
        KeyspaceFault::LeaderKill | KeyspaceFault::NodeKill => !is_split(client, region).await?,
    };
    if matches!(fault, KeyspaceFault::Split | KeyspaceFault::Merge)
        && is_split(client, region).await? == wants_split
    {
        // The round before it left it so; what this costs is not measured.
        change(client, region, !wants_split).await?;
        settle(writers, region).await?;
    }
    let halves = halves(region);
    writers.begin(&halves, WATCHED);
    tokio::time::sleep(QUIET).await;
    let before: Vec<(u64, u64)> = halves.iter().map(|half| writers.told(half).by).collect();
    writers.begin(&halves, WATCHED);
    let began = now();
    let done = match fault {
        KeyspaceFault::Split | KeyspaceFault::Merge => {
            let epoch = change(client, region, wants_split).await?;
            reach("both halves are written to under the new epoch", async || {
                let late = halves.iter().filter(|half| writers.told(half).by.1 < epoch).count();
                if late == 0 { Ok(()) } else { Err(format!("{late} are not")) }
            })
            .await?;
            let after = halves.iter().map(|half| writers.told(half).by).collect();
            Some(Change { before, after })
        }
        KeyspaceFault::LeaderKill | KeyspaceFault::NodeKill => {
            let delay = Duration::from_millis(rand::rng().random_range(0..WITHIN_MS));
            let (asked, killed) = tokio::join!(change(client, region, wants_split), async {
                tokio::time::sleep(delay).await;
                end_a_process(world, writers, fault, &halves[1]).await
            });
            // Whether it was done is not said where the leader died. What counts is that it was done or was not.
            drop(asked);
            settle(writers, region).await?;
            world.start_datanodes();
            if let Some(replica) = killed {
                world.servers.start_replica(replica);
            }
            world.settle().await?;
            None
        }
    };
    let took = now().since(began);
    let gap = halves.iter().map(|half| writers.told(half).longest).max().unwrap_or_default();
    writers.begin(&halves, PACE);
    Ok(Measured { gap, took, change: done })
}

/// Returns the replica that it was, if it was one.
async fn end_a_process(
    world: &mut RegionWorld,
    writers: &Writers,
    fault: KeyspaceFault,
    half: &str,
) -> Option<usize> {
    if fault == KeyspaceFault::LeaderKill {
        let leader = world.servers.leader().await.ok()?.replica;
        world.servers.replicas[leader].kill();
        return Some(leader);
    }
    let region = writers.told(half).by.0;
    let routes = world.servers.routes().await.unwrap_or_default();
    if let Some((node, _)) = routes.get(&region)
        && let Ok(datanode) = world.datanode(*node)
    {
        datanode.kill();
    }
    None
}

async fn is_split(client: &MetaClient, region: usize) -> Result<bool, String> {
    let at = format!("{}m", bound(region)).into_bytes();
    let shown = reach("the keyspace is shown", async || {
        client.keyspaces().show(NAME).await.map_err(|error| error.to_string())
    });
    let routes = shown.await?.routes;
    Ok(routes.iter().filter_map(|route| route.range.as_ref()).any(|range| range.start == at))
}

async fn change(client: &MetaClient, region: usize, split: bool) -> Result<u64, String> {
    let (keyspace, at) = (NAME.to_owned(), format!("{}m", bound(region)).into_bytes());
    let reason = "chaos".to_owned();
    let done = if split {
        let request = SplitRequest { keyspace, at, reason, ..SplitRequest::default() };
        client.keyspaces().split(request).await.map(|done| done.epoch)
    } else {
        client.keyspaces().merge(MergeRequest { keyspace, at, reason }).await.map(|done| done.epoch)
    };
    done.map_err(|error| error.to_string())
}

/// Both halves of a region are written to, from now on.
pub async fn settle(writers: &Writers, region: usize) -> Result<(), String> {
    let halves = halves(region);
    let since: Vec<u64> = halves.iter().map(|half| writers.told(half).acknowledged()).collect();
    reach("both halves are written to", async || {
        let late =
            halves.iter().zip(&since).filter(|(half, since)| writers.told(half).acknowledged() < **since + 2);
        match late.count() {
            0 => Ok(()),
            late => Err(format!("{late} are not")),
        }
    })
    .await
}
