//! An isolated world, with datanodes on the SDK, witnesses and a client that creates regions, all in this process.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use metasrv_core::timing::leadership;
use metasrv_proto::admin::CreateRegionsRequest;
use metasrv_tests::cluster::Leadership;
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::{now, reach};
use metasrv_tests::workload::ledger::Ledger;
use metasrv_tests::workload::nodes::{Nodes, SharedLedger, look};

use super::witness::Witnesses;
use super::writer::Writer;
use crate::order::Scale;
use crate::world::{Setup, World};

/// TTL of a leader's lease, as it is by default.
pub const ELECTION_TTL: Duration = Duration::from_secs(5);

/// Heartbeat interval, as it is by default.
pub const INTERVAL: Duration = Duration::from_secs(1);

/// Calls that create regions at the same time.
const CREATING: usize = 8;

/// The quota of an etcd that is filled within seconds, and has room for metasrv's own keys.
const SMALL_QUOTA: u64 = 96 << 20;

/// The world and its workload. The world stops last.
pub struct Trial {
    pub nodes: Nodes,
    /// The responses that the datanodes and the witnesses got.
    pub ledger: SharedLedger,
    /// Creates regions during the faults.
    pub writer: Option<Writer>,
    /// One witness for each replica.
    pub witnesses: Witnesses,
    world: World,
    scale: Scale,
}

impl Deref for Trial {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Trial {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

impl Trial {
    /// Starts the world, and waits until every region is leased.
    pub async fn start(scale: Scale, has_small_etcd: bool) -> Result<Trial, String> {
        let etcd_arguments =
            Vec::from_iter(has_small_etcd.then(|| format!("--quota-backend-bytes={SMALL_QUOTA}")));
        let mut world = World::start(Setup { is_isolated: true, etcd_arguments, ..Setup::default() }).await?;
        let (place, addrs) = (world.place("nodes")?, world.addrs());
        let ledger: SharedLedger =
            Arc::new(Ledger::new(scale.nodes as usize, leadership(ELECTION_TTL)).into());
        let nodes = Nodes::start(scale.nodes, &addrs, Arc::clone(&ledger), &place).await?;
        let mut trial =
            Trial { nodes, witnesses: Witnesses::start(&addrs, &ledger), ledger, writer: None, world, scale };
        trial.create_regions().await?;
        trial.settle().await?;
        trial.writer = Some(Writer::start(trial.replicas.iter().map(Replica::admin).collect(), scale.nodes));
        Ok(trial)
    }

    async fn create_regions(&self) -> Result<(), String> {
        reach("every node is connected", async || {
            let leader = self.leader().await?;
            match look(&self.ledger).accepted_since(leader.term, metasrv_core::time::BootTime::ZERO) {
                accepted if accepted == self.nodes.len() => Ok(()),
                accepted => Err(format!("{accepted} of {} are", self.nodes.len())),
            }
        })
        .await?;
        let admin = self.replicas[self.leader().await?.replica].admin();
        futures_util::stream::iter(1..=self.scale.nodes)
            .map(|node| {
                let mut admin = admin.clone();
                let request = CreateRegionsRequest {
                    count: self.scale.regions,
                    node_id: Some(node),
                    ..CreateRegionsRequest::default()
                };
                async move { admin.create_regions(request).await.map(|_| ()) }
            })
            .buffer_unordered(CREATING)
            .try_collect::<()>()
            .await
            .map_err(|status| format!("regions cannot be created: {status}"))
    }

    /// Waits until all servers are back, and every region is leased under the current term.
    pub async fn settle(&self) -> Result<Leadership, String> {
        self.wait_for_servers().await?;
        self.leased().await
    }

    /// Waits until every node was answered by the present leader, from now on, and may write to all of its regions.
    pub async fn leased(&self) -> Result<Leadership, String> {
        let since = now();
        let regions = usize::try_from(self.scale.regions).unwrap_or(usize::MAX);
        reach("every node is leased by the present leader", async || {
            let leader = self.leader().await?;
            let accepted = look(&self.ledger).accepted_since(leader.term, since);
            if accepted < self.nodes.len() {
                return Err(format!("{accepted} of {} nodes were answered", self.nodes.len()));
            }
            self.nodes.leased(regions).map(|()| leader)
        })
        .await
    }

    /// Whether every node was answered under this term or a higher one, and may write to all of its regions.
    pub fn is_leased(&self, term: u64) -> bool {
        let accepted = look(&self.ledger).accepted_since(term, metasrv_core::time::BootTime::ZERO);
        let regions = usize::try_from(self.scale.regions).unwrap_or(usize::MAX);
        accepted == self.nodes.len() && self.nodes.leased(regions).is_ok()
    }
}
