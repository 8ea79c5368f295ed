//! Follower reads: their pause while a leader hangs, their spread over the copies, and their bounds under faults.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_proto::admin::{MergeRequest, SplitRequest};
use metasrv_tests::copies::POLL_PAUSE;
use metasrv_tests::wait::{now, reach};

use super::trial::{Trial, VICTIM};
use crate::fleet::trial::writer_name;
use crate::report::{Figure, count, percentile};
use crate::text;
use crate::workload::RANGED;
use crate::workload::readers::{LONG_BOUND, Read, ReadLog, Readers, read};
use crate::world::outage::{Outage, Target};

/// Limit on the pause of reads during a hang, as a multiple of the pause of writes.
const MAX_HANG_RATIO: f64 = 0.5;

/// Age from which a leader replaces a silent datanode without waiting for its lease. A hang before that pauses writes longer.
const LEADER_WARM_UP: Duration = Duration::from_secs(61);

/// Interval between the reads of the hanging datanode's region, which is the resolution of their pause.
const HANG_READ_INTERVAL: Duration = Duration::from_millis(10);

/// Interval between the reads of each region under faults.
const READ_INTERVAL: Duration = Duration::from_millis(30);

/// The bounds of the reads under faults. Those below the follow interval make a follower catch up first.
const BOUNDS: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(100),
    Duration::from_millis(400),
    Duration::from_secs(1),
    LONG_BOUND,
];

/// Number of reads of each region over which the spread is counted.
const SPREAD_READS: usize = 150;

/// The share of a region's reads that each of three copies must serve.
const SHARE: std::ops::RangeInclusive<f64> = 0.25..=0.42;

/// Number of reads that followers must serve after each fault, before the next one begins.
const READS_PER_STEP: usize = 20;

/// Stops the victim `rounds` times until its region has failed over. Compares the pause of reads at the other copies with
/// the pause of writes, and adds the reads to `log`.
pub async fn hang(
    trial: &mut Trial,
    rounds: usize,
    quick: bool,
    log: &mut ReadLog,
) -> Result<Vec<Figure>, String> {
    if !quick {
        tokio::time::sleep((trial.connected_at + LEADER_WARM_UP).since(now())).await;
    }
    let mut readers = Readers::new(&trial.client, &trial.writers);
    let writer = trial.watched_writer();
    readers.add_reader(writer, writer_name(writer), HANG_READ_INTERVAL, &[LONG_BOUND]);
    let (mut reads, mut writes) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        wait_for_reads(&readers, |read| read.by_follower).await?;
        let stopped_at = now();
        trial.fail(Target::Datanode(VICTIM), Outage::Pause)?;
        trial.writers.progress().await?;
        // The remaining follower may refuse reads until it has followed under the new epoch, so that time counts too.
        wait_for_reads(&readers, |read| read.by_follower).await?;
        reads.push(readers.log().longest_gap(VICTIM, stopped_at, now()));
        writes.push(trial.watched_pause(stopped_at));
        trial.heal(Target::Datanode(VICTIM), Outage::Pause).await?;
        trial.settle().await?;
    }
    println!("  hang: writes paused for {writes:.1?}, and reads at followers for {reads:.1?}");
    log.extend(readers.log());
    let (reads, writes) = (percentile(&reads, 50), percentile(&writes, 50));
    Ok(vec![
        Figure::millis("follower_hang_read_pause_ms", reads),
        Figure::millis("follower_hang_write_pause_ms", writes),
        Figure::new("follower_hang_reads_vs_writes", reads.div_duration_f64(writes), "ratio")
            .aims_at(MAX_HANG_RATIO),
    ])
}

/// Reads each region of a quiet fleet with two followers, and counts the share that each copy serves.
pub async fn spread(trial: &Trial) -> Result<Vec<Figure>, String> {
    let mut shares = Vec::new();
    for writer in 0..trial.size() {
        let (name, route) = (writer_name(writer), trial.route(writer)?);
        let copies = route.followers.iter().map(|follower| follower.node_id).chain([route.node_id]);
        let mut served: BTreeMap<u64, usize> = copies.map(|node| (node, 0)).collect();
        for _ in 0..SPREAD_READS {
            // No writer gets this far, so these reads are also the control of the check for stale reads.
            match read(&trial.client, &name, usize::MAX, LONG_BOUND)
                .await
                .map_err(|error| format!("{name}: {error}"))?
            {
                Read { has_put: true, .. } => return Err("a read does not notice a missing put".to_owned()),
                Read { node, .. } => *served.entry(node).or_default() += 1,
            }
        }
        println!("  reads of region {} by datanode: {served:?}", route.region_id);
        shares.extend(served.into_values().map(|reads| count(reads) / count(SPREAD_READS)));
    }
    let uneven = shares.iter().filter(|share| !SHARE.contains(*share)).count();
    Ok(vec![
        Figure::new("follower_read_share_min", shares.iter().copied().fold(1.0, f64::min), "ratio"),
        Figure::new("follower_read_share_max", shares.iter().copied().fold(0.0, f64::max), "ratio"),
        Figure::new("follower_copies_outside_share", count(uneven), "copies").at_most(0.0),
    ])
}

/// Reads all regions through `rounds` rounds of faults, and adds the reads to `log`. The world needs a proxy before metasrv.
pub async fn under_faults(trial: &mut Trial, rounds: usize, log: &mut ReadLog) -> Result<(), String> {
    let mut readers = Readers::new(&trial.client, &trial.writers);
    for writer in 0..trial.size() {
        readers.add_reader(writer, writer_name(writer), READ_INTERVAL, &BOUNDS);
        readers.add_session(format!("{}s", writer_name(writer)));
    }
    for round in 0..rounds {
        let victim = Target::Datanode(trial.ids()[round % trial.size()]);
        trial.fail(victim, Outage::Kill)?;
        wait_for_progress(trial, &readers).await?;
        trial.heal(victim, Outage::Kill).await?;
        trial.settle().await?;

        let right = 1 + round % (trial.size() - 1);
        merge(trial, right).await?;
        wait_for_progress(trial, &readers).await?;
        trial.wait_until_warm().await?;
        split_behind_a_follower(trial, &readers, right).await?;
        trial.settle().await?;
    }
    let served = readers.log();
    if !served.own.iter().any(|read| read.by_follower) {
        return Err("no follower served a session's read".to_owned());
    }
    log.extend(served);
    Ok(())
}

/// Cuts a follower off from metasrv, and splits its region. The follower does not learn that keys have left the region.
async fn split_behind_a_follower(trial: &Trial, readers: &Readers, right: usize) -> Result<(), String> {
    let route = trial.route(right)?;
    let id = route.followers.first().ok_or_else(|| format!("{route:?} has no follower"))?.node_id;
    let proxy = trial.metasrv_proxy.as_ref().ok_or("there is no proxy before metasrv")?;
    proxy.hold_process(trial.process(Target::Datanode(id))?.id());
    reach(&format!("the leader misses datanode {id}"), async || {
        tokio::time::sleep(POLL_PAUSE).await;
        let nodes = trial.nodes().await?;
        let alive = nodes.iter().find(|node| node.node_id == id && node.health == "alive");
        alive.map_or(Ok(()), |node| Err(format!("{node:?}")))
    })
    .await?;
    // A follower needs no metasrv while its epoch stays.
    wait_for_reads(readers, |read| read.by_follower && read.node == id).await?;
    let request =
        SplitRequest { keyspace: RANGED.to_owned(), at: writer_name(right).into(), ..Default::default() };
    let keyspaces = trial.meta.keyspaces();
    reach("the region is split", async || {
        if trial.route(right - 1)?.region_id != trial.route(right)?.region_id {
            return Ok(());
        }
        keyspaces.split(request.clone()).await.map(drop).map_err(text)
    })
    .await?;
    // The cut lasts until the old copy is older than all bounds but the longest.
    let split_at = now();
    while now().since(split_at) < BOUNDS[3] * 2 {
        wait_for_progress(trial, readers).await?;
    }
    proxy.release();
    Ok(())
}

/// Merges the region of the writer `right` into its left neighbour.
async fn merge(trial: &Trial, right: usize) -> Result<(), String> {
    let request =
        MergeRequest { keyspace: RANGED.to_owned(), at: writer_name(right).into(), ..Default::default() };
    let keyspaces = trial.meta.keyspaces();
    reach("the regions are merged", async || {
        if trial.route(right - 1)?.region_id == trial.route(right)?.region_id {
            return Ok(());
        }
        keyspaces.merge(request.clone()).await.map(drop).map_err(text)
    })
    .await
}

/// Waits until each region is written to again, and followers have served further reads.
async fn wait_for_progress(trial: &Trial, readers: &Readers) -> Result<(), String> {
    trial.writers.progress().await?;
    wait_for_reads(readers, |read| read.by_follower).await
}

/// Waits for [`READS_PER_STEP`] further bounded reads that are `wanted`.
async fn wait_for_reads(readers: &Readers, wanted: impl Fn(&Read) -> bool) -> Result<(), String> {
    let since = now();
    reach("followers serve reads", async || {
        tokio::time::sleep(POLL_PAUSE).await;
        match readers.log().bounded.iter().filter(|read| read.ended > since && wanted(read)).count() {
            READS_PER_STEP.. => Ok(()),
            served => Err(format!("they served {served}")),
        }
    })
    .await
}
