//! A world with one writer for each region, and the counts of its moves.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::admin::Event;
use metasrv_tests::wait::{now, reach};
use metasrv_tests::workload::Routes;

use crate::check::{Findings, verify};
use crate::order::Options;
use crate::workload::client::Client;
use crate::workload::writers::Writers;
use crate::workload::{Key, create_keyspace};
use crate::world::{Setup, World};

/// Pause between two polls of a slowly changing condition, which leaves the processors to the fleets.
pub const POLL_PAUSE: Duration = Duration::from_millis(200);

/// Returns the name of a writer, which is also the first key of its region.
pub fn writer_name(index: usize) -> String {
    format!("k{index:03}")
}

/// The state of a fleet at one instant, from which later moves are counted.
pub struct Mark {
    pub at: BootTime,
    events: usize,
    routes: Routes,
}

/// A world and its writers.
pub struct Fleet {
    /// One writer for each region. Each put has a new key.
    pub writers: Writers,
    /// The client that the writers use.
    pub client: Client,
    /// When the first datanodes had all connected.
    pub connected_at: BootTime,
    world: World,
}

impl Deref for Fleet {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Fleet {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

impl Fleet {
    /// Starts a world with this number of regions on each datanode, and waits until each region holds data. The regions of
    /// datanode 1 get a put at each interval `watched`, and all others at each interval `other`.
    pub async fn start(
        setup: Setup,
        regions: u32,
        watched: Duration,
        other: Duration,
    ) -> Result<Fleet, String> {
        let mut world = World::start(setup).await?;
        let (connected_at, regions) = (now(), world.datanodes.len() * regions as usize);
        let started = async {
            create_keyspace(
                &world,
                0,
                (1..regions).map(|index| writer_name(index).into_bytes()).collect(),
                0,
            )
            .await?;
            let client = Client::connect(&world, 1).await?;
            let writer = |index| {
                let route = client.locate(&Key::ranged(writer_name(index)))?;
                Ok((writer_name(index), if route.node_id == 1 { watched } else { other }))
            };
            let writers =
                reach("each region has a route", async || (0..regions).map(writer).collect()).await?;
            let writers = Writers::start(&client, writers, usize::MAX);
            writers.progress().await?;
            wait_for_passed_checks(&world).await?;
            Ok((writers, client))
        }
        .await;
        let (writers, client) = world.explain(started).await?;
        Ok(Fleet { writers, client, connected_at, world })
    }

    /// Returns the number of regions of each datanode.
    pub async fn region_counts(&self) -> Result<Vec<usize>, String> {
        let routes = self.routes().await?;
        Ok(self.ids().iter().map(|id| routes.values().filter(|(node, _)| node == id).count()).collect())
    }

    /// Records the time, the routes and the number of events.
    pub async fn mark(&mut self) -> Result<Mark, String> {
        Ok(Mark { events: self.events().await?.len(), routes: self.routes().await?, at: now() })
    }

    /// Returns the event of each migration and failover since `mark`. Fails if a route has changed without an event.
    pub async fn moves_since(&mut self, mark: &Mark) -> Result<Vec<Event>, String> {
        // A route and its event are one transaction, so the events that are read later cover these routes.
        let routes = self.routes().await?;
        let is_move =
            |event: &&Event| matches!(event.kind.as_str(), "region_migrated" | "region_failed_over");
        let moves: Vec<Event> = self.events().await?[mark.events..].iter().filter(is_move).cloned().collect();
        for (region, (node, _)) in routes {
            let has_stayed = mark.routes.get(&region).is_some_and(|(before, _)| *before == node);
            if !has_stayed && moves.iter().all(|event| event.region_id != region) {
                return Err(format!("region {region} moved to datanode {node} without an event"));
            }
        }
        Ok(moves)
    }

    /// Waits until each region is writable, stops the writers, and runs [`verify`].
    pub async fn finish(mut self, options: &Options, has_missed: bool) -> Result<Findings, String> {
        let stopped = self.writers.stop().await;
        self.explain(stopped).await?;
        Ok(verify(self.world, &self.client, options, has_missed).await)
    }
}

/// Waits until each datanode's latest storage check has passed.
pub async fn wait_for_passed_checks(world: &World) -> Result<(), String> {
    reach("every datanode passes its storage check", async || {
        tokio::time::sleep(POLL_PAUSE).await;
        match world.nodes().await?.iter().find(|node| node.storage_check != "passed") {
            Some(node) => {
                Err(format!("datanode {} reports {:?} {}", node.node_id, node.storage_check, node.problem))
            }
            None => Ok(()),
        }
    })
    .await
}
