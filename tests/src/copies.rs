//! Observes the copies of regions from outside: their states and events at the leader, and each datanode's status and readiness.

use std::time::Duration;

use metasrv_client::MetaClient;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{DatanodeStatusRequest, DatanodeStatusResponse, Event, ListEventsRequest, Region};
use tokio::process::Command;

use crate::binaries::binary;
use crate::metactl::{self, Run};
use crate::replica::channel;
use crate::wait::reach;

/// Pause between two polls, which leaves the processors to the datanodes that load.
pub const POLL_PAUSE: Duration = Duration::from_millis(75);

/// Waits until no procedure runs, and each region is writable and has exactly `followers` followers, all of them warm.
/// Returns the regions.
///
/// # Errors
/// A region does not reach that state.
pub async fn wait_until_warm(meta: &MetaClient, followers: usize) -> Result<Vec<Region>, String> {
    reach(&format!("each region is writable, with {followers} warm followers"), async || {
        tokio::time::sleep(POLL_PAUSE).await;
        let running = meta.operations().procedures().await.map_err(|error| error.to_string())?.procedures;
        if let Some(procedure) = running.first() {
            return Err(format!("{procedure:?}"));
        }
        let regions = meta.admin().list_regions(None).await.map_err(|error| error.to_string())?.regions;
        let is_warm = |region: &Region| {
            region.writable
                && region.followers.len() == followers
                && region.followers.iter().all(|follower| follower.state == "warm")
        };
        match regions.iter().find(|region| !is_warm(region)) {
            Some(region) => Err(format!("{region:?}")),
            None if regions.is_empty() => Err("there is no region".to_owned()),
            None => Ok(regions),
        }
    })
    .await
}

/// Appends the events that are newer than the last one in `events`.
///
/// # Errors
/// The leader does not respond.
pub async fn read_events(meta: &MetaClient, events: &mut Vec<Event>) -> Result<(), String> {
    loop {
        let request =
            ListEventsRequest { after: events.last().map_or(0, |last| last.id), ..Default::default() };
        match meta.operations().events(request).await.map_err(|error| error.to_string())? {
            page if page.is_empty() => return Ok(()),
            page => events.extend(page),
        }
    }
}

/// Returns the status of the reference datanode at `addr`.
///
/// # Errors
/// The datanode does not respond.
pub async fn datanode_status(addr: &str) -> Result<DatanodeStatusResponse, String> {
    let response = KeyValueClient::new(channel(addr)).status(DatanodeStatusRequest {}).await;
    response.map(tonic::Response::into_inner).map_err(|status| format!("{addr}: {}", status.message()))
}

/// Runs `datanode health` with these flags against the reference datanode at `addr`.
pub async fn probe_health(addr: &str, flags: &[&str]) -> Run {
    let mut command = Command::new(binary("datanode"));
    command.args(["health", "--grpc-addr", addr]).args(flags).kill_on_drop(true);
    metactl::run(command).await
}
