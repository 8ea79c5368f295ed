//! One fault of 30 s and 90 quiet seconds, which give both findings of the comparison time to apply.

use std::time::Duration;

use futures_util::future::join_all;
use metasrv_tests::figures::Figures;
use tokio::time::sleep;

use crate::fleet::trial::Fleet;
use crate::order::{Order, Scale, faults};
use crate::storage::StorageKind;
use crate::world::Setup;
use crate::world::outage::{Outage, Target};

/// The lengths of the fault and of the quiet time, in seconds.
const FULL: (u64, u64) = (30, 90);
const QUICK: (u64, u64) = (22, 0);

const PUT_INTERVAL: Duration = Duration::from_millis(500);

faults! {
    /// The closing round of a run.
    LongFault {
        /// The storage's server hangs. On a directory, a datanode dies while failovers are paused.
        Outage("status-long-fault", 1),
    }
    const FULL: Scale = Scale { nodes: 3, regions: 2 };
    const QUICK: Scale = Self::FULL;
    const IS_ISOLATED: bool = false;
}

/// Runs one round on each storage, side by side. Returns whether each recovered without a lost put.
pub async fn run(order: &Order<LongFault>) -> (Figures, bool) {
    let rounds = join_all(order.storages.iter().map(|storage| run_round(*storage, order))).await;
    let errors: Vec<String> = rounds.into_iter().filter_map(Result::err).collect();
    errors.iter().for_each(|why| eprintln!("error: status-long-fault: {why}"));
    (Figures::default(), errors.is_empty())
}

async fn run_round(storage: StorageKind, order: &Order<LongFault>) -> Result<(), String> {
    let (scale, (fault, quiet)) = (order.scale(), if order.options.quick { QUICK } else { FULL });
    println!("status-long-fault on {storage}: a fault of {fault} s, and {quiet} quiet seconds");
    let setup = Setup { storage, datanodes: scale.nodes, has_storage_proxies: true, ..Setup::default() };
    let mut fleet = Fleet::start(setup, scale.regions, PUT_INTERVAL, PUT_INTERVAL).await?;
    let injected = async {
        let (ids, outage) = match fleet.storage.server() {
            Some(_) => (fleet.ids(), Outage::StorageHang),
            None => {
                fleet.command("failover pause --for 1m --reason chaos").await?;
                (vec![1], Outage::Kill)
            }
        };
        ids.iter().try_for_each(|id| fleet.fail(Target::Datanode(*id), outage))?;
        sleep(Duration::from_secs(fault)).await;
        for id in ids {
            fleet.heal(Target::Datanode(id), outage).await?;
        }
        fleet.command("failover resume").await?;
        fleet.writers.progress().await
    }
    .await;
    fleet.explain(injected).await?;
    sleep(Duration::from_secs(quiet)).await;
    fleet.finish(&order.options, false).await?.violations().next().cloned().map_or(Ok(()), Err)
}
