//! A fleet for the follower faults. Each datanode leads one region, and regions return to that datanode after each round.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use metasrv_client::Route;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{MigrateRegionRequest, NodeLeaseRecord};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::decode;
use metasrv_store::store::Store as _;
use metasrv_tests::copies::{POLL_PAUSE, datanode_status, probe_health, wait_until_warm};
use metasrv_tests::space;
use metasrv_tests::wait::reach;

use crate::fleet::trial::{Fleet, writer_name};
use crate::workload::{Key, RANGED};
use crate::world::Setup;
use crate::world::outage::{Outage, Target};
use crate::{REASON, text};

/// Interval between the puts to the victim's region, which is the resolution of a failover's pause.
const WATCHED_PUT_INTERVAL: Duration = Duration::from_millis(5);

/// Interval between the puts to any other region.
const PUT_INTERVAL: Duration = Duration::from_millis(20);

/// Interval between the puts to each region if no pause is compared.
const SLOW_PUT_INTERVAL: Duration = Duration::from_millis(50);

/// The id of the datanode that is killed or stopped.
pub const VICTIM: u64 = 1;

/// A fleet, and the state that the faults restore it to.
pub struct Trial {
    pub fleet: Fleet,
    /// For each datanode, the index of the writer whose region it leads at rest, and the pairs that the region was filled with.
    regions: Vec<(usize, u64)>,
    followers: usize,
}

impl Deref for Trial {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        &self.fleet
    }
}

impl DerefMut for Trial {
    fn deref_mut(&mut self) -> &mut Fleet {
        &mut self.fleet
    }
}

impl Trial {
    /// Starts a fleet whose regions are empty and have no followers.
    pub async fn start(setup: Setup, compares_pauses: bool) -> Result<Trial, String> {
        let (watched, other) = if compares_pauses {
            (WATCHED_PUT_INTERVAL, PUT_INTERVAL)
        } else {
            (SLOW_PUT_INTERVAL, SLOW_PUT_INTERVAL)
        };
        let mut trial =
            Trial { fleet: Fleet::start(setup, 1, watched, other).await?, regions: Vec::new(), followers: 0 };
        for id in trial.ids() {
            let writer =
                (0..trial.size()).find(|writer| trial.route(*writer).is_ok_and(|route| route.node_id == id));
            trial.regions.push((writer.ok_or("a datanode got no region")?, 0));
        }
        Ok(trial)
    }

    /// Returns the number of datanodes, which is also the number of regions and of writers.
    pub fn size(&self) -> usize {
        self.datanodes.len()
    }

    /// Returns the index of the writer whose region the victim leads at rest.
    pub fn watched_writer(&self) -> usize {
        self.regions[VICTIM as usize - 1].0
    }

    /// Returns the longest pause of writes to the victim's region since `from`.
    pub fn watched_pause(&self, from: BootTime) -> Duration {
        self.writers.ledger()[self.watched_writer()].longest_pause(from)
    }

    /// Returns the route of a writer's region.
    pub fn route(&self, writer: usize) -> Result<Route, String> {
        self.client.locate(&Key::ranged(writer_name(writer)))
    }

    /// Sets the number of followers of each region, and waits until they are warm.
    pub async fn set_followers(&mut self, followers: usize) -> Result<(), String> {
        self.command(&format!("keyspace set {RANGED} --followers {followers}")).await?;
        self.followers = followers;
        self.settle().await
    }

    /// Grows the regions of these datanodes to `pairs` pairs. Each datanode is down meanwhile, and no region may have followers.
    pub async fn grow(&mut self, ids: Vec<u64>, pairs: u64) -> Result<(), String> {
        for id in ids {
            let (writer, filled) = self.regions[id as usize - 1];
            if pairs <= filled {
                continue;
            }
            self.command("failover pause --for 1h --reason fill").await?;
            self.fail(Target::Datanode(id), Outage::Kill)?;
            // The tilde sorts the pairs behind the keys of the writer, and before the next region.
            self.storage
                .fill(self.route(writer)?.region_id, &format!("{}~", writer_name(writer)), filled..pairs)
                .await?;
            self.regions[id as usize - 1].1 = pairs;
            self.heal(Target::Datanode(id), Outage::Kill).await?;
            self.wait_until_ready(id).await?;
            self.command("failover resume").await?;
            self.settle().await?;
        }
        Ok(())
    }

    /// Moves each region back to its datanode, and waits until all followers are warm and the next failure is detected at once.
    pub async fn settle(&self) -> Result<(), String> {
        self.writers.progress().await?;
        for id in self.ids() {
            self.wait_until_ready(id).await?;
        }
        reach("each region is back on its datanode", async || {
            self.wait_until_warm().await?;
            for (id, (writer, _)) in self.ids().into_iter().zip(&self.regions) {
                let Route { region_id, node_id, .. } = self.route(*writer)?;
                if node_id != id {
                    let request =
                        MigrateRegionRequest { region_id, to_node: Some(id), reason: REASON.to_owned() };
                    self.meta.operations().migrate_region(request).await.map_err(text)?;
                    return Err(format!("region {region_id} is on datanode {node_id}"));
                }
            }
            Ok(())
        })
        .await?;
        self.wait_for_probes().await?;
        self.writers.progress().await
    }

    /// Waits until each region is writable, and all of its followers are warm.
    pub async fn wait_until_warm(&self) -> Result<(), String> {
        wait_until_warm(&self.meta, self.followers).await.map(drop)
    }

    /// Waits until a datanode passes its readiness probe.
    pub async fn wait_until_ready(&self, id: u64) -> Result<(), String> {
        reach(&format!("datanode {id} is ready"), async || {
            tokio::time::sleep(POLL_PAUSE).await;
            let probe = probe_health(self.addr_of(id)?, &["--ready"]).await;
            if probe.code == 0 { Ok(()) } else { Err(probe.said) }
        })
        .await
    }

    /// Returns the number of regions that the current processes of these datanodes have loaded from the beginning.
    pub async fn loads(&self, ids: &[u64]) -> Result<u64, String> {
        let mut sum = 0;
        for id in ids {
            sum += datanode_status(self.addr_of(*id)?).await?.region_loads;
        }
        Ok(sum)
    }

    /// Waits until each datanode is alive, and the leader has reached its port. A refused connection proves a death only then.
    /// The leader probes only datanodes that own a region.
    async fn wait_for_probes(&self) -> Result<(), String> {
        self.wait_for_datanodes().await?;
        let store = space::store(&self.etcd);
        reach("the leader has probed every datanode's port", async || {
            tokio::time::sleep(POLL_PAUSE).await;
            for id in self.ids() {
                let key = Keys::new("/metasrv").lease(&NodeKey::datanode(ClusterId(0), NodeId(id)));
                let stored =
                    store.get(&key).await.map_err(text)?.ok_or_else(|| format!("{key} is missing"))?;
                let lease: NodeLeaseRecord = decode(&stored).map_err(text)?;
                if !lease.port_answers {
                    return Err(format!("datanode {id} has {lease:?}"));
                }
            }
            Ok(())
        })
        .await
    }
}
