//! A region that kills its datanodes, and one that none can open.

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use metasrv_proto::admin::PutRequest;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_tests::replica::channel;
use metasrv_tests::wait::{now, reach};
use tokio::time::sleep;

use crate::fleet::trial::{Fleet, POLL_PAUSE, writer_name};
use crate::report::{Figure, count};
use crate::storage::directory::{SHARED, newest_segment};
use crate::text;
use crate::workload::Key;
use crate::world::outage::{Outage, Target};

/// The size of the oversized region, and the growth at which a datanode is killed.
const REGION_BYTES: usize = 64 << 20;
const ALLOWED_GROWTH: u64 = 32 << 20;

const VALUE_BYTES: usize = 256 << 10;

/// Interval at which the stand-in for the kernel's OOM killer reads the datanodes' memory.
const KILLER_INTERVAL: Duration = Duration::from_millis(10);

/// Time in which each intact region must take a put after the observation. It is shorter than any back-off.
const WRITE_WINDOW: Duration = Duration::from_secs(5);

/// Fills the first region, and for `length` kills and restarts each datanode that loads it.
pub async fn poison(fleet: &mut Fleet, length: Duration) -> Result<Vec<Figure>, String> {
    let memory = |fleet: &Fleet, id| fleet.process(Target::Datanode(id)).map_or(0, |it| it.anonymous_bytes());
    let limit = fleet.ids().into_iter().map(|id| memory(fleet, id)).max().unwrap_or(0) + ALLOWED_GROWTH;
    let route = fleet.client.locate(&Key::ranged(writer_name(0)))?;
    let mut datanode = KeyValueClient::new(channel(&route.node_addr));
    for number in 0..REGION_BYTES / VALUE_BYTES {
        let put = PutRequest {
            region_id: route.region_id,
            key: format!("big{number}").into(),
            value: vec![b'v'; VALUE_BYTES],
        };
        datanode.put(route.request(put)).await.map_err(text)?;
    }
    let (end, mut crashes) = (now() + length, 0);
    while now() < end + WRITE_WINDOW {
        sleep(KILLER_INTERVAL).await;
        for id in fleet.ids() {
            if memory(fleet, id) > limit {
                crashes += usize::from(now() < end);
                fleet.bounce(Target::Datanode(id), Outage::Kill).await?;
            }
        }
    }
    let unwritable = fleet.writers.ledger()[1..]
        .iter()
        .filter(|log| log.acknowledged_before(end) == log.puts.len())
        .count();
    retry_as_offered(fleet, route.region_id).await?;
    Ok(vec![
        Figure::new("poison_crashes", count(crashes), "processes").at_most(4.0),
        Figure::new("poison_other_regions_unwritable", count(unwritable), "regions").at_most(0.0),
    ])
}

/// Damages the log of the first region, and counts the moves of other regions for `length` after its quarantine.
pub async fn damage(fleet: &mut Fleet, length: Duration) -> Result<Vec<Figure>, String> {
    let route = fleet.client.locate(&Key::ranged(writer_name(0)))?;
    let (region, owner) = (route.region_id, Target::Datanode(route.node_id));
    // The datanode keeps its regions, so that its restart gives the planner nothing to do.
    fleet.command(&format!("node restarting {} --for 1m", route.node_id)).await?;
    fleet.fail(owner, Outage::Kill)?;
    let segment = newest_segment(&fleet.directory().join(SHARED).join(region.to_string())).map_err(text)?;
    let (file, mut header) =
        (std::fs::File::options().read(true).write(true).open(segment).map_err(text)?, [0; 8]);
    file.read_exact_at(&mut header, 8).and_then(|()| file.write_all_at(b"damaged!", 8)).map_err(text)?;
    fleet.heal(owner, Outage::Kill).await?;
    reach("the region is quarantined", async || {
        sleep(POLL_PAUSE).await;
        let is_found =
            fleet.events().await?.iter().any(|it| it.kind == "region_quarantined" && it.region_id == region);
        is_found.then_some(()).ok_or_else(|| "it has no such event".to_owned())
    })
    .await?;
    let mark = fleet.mark().await?;
    sleep(length).await;
    let moves = fleet.moves_since(&mark).await?.iter().filter(|event| event.region_id != region).count();
    file.write_all_at(&header, 8).map_err(text)?;
    retry_as_offered(fleet, region).await?;
    Ok(vec![Figure::new("damaged_region_intact_moves", count(moves), "moves").at_most(0.0)])
}

/// Runs the command that `status` offers for a quarantined region, unless an automatic retry has cured the region.
async fn retry_as_offered(fleet: &Fleet, region: u64) -> Result<(), String> {
    let line = format!("region retry {region}");
    match fleet.metactl("status").await {
        status if status.code == 0 => Ok(()),
        status if format!("{}{}", status.data, status.said).contains(&format!("metactl {line}")) => {
            fleet.command(&line).await
        }
        status => Err(format!("status does not offer `metactl {line}`: {status:?}")),
    }
}
