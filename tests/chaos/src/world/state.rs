//! Reads the state of a [`World`] from outside, waits for it to recover, and sends operator commands.

use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::admin::{Event, Node, ProcedureView, Region};
use metasrv_tests::cluster::Leadership;
use metasrv_tests::copies::read_events;
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::wait::reach;
use metasrv_tests::workload::Routes;

use super::World;
use super::gateway::Gateway;
use crate::text;

/// Time limit of a request that is repeated until it succeeds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    /// Returns the replica that reports itself as the leader. If several do, the one with the highest term.
    pub async fn leader(&self) -> Result<Leadership, String> {
        let running = self.replicas.iter().enumerate().filter(|(_, replica)| replica.process.is_some());
        let probes = running.map(async |(index, replica)| {
            let status = replica.status().await.ok().filter(|status| status.role == "leader")?;
            Some(Leadership { replica: index, term: status.term })
        });
        let leaders = join_all(probes).await.into_iter().flatten();
        leaders.max_by_key(|leader| leader.term).ok_or_else(|| "no replica leads".to_owned())
    }

    /// Waits until an etcd member leads, and returns its index.
    pub async fn etcd_leader(&self) -> Result<usize, String> {
        reach("an etcd member leads", async || {
            for index in 0..self.etcd.members() {
                if Gateway(&self.etcd.addr(index)).leads().await? {
                    return Ok(index);
                }
            }
            Err("none does".to_owned())
        })
        .await
    }

    /// Returns the datanodes, as the leader lists them.
    pub async fn nodes(&self) -> Result<Vec<Node>, String> {
        let nodes = self.meta.admin().list_nodes().await.map_err(text)?.nodes;
        Ok(nodes.into_iter().filter(|node| node.role == "datanode").collect())
    }

    /// Waits for a leader, and returns all regions.
    pub async fn regions(&self) -> Result<Vec<Region>, String> {
        let list = async || Ok(self.meta.admin().list_regions(None).await.map_err(text)?.regions);
        reach("the leader lists all regions", list).await
    }

    /// Waits for a leader, and returns the datanode and epoch of each region.
    pub async fn routes(&self) -> Result<Routes, String> {
        Ok(self
            .regions()
            .await?
            .iter()
            .map(|region| (region.region_id, (region.node_id, region.epoch)))
            .collect())
    }

    /// Returns the running procedures.
    pub async fn procedures(&self) -> Result<Vec<ProcedureView>, String> {
        Ok(self.meta.operations().procedures().await.map_err(text)?.procedures)
    }

    /// Waits for a leader, and returns all events since the world's start.
    pub async fn events(&mut self) -> Result<&[Event], String> {
        reach("the events are listed", async || read_events(&self.meta, &mut self.events).await).await?;
        Ok(&self.events)
    }

    /// Waits for a leader, and returns the inconsistencies that it finds in the metadata.
    pub async fn findings(&self) -> Result<Vec<String>, String> {
        let check = async || self.meta.operations().check_store().await.map_err(text);
        let findings = reach("the store is checked", check).await?.findings;
        Ok(findings.into_iter().map(|finding| format!("{}: {}", finding.key, finding.what)).collect())
    }

    /// Waits until each etcd member takes writes, a replica leads, and all replicas have joined the election.
    pub async fn wait_for_servers(&self) -> Result<Leadership, String> {
        reach("every etcd member takes writes", async || {
            for index in 0..self.etcd.members() {
                Gateway(&self.etcd.addr(index)).writes().await?;
            }
            Ok(())
        })
        .await?;
        reach("all replicas have joined a leader", async || {
            let leader = self.leader().await?;
            let admin = self.meta.admin().with_deadline(PROBE_TIMEOUT);
            match admin.members_of(&self.replicas[leader.replica].addr()).await.map_err(text)?.len() {
                members if members == self.replicas.len() => Ok(leader),
                members => Err(format!("{members} have")),
            }
        })
        .await
    }

    /// Waits until each datanode is connected, alive and uncordoned.
    pub async fn wait_for_datanodes(&self) -> Result<(), String> {
        reach("every datanode is connected, alive and uncordoned", async || {
            let is_ready = |node: &&Node| node.connected && node.health == "alive" && node.duty == "open";
            match (self.nodes().await?.iter().filter(is_ready).count(), self.datanodes.len()) {
                (ready, all) if ready == all => Ok(()),
                (ready, all) => Err(format!("{ready} of {all} are")),
            }
        })
        .await
    }

    /// Waits until no procedure runs.
    pub async fn wait_for_procedures(&self) -> Result<(), String> {
        reach("no procedure runs", async || {
            self.procedures().await?.first().map_or(Ok(()), |procedure| Err(format!("{procedure:?}")))
        })
        .await
    }

    /// Waits until all servers and datanodes are back, no procedure runs, and nothing holds failovers back.
    pub async fn recovered(&self) -> Result<Leadership, String> {
        let leader = self.wait_for_servers().await?;
        self.wait_for_datanodes().await?;
        self.wait_for_procedures().await?;
        reach("failovers proceed", async || match self.meta.operations().failover(0).await.map_err(text)? {
            failover if failover.verdict == "proceed" => Ok(leader),
            failover => Err(format!("{}: {}", failover.verdict, failover.why)),
        })
        .await
    }

    /// Runs `metactl` with the words of `line`.
    pub async fn metactl(&self, line: &str) -> Run {
        let mut command = metactl::command(line);
        command.env("METACTL_METASRV", self.addrs().join(","));
        metactl::run(command).await
    }

    /// Runs `metactl`, and fails unless it succeeds.
    pub async fn command(&self, line: &str) -> Result<(), String> {
        match self.metactl(line).await {
            run if run.code == 0 => Ok(()),
            run => Err(format!("metactl {line}: {run:?}")),
        }
    }
}
