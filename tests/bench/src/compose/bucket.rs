//! compose.s3.yaml: three datanodes in separate containers that share only a bucket. No acknowledged put may be lost.

use std::collections::BTreeSet;

use super::engine::docker;
use super::manual::KEY_VALUE_STORE;
use super::project::Project;
use crate::{count, millis};
use metasrv_tests::figures::Figures;
use metasrv_tests::object::client::{Keyspace, Writers};
use metasrv_tests::wait::reach;

/// Splits regions, kills a datanode, pauses another, and merges the regions again, all under writers.
///
/// # Errors
/// A step failed, or a put was lost. The project may still exist then.
pub async fn run(tool: Option<&str>, figures: &mut Figures) -> Result<(), String> {
    let mut project = Project::prepare(tool).await?;
    for words in project.up(KEY_VALUE_STORE).await? {
        project.compose(&words).await?;
    }
    share_no_volume(&project).await?;
    let inside = async |service: &str, line: &str| project.compose(&format!("exec {service} {line}")).await;
    // A change is refused while another one has the region.
    let metactl =
        async |line: &str| reach(line, async || inside("metasrv-1", &format!("metactl {line}")).await).await;
    metactl("keyspace create ranges --range --at h p").await?;
    inside("datanode-1", "datanode put --keyspace ranges ada 1815").await?;

    let local = |port: &u16| format!("127.0.0.1:{port}");
    let replicas: Vec<String> = project.replica_ports.iter().map(local).collect();
    let keyspace =
        Keyspace::connect(&replicas, "ranges", (1..).zip(project.datanode_ports.iter().map(local)).collect())
            .await?;
    let writers = Writers::start(&keyspace, ["b", "f", "j", "n", "r", "w"]);
    writers.progress().await?;
    for at in ["d", "l", "t"] {
        metactl(&format!("keyspace split ranges --at {at}")).await?;
    }
    writers.progress().await?;

    let killed = format!("datanode-{}", keyspace.locate("b").node_id);
    docker(["container", "kill", &project.container(&killed).await?]).await?;
    figures.add("compose_s3_kill_gap_ms", millis(writers.progress().await?), "ms");
    docker(["container", "start", &project.container(&killed).await?]).await?;
    project.healthy(&killed).await?;

    let paused = format!("datanode-{}", keyspace.locate("w").node_id);
    docker(["container", "pause", &project.container(&paused).await?]).await?;
    writers.progress().await?;
    docker(["container", "unpause", &project.container(&paused).await?]).await?;
    project.healthy(&paused).await?;

    for at in ["d", "p", "t"] {
        metactl(&format!("keyspace merge ranges --at {at}")).await?;
    }
    writers.progress().await?;
    let (acknowledged, lost) = writers.finish().await?;
    figures.add("compose_s3_acknowledged_puts", count(acknowledged as u64), "puts");
    figures.add("compose_s3_lost_puts", count(lost.len() as u64), "puts");
    let first = inside("datanode-2", "datanode get --keyspace ranges ada").await?;
    project.down(KEY_VALUE_STORE).await?;
    if lost.is_empty() && first == "1815" {
        Ok(())
    } else {
        Err(format!("lost: {lost:?}; the first key has {first:?}"))
    }
}

async fn share_no_volume(project: &Project) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for service in ["datanode-1", "datanode-2", "datanode-3", "s3"] {
        let id = project.container(service).await?;
        let mounts =
            docker(["container", "inspect", "--format", "{{range .Mounts}}{{.Source}} {{end}}", &id]).await?;
        if let Some(shared) = mounts.split_whitespace().find(|source| !seen.insert((*source).to_owned())) {
            return Err(format!("{service} shares {shared} with another container"));
        }
    }
    Ok(())
}
