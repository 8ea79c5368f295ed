//! Watches one replica through `Overview.Watch`.

use std::time::Duration;

use metasrv_proto::admin::{
    EtcdState, FollowerView, GetStatusResponse, ListMembersRequest, ListNodesRequest, Member, MissingMember,
    WatchOverviewRequest, WatchOverviewResponse,
};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::activity::ActivityTracker;
use super::fleet::Fleet;
use super::link::{Link, Replicas};

/// Time without a response after which a replica counts as unresponsive. Allows for two missed updates.
pub const REPLICA_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between attempts to reconnect to a replica.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Number of reports after which the missing replicas are listed again, even if the members have not changed.
const MISSING_REFRESH_REPORTS: u32 = 5;

/// The latest state reported by one replica.
#[derive(Clone)]
pub struct Report {
    /// Connection to the replica.
    pub link: Link,
    /// The replica's own status and its assessment of the cluster.
    pub status: GetStatusResponse,
    /// The cluster members known to the replica.
    pub members: Vec<Member>,
    /// The replicas that have left the election without being replaced.
    pub missing: Vec<MissingMember>,
    /// The state of etcd. `None` if the replica does not use etcd.
    pub etcd: Option<EtcdState>,
    /// The state of the nodes. `None` unless the replica is the leader.
    pub fleet: Option<Fleet>,
}

/// Returns the connection to the standby with the highest store revision, and how current its view is.
pub fn freshest_standby<'a>(reports: impl Iterator<Item = &'a Report>) -> Option<(&'a Link, FollowerView)> {
    let standbys = reports.filter_map(|report| Some((&report.link, report.status.follower?)));
    standbys.max_by_key(|(_, view)| view.revision)
}

/// A replica's address, with its report or the error that prevented one.
pub type ReplicaUpdate = (String, Result<Report, Status>);

/// Sends a replica's reports and errors to `news`, reconnecting as needed. Returns when the receiver is
/// dropped.
pub async fn watch(
    replicas: Replicas,
    addr: String,
    attention: ActivityTracker,
    news: mpsc::Sender<ReplicaUpdate>,
) {
    loop {
        let Err(why) = forward_reports(&replicas, &addr, &attention, &news).await else { continue };
        if news.send((addr.clone(), Err(why))).await.is_err() {
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Forwards reports from one watch stream. Returns `Ok` when the stream must be reopened in the other mode:
/// brief while the console is idle, or with all nodes while it is in use.
async fn forward_reports(
    replicas: &Replicas,
    addr: &str,
    attention: &ActivityTracker,
    news: &mpsc::Sender<ReplicaUpdate>,
) -> Result<(), Status> {
    let brief = !attention.is_active();
    let link = with_timeout(replicas.connect(addr)).await?;
    let ended = |_| Status::cancelled("the console has shut down");
    let mut known = Fleet::default();
    let mut stream = with_timeout(link.overview().watch(WatchOverviewRequest { brief })).await?.into_inner();
    let (mut missing, mut listed_members, mut reports) = (Vec::new(), Vec::new(), 0);
    while brief || attention.is_active() {
        let message = tokio::select! {
            message = with_timeout(stream.message()) => message?.ok_or_else(|| Status::unavailable("the replica closed the connection"))?,
            () = attention.wait_until_active(), if brief && known.head.summed => break,
        };
        let WatchOverviewResponse { status, members, etcd, fleet } = message;
        reports = (reports + 1) % MISSING_REFRESH_REPORTS;
        if reports == 0 || members != listed_members {
            let listed = with_timeout(link.admin().list_members(ListMembersRequest {})).await;
            missing = listed.map(|listed| listed.into_inner().missing).unwrap_or_default();
            listed_members.clone_from(&members);
        }
        let leads = fleet.is_some();
        match fleet {
            Some(changes) => known.apply(changes),
            None => known = Fleet::default(),
        }
        let (status, fleet) = (status.unwrap_or_default(), leads.then(|| known.clone()));
        let report = Report { link: link.clone(), status, members, missing: missing.clone(), etcd, fleet };
        news.send((addr.to_owned(), Ok(report))).await.map_err(ended)?;
    }
    Ok(())
}

/// Lists the nodes known to a leader, or the nodes that a standby has read from the store.
pub async fn list_nodes(link: &Link) -> Result<Fleet, Status> {
    let request = ListNodesRequest { allow_follower: true, leave_out_persisted: true };
    let (mut chunks, mut nodes) = (link.admin().list_nodes(request).await?.into_inner(), Vec::new());
    while let Some(chunk) = chunks.message().await? {
        nodes.extend(chunk.nodes);
    }
    Ok(Fleet::from_nodes(nodes))
}

/// Awaits a call, and fails with `DeadlineExceeded` after [`REPLICA_TIMEOUT`].
pub async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no response within {} s", REPLICA_TIMEOUT.as_secs()));
    timeout(REPLICA_TIMEOUT, call).await.map_err(late)?
}
