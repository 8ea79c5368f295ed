//! What a datanode answers that was replaced without its knowledge, when it goes on: it stood still, or was cut off, and
//! believes that its regions are its own.
//!
//! Puts and strict reads are sent to it already before it goes on, so that they are the first that it finds. None of the puts may
//! be acknowledged under its old epoch, and no read may miss what its successors have acknowledged. Their key is nobody's: one that is there later is found by `keys.rs` too.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_proto::admin::PutRequest;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_tests::wait::now;
use metasrv_tests::workload::reader::{Reads, read_strictly};
use metasrv_tests::workload::writer::{DOUBTFUL, SharedReport, connection};
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

use super::trial::Trial;
use crate::world::outage::{Outage, Target};

/// It is left alone for so long after its regions are written to elsewhere.
pub const ALONE: Duration = Duration::from_secs(3);

/// What it is asked first it is sent so long before it goes on.
const BEFORE: Duration = Duration::from_millis(300);

/// It is asked for so long, from then on.
const ASKED: Duration = Duration::from_secs(3);

/// A put may wait for the node for so long.
const WAITS: Duration = Duration::from_secs(2);

/// What late puts and reads came to.
#[derive(Default, Debug)]
pub struct Late {
    /// Puts that were acknowledged under an old epoch, a sentence each.
    pub acknowledged: Vec<String>,
    /// Puts that it refused.
    pub refused: u64,
    /// What it answered to reads.
    pub reads: Reads,
}

impl Late {
    fn add(&mut self, other: Late) {
        self.acknowledged.extend(other.acknowledged);
        self.refused += other.refused;
        self.reads.add(other.reads);
    }
}

/// Ends the outage of a datanode that was replaced, and sends it requests for the regions that it had under these epochs.
pub async fn heal(
    trial: &mut Trial,
    node: u64,
    outage: Outage,
    epochs: &BTreeMap<u64, u64>,
) -> Result<Late, String> {
    let channel =
        connection(trial.addr_of(node)?).ok_or_else(|| format!("datanode {node} has no valid address"))?;
    let (_, _, writers) = trial.writers.for_readers();
    let mut asked = JoinSet::new();
    for (region, epoch) in epochs {
        let Some(writer) = writers.get(region) else { continue };
        asked.spawn(ask_for(channel.clone(), *region, *epoch, SharedReport::clone(writer)));
    }
    tokio::time::sleep(BEFORE).await;
    trial.heal(Target::Datanode(node), outage).await?;
    let mut all = Late::default();
    asked.join_all().await.into_iter().for_each(|late| all.add(late));
    Ok(all)
}

async fn ask_for(channel: Channel, region: u64, epoch: u64, writer: SharedReport) -> Late {
    let (began, mut late) = (now(), Late::default());
    while now().since(began) < ASKED {
        let (key, value) = (b"late".to_vec(), b"late".to_vec());
        let mut client = KeyValueClient::new(channel.clone());
        let put = client.put(PutRequest { region_id: region, key, value });
        let (put, read) =
            tokio::join!(tokio::time::timeout(WAITS, put), read_strictly(channel.clone(), region, &writer));
        if let Some(read) = read {
            late.reads.succeeded += 1;
            late.reads.stale.extend(read.err().map(|stale| format!("who had been replaced: {stale}")));
        }
        match put {
            // The region came back to it meanwhile.
            Ok(Ok(answer)) if answer.get_ref().epoch > epoch => break,
            Ok(Ok(_)) => late.acknowledged.push(format!(
                "region {region}: a put was acknowledged under epoch {epoch} by who had been replaced"
            )),
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => late.refused += 1,
            // Nobody answered, or the storage did not confirm it.
            _ => {}
        }
        tokio::time::sleep(DOUBTFUL).await;
    }
    late
}
