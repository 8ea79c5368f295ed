//! Follows one replica by `Overview.Watch`. A replica of an older version is asked once a second, as `metactl` would ask it.

use std::time::Duration;

use metasrv_proto::admin::{
    EtcdState, FollowerView, GetFailoverRequest, GetStatusRequest, GetStatusResponse, ListMembersRequest,
    ListNodesRequest, ListProceduresRequest, Member, WatchOverviewRequest, WatchOverviewResponse,
};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::attention::Attention;
use super::fleet::{Fleet, NODES_PER_SECOND};
use super::link::{Link, Replicas};

/// A replica that has left out two states does not answer.
pub const SILENCE: Duration = Duration::from_secs(3);

/// Between two attempts to reach a replica, and between two questions to an older one.
const AGAIN: Duration = Duration::from_secs(1);

/// What a replica said last.
#[derive(Clone)]
pub struct Report {
    /// The way to it.
    pub link: Link,
    /// Of itself and of the whole.
    pub status: GetStatusResponse,
    /// The replicas that it knows.
    pub members: Vec<Member>,
    /// `None`: it has no etcd, or is of an older version.
    pub etcd: Option<EtcdState>,
    /// `None`: it does not lead.
    pub fleet: Option<Fleet>,
}

/// The way to the follower that has seen most of the store, and where it stands.
pub fn furthest_follower<'a>(reports: impl Iterator<Item = &'a Report>) -> Option<(&'a Link, FollowerView)> {
    let followers = reports.filter_map(|report| Some((&report.link, report.status.follower?)));
    followers.max_by_key(|(_, view)| view.revision)
}

/// A replica's address with its report, or with why there is none.
pub type News = (String, Result<Report, Status>);

/// Sends the news of a replica for as long as they are taken.
pub async fn watch(replicas: Replicas, addr: String, attention: Attention, news: mpsc::Sender<News>) {
    loop {
        let Err(why) = follow(&replicas, &addr, &attention, &news).await else { continue };
        if news.send((addr.clone(), Err(why))).await.is_err() {
            return;
        }
        sleep(AGAIN).await;
    }
}

/// Ends well when a stream of the other kind is needed: brief while nobody looks, else with all nodes.
async fn follow(
    replicas: &Replicas,
    addr: &str,
    attention: &Attention,
    news: &mpsc::Sender<News>,
) -> Result<(), Status> {
    let brief = !attention.is_on();
    let link = in_time(replicas.connect(addr)).await?;
    let ended = |_| Status::cancelled("the console has ended");
    let (mut known, mut age) = (Fleet::default(), 0);
    let mut stream = loop {
        match in_time(link.overview().watch(WatchOverviewRequest { brief })).await {
            Err(status) if status.code() == Code::Unimplemented && replicas.may_ask_older => {
                let report = in_time(ask_older(&link, &mut known, &mut age)).await?;
                news.send((addr.to_owned(), Ok(report))).await.map_err(ended)?;
                sleep(AGAIN).await;
            }
            Err(status) if status.code() == Code::Unimplemented => {
                return Err(Status::permission_denied(
                    "it is of an older version, which answers only operators",
                ));
            }
            opened => break opened?.into_inner(),
        }
    };
    while brief || attention.is_on() {
        let message = tokio::select! {
            message = in_time(stream.message()) => message?.ok_or_else(|| Status::unavailable("it has ended"))?,
            () = attention.on(), if brief && known.head.summed => break,
        };
        let WatchOverviewResponse { status, members, etcd, fleet } = message;
        let leads = fleet.is_some();
        match fleet {
            Some(changes) => known.apply(changes),
            None => known = Fleet::default(),
        }
        let (status, fleet) = (status.unwrap_or_default(), leads.then(|| known.clone()));
        let report = Report { link: link.clone(), status, members, etcd, fleet };
        news.send((addr.to_owned(), Ok(report))).await.map_err(ended)?;
    }
    Ok(())
}

/// `age` counts the rounds since the nodes in `known` were listed.
async fn ask_older(link: &Link, known: &mut Fleet, age: &mut usize) -> Result<Report, Status> {
    let status = link.admin().get_status(GetStatusRequest { allow_follower: true }).await?.into_inner();
    let members = link.admin().list_members(ListMembersRequest {}).await?.into_inner().members;
    let leads = status.role == "leader";
    *age += 1;
    if leads && *age * NODES_PER_SECOND >= known.nodes.len() {
        (*known, *age) = (list_nodes(link).await?, 0);
        let failovers = link.operations().get_failover(GetFailoverRequest::default()).await?;
        let procedures = link.operations().list_procedures(ListProceduresRequest {}).await?;
        known.set_work(failovers.into_inner(), procedures.into_inner().procedures);
    }
    Ok(Report { link: link.clone(), status, members, etcd: None, fleet: leads.then(|| known.clone()) })
}

/// The nodes of a leader, or those that a follower has seen in the store.
pub async fn list_nodes(link: &Link) -> Result<Fleet, Status> {
    let request = ListNodesRequest { allow_follower: true, leave_out_persisted: true };
    let (mut chunks, mut nodes) = (link.admin().list_nodes(request).await?.into_inner(), Vec::new());
    while let Some(chunk) = chunks.message().await? {
        nodes.extend(chunk.nodes);
    }
    Ok(Fleet::listed(nodes))
}

/// A call that fails after [`SILENCE`].
pub async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no answer for {} s", SILENCE.as_secs()));
    timeout(SILENCE, call).await.map_err(late)?
}
