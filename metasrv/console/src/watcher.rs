//! Watches one replica through `Overview.Watch`. An older replica without that RPC is polled once per second,
//! with the calls that `metactl` uses.

use std::time::Duration;

use metasrv_proto::admin::{
    EtcdState, FollowerView, GetFailoverRequest, GetStatusRequest, GetStatusResponse, ListMembersRequest,
    ListNodesRequest, ListProceduresRequest, Member, MissingMember, WatchOverviewRequest,
    WatchOverviewResponse,
};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::activity::ActivityTracker;
use super::fleet::{Fleet, NODES_PER_SECOND};
use super::link::{Link, Replicas};

/// Time without a response after which a replica counts as unresponsive. Allows for two missed updates.
pub const REPLICA_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between attempts to reconnect to a replica, and between polls of an older replica.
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
    /// The state of etcd. `None` if the replica does not use etcd or runs an older version.
    pub etcd: Option<EtcdState>,
    /// The state of the nodes. `None` unless the replica is the leader.
    pub fleet: Option<Fleet>,
}

/// Returns the connection to the standby with the highest store revision, and how current its view is.
pub fn freshest_standby<'a>(reports: impl Iterator<Item = &'a Report>) -> Option<(&'a Link, FollowerView)> {
    let followers = reports.filter_map(|report| Some((&report.link, report.status.follower?)));
    followers.max_by_key(|(_, view)| view.revision)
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
    let (mut known, mut age) = (Fleet::default(), 0);
    let mut stream = loop {
        match with_timeout(link.overview().watch(WatchOverviewRequest { brief })).await {
            Err(status) if status.code() == Code::Unimplemented && replicas.allow_legacy_calls => {
                let report = with_timeout(poll_legacy_replica(&link, &mut known, &mut age)).await?;
                news.send((addr.to_owned(), Ok(report))).await.map_err(ended)?;
                sleep(RETRY_INTERVAL).await;
            }
            Err(status) if status.code() == Code::Unimplemented => {
                return Err(Status::permission_denied(
                    "the replica runs an older version, which accepts only operators",
                ));
            }
            opened => break opened?.into_inner(),
        }
    };
    // An older replica rejects another replica's `ListMembers`, and counts the rejection towards an alert.
    let may_list_members = replicas.allow_legacy_calls || link.is_in_process();
    let (mut missing, mut listed_members, mut reports) = (Vec::new(), Vec::new(), 0);
    while brief || attention.is_active() {
        let message = tokio::select! {
            message = with_timeout(stream.message()) => message?.ok_or_else(|| Status::unavailable("the replica closed the connection"))?,
            () = attention.wait_until_active(), if brief && known.head.summed => break,
        };
        let WatchOverviewResponse { status, members, etcd, fleet } = message;
        reports = (reports + 1) % MISSING_REFRESH_REPORTS;
        if may_list_members && (reports == 0 || members != listed_members) {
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

/// Builds a report by polling a replica that lacks `Overview.Watch`. `age` counts the polls since the nodes
/// in `known` were listed.
async fn poll_legacy_replica(link: &Link, known: &mut Fleet, age: &mut usize) -> Result<Report, Status> {
    let status = link.admin().get_status(GetStatusRequest { allow_follower: true }).await?.into_inner();
    let members = link.admin().list_members(ListMembersRequest {}).await?.into_inner().members;
    let leads = status.role == "leader";
    *age += 1;
    if leads && *age * NODES_PER_SECOND >= known.nodes.len() {
        (*known, *age) = (list_nodes(link).await?, 0);
        let failovers = link.operations().get_failover(GetFailoverRequest::default()).await?;
        let procedures = link.operations().list_procedures(ListProceduresRequest {}).await?;
        known.set_failovers_and_procedures(failovers.into_inner(), procedures.into_inner().procedures);
    }
    let fleet = leads.then(|| known.clone());
    Ok(Report { link: link.clone(), status, members, missing: Vec::new(), etcd: None, fleet })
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
