//! The playground's startup sequence, from no processes to a cluster with regions.
//!
//! | step | complete when | next action |
//! | --- | --- | --- |
//! | `Etcd` | etcd accepts connections, or is not used | start the replicas |
//! | `Replicas` | a replica leads | start the datanodes |
//! | `Datanodes` | all datanodes have a stream to the leader | create the regions |
//! | `Regions` | the regions exist | none |
//!
//! A failed call to create the regions may still have created them, so the region count is checked before a
//! retry.

use std::time::Duration;

use metasrv_base::format::format_count;
use metasrv_client::MetaClient;
use tokio::task::JoinHandle;

use super::child::ChildKind;
use super::cluster::Cluster;
use super::watch::{self, Observation};

/// Number of observation rounds between a failed creation of the regions and the retry. The first round may
/// have begun before the failure.
const ROUNDS_BEFORE_RETRY: u64 = 2;

/// The current step of the playground's startup.
pub enum StartupStep {
    /// Waiting for etcd to accept connections.
    Etcd,
    /// Waiting for the replicas to elect a leader.
    Replicas,
    /// Waiting for all datanodes to connect to the leader.
    Datanodes,
    /// Creating the keyspace and its regions.
    Regions {
        /// The creation call in flight, if any.
        call: Option<JoinHandle<Result<(), String>>>,
        /// The earliest observation round in which another call may be made.
        not_before: u64,
    },
    /// Startup has finished. Holds the time at which it did.
    Running(Duration),
}

impl StartupStep {
    /// Returns a description of the step for display.
    pub fn name(&self) -> &'static str {
        match self {
            StartupStep::Etcd => "starting etcd",
            StartupStep::Replicas => "waiting for a leader",
            StartupStep::Datanodes => "waiting for the datanodes",
            StartupStep::Regions { .. } => "creating regions",
            StartupStep::Running(_) => "running",
        }
    }

    /// Returns whether startup has finished.
    pub fn is_running(&self) -> bool {
        matches!(self, StartupStep::Running(_))
    }

    /// Advances to the next step if the current one is complete. Returns a message for the event log, if
    /// there is one. Must be called on the main thread.
    ///
    /// # Errors
    /// Fails if a process cannot be started.
    pub async fn advance(
        &mut self,
        at: Duration,
        seen: &Observation,
        cluster: &mut Cluster,
        wanted: &StartupTarget,
    ) -> Result<Option<String>, String> {
        let connected =
            seen.current_nodes().map_or(0, |nodes| nodes.iter().filter(|node| node.connected).count());
        match self {
            StartupStep::Etcd if seen.rounds > 0 && seen.etcd => {
                cluster.start(ChildKind::Metasrv)?;
                *self = StartupStep::Replicas;
            }
            StartupStep::Replicas if seen.leader.is_some() => {
                cluster.start(ChildKind::Datanode)?;
                *self = StartupStep::Datanodes;
            }
            StartupStep::Datanodes if connected >= wanted.datanodes => {
                *self = StartupStep::Regions { call: None, not_before: seen.rounds };
            }
            StartupStep::Regions { call: call @ None, not_before } if seen.rounds >= *not_before => {
                let Some(leader) = &seen.leader else { return Ok(None) };
                if leader.regions >= u64::from(wanted.regions) {
                    *self = StartupStep::Running(at);
                } else {
                    *call = Some(tokio::spawn(watch::create_regions(wanted.client.clone(), wanted.regions)));
                }
            }
            StartupStep::Regions { call: Some(call), .. } if call.is_finished() => {
                let created = call.await.unwrap_or_else(|error| Err(error.to_string()));
                match created {
                    Ok(()) => {
                        *self = StartupStep::Running(at);
                        return Ok(Some(format!(
                            "keyspace {} was created with {}",
                            watch::KEYSPACE,
                            format_count(wanted.regions, "region")
                        )));
                    }
                    Err(error) => {
                        *self = StartupStep::Regions {
                            call: None,
                            not_before: seen.rounds + ROUNDS_BEFORE_RETRY,
                        };
                        return Ok(Some(format!("cannot create the keyspace, retrying: {error}")));
                    }
                }
            }
            _ => {}
        }
        Ok(None)
    }
}

/// The cluster state that startup must reach.
pub struct StartupTarget {
    /// Number of datanodes that must be connected.
    pub datanodes: usize,
    /// Number of regions that must exist.
    pub regions: u32,
    /// Client used to create the regions.
    pub client: MetaClient,
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::cluster::{PlaygroundSize, Programs};
    use super::super::watch::{ObservedDatanode, ObservedLeader};
    use super::*;

    /// Checks that each startup step waits for its precondition, and that existing regions are not created
    /// again.
    #[tokio::test]
    async fn each_step_waits_for_the_one_below() {
        let programs = Programs { metasrv: "/bin/true".into(), datanode: "/bin/true".into(), etcd: None };
        let data = tempfile::tempdir().unwrap();
        let mut cluster =
            Cluster::plan(&programs, PlaygroundSize { replicas: 1, datanodes: 1 }, data.path(), None)
                .unwrap();
        assert!(Path::new("/bin/true").exists(), "it stands for every program");
        let client = watch::client(cluster.metasrv_addrs(), None).unwrap();
        let goal = StartupTarget { datanodes: 1, regions: 4, client };
        let mut step = StartupStep::Etcd;
        let mut seen = Observation::default();
        let mut names = Vec::new();
        for change in 0..6 {
            match change {
                1 => (seen.etcd, seen.rounds) = (true, 1),
                2 => {
                    seen.leader = Some(ObservedLeader {
                        name: "m1".into(),
                        term: 1,
                        regions: 4,
                        ..ObservedLeader::default()
                    });
                }
                3 => {
                    seen.nodes_term = 1;
                    seen.nodes = vec![ObservedDatanode {
                        id: 1,
                        connected: false,
                        is_lost: false,
                        fault: None,
                        regions: 4,
                        writable: 0,
                    }];
                }
                4 => seen.nodes[0].connected = true,
                _ => {}
            }
            step.advance(Duration::from_secs(change), &seen, &mut cluster, &goal).await.unwrap();
            names.push(step.name());
        }
        let waiting = "waiting for the datanodes";
        assert_eq!(
            names,
            ["starting etcd", "waiting for a leader", waiting, waiting, "creating regions", "running"]
        );
    }
}
