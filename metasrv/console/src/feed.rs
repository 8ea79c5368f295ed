//! Watches all replicas and combines their reports into about one [`View`] per second. All browsers are
//! served from that view, so their number does not affect the load on the replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::{wall_clock_before, wall_clock_ms};
use metasrv_core::cluster_choice::describe_disagreement;
use metasrv_core::health_verdict::Verdict;
use metasrv_core::identity::{Identity, InstallationPin};
use metasrv_proto::admin::{Assessment, GetStatusResponse, ListMembersResponse};
use metasrv_report::clusters::find_strangers;
use metasrv_report::status::Overview;
use metasrv_report::survey::{MAX_ELECTION_TIME, Replica, Survey};
use metasrv_report::verdict;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::activity::ActivityTracker;
use super::link::Replicas;
use super::members::{self, MemberRow};
use super::state::Console;
use super::view::{CachedFleet, UNKNOWN_VERDICT, View};
use super::watcher::{self, REPLICA_TIMEOUT, ReplicaUpdate, Report};

/// Maximum interval between views. A view is also built on every report from the leader.
const MAX_VIEW_INTERVAL: Duration = Duration::from_millis(1_200);

/// Maximum number of replicas to watch. A cluster normally has three or five.
const MAX_REPLICAS: usize = 16;

struct WatchedReplica {
    addr: String,
    /// The replica's latest report or error. `None` until the first attempt completes.
    last_report: Option<Result<Report, Status>>,
    task: AbortHandle,
}

impl WatchedReplica {
    fn report(&self) -> Option<&Report> {
        self.last_report.as_ref()?.as_ref().ok()
    }
}

#[derive(Default)]
struct Feed {
    /// The watched replicas, with the seeds first.
    watched: Vec<WatchedReplica>,
    tasks: JoinSet<()>,
    activity: ActivityTracker,
    cached_fleet: Option<CachedFleet>,
    /// Time of the last report from a leader.
    leader_reported_at: Option<Instant>,
    /// The last leader's assessment, if it reported an outage. Shown during an election, which does not give
    /// those regions a writer.
    outage: Option<Assessment>,
    /// Time since which no responding replica has been the leader.
    leaderless_since: Option<Instant>,
    /// The replicas of the last view.
    members: Vec<MemberRow>,
    /// Wall-clock time of the last report from any replica. 0 if there was none.
    reported_at_ms: u64,
    /// The configured addresses, and the expected installation.
    expected: (Vec<String>, Option<InstallationPin>),
    /// The replicas of other clusters, each with a description. Their reports are ignored.
    strangers: BTreeMap<String, String>,
    /// A description, if the configured replicas belong to several clusters. All reports are then ignored.
    disagreement: Option<String>,
}

/// Watches the replicas and publishes views of the cluster. Never returns.
pub async fn follow(console: &Console) {
    let (sender, mut news) = mpsc::channel(MAX_REPLICAS);
    let expected = (console.options.replicas.seeds.clone(), console.options.replicas.pin);
    let mut feed = Feed { activity: console.activity.clone(), expected, ..Feed::default() };
    let mut due = Instant::now() + MAX_VIEW_INTERVAL;
    loop {
        feed.find_replicas(&console.options.replicas, &sender);
        if let Ok(Some(news)) = timeout_at(due, news.recv()).await
            && !feed.apply_update(news)
            && Instant::now() < due
        {
            continue;
        }
        feed.fall_back_on_store().await;
        let view = feed.view();
        console.series.lock().record(&view);
        console.view.send_replace(Some(Arc::new(view)));
        due = Instant::now() + MAX_VIEW_INTERVAL;
    }
}

impl Feed {
    fn reports(&self) -> impl Iterator<Item = &Report> {
        let own = self.watched.iter().filter(|replica| !self.strangers.contains_key(&replica.addr));
        own.filter_map(WatchedReplica::report)
    }

    /// Finds the replicas whose latest reports are from another cluster.
    fn update_strangers(&mut self) {
        let statuses: Vec<_> =
            self.watched.iter().filter_map(|it| Some((it.addr.as_str(), &it.report()?.status))).collect();
        (self.strangers, self.disagreement) =
            match find_strangers(&statuses, &self.expected.0, self.expected.1) {
                Ok(strangers) => (strangers.into_iter().collect(), None),
                Err(all) => {
                    self.cached_fleet = None;
                    let describe = |(addr, status): &(&str, &GetStatusResponse)| {
                        (
                            (*addr).to_owned(),
                            format!(
                                "{addr}: belongs to {}",
                                Identity::new(status.installation, status.lineage)
                            ),
                        )
                    };
                    (statuses.iter().map(describe).collect(), Some(describe_disagreement(&all)))
                }
            };
    }

    /// Starts watching the seeds and all reported members, and stops watching former members. No replica is
    /// dropped while none responds.
    fn find_replicas(&mut self, replicas: &Replicas, news: &mpsc::Sender<ReplicaUpdate>) {
        let members = self.reports().flat_map(|report| &report.members).map(|member| &member.addr);
        let mut named: BTreeSet<String> = members.cloned().collect();
        // A seed may be configured under an address other than the one it advertises. Do not watch it twice.
        for seed in self.watched.iter().filter(|replica| replicas.seeds.contains(&replica.addr)) {
            if let Some(Ok(report)) = &seed.last_report {
                named.remove(&report.status.advertise_addr);
            }
        }
        if self.reports().next().is_some() {
            let is_gone =
                |it: &mut WatchedReplica| !named.contains(&it.addr) && !replicas.seeds.contains(&it.addr);
            self.watched.extract_if(.., is_gone).for_each(|gone| gone.task.abort());
            while self.tasks.try_join_next().is_some() {}
        }
        for addr in replicas.seeds.iter().chain(&named) {
            if self.watched.len() < MAX_REPLICAS && self.watched.iter().all(|it| it.addr != *addr) {
                let watching =
                    watcher::watch(replicas.clone(), addr.clone(), self.activity.clone(), news.clone());
                let task = self.tasks.spawn(watching);
                self.watched.push(WatchedReplica { addr: addr.clone(), last_report: None, task });
            }
        }
    }

    /// Stores a replica's report or error. Returns whether that replica is the leader, or was until this
    /// update.
    fn apply_update(&mut self, (addr, said): ReplicaUpdate) -> bool {
        let term = |report: &Report| (report.status.role == "leader").then_some(report.status.term);
        let highest = self.reports().filter_map(term).max();
        let Some(replica) = self.watched.iter_mut().find(|it| it.addr == addr) else { return false };
        let led = matches!(&replica.last_report, Some(Ok(report)) if term(report).is_some());
        replica.last_report = Some(said);
        self.update_strangers();
        let own = self.watched.iter().find(|it| it.addr == addr && !self.strangers.contains_key(&addr));
        let said = own.and_then(WatchedReplica::report);
        if said.is_some() {
            self.reported_at_ms = wall_clock_ms();
        }
        let Some(report) = said.filter(|it| term(it).is_some() && term(it) >= highest) else { return led };
        self.leader_reported_at = Some(Instant::now());
        self.outage =
            report.status.assessment.clone().filter(|it| Verdict::named(&it.verdict) > Verdict::Settling);
        if let Some(fleet) = report.fleet.clone() {
            let at_ms = Some(report.status.wall_clock_ms).filter(|ms| *ms > 0).unwrap_or_else(wall_clock_ms);
            self.cached_fleet =
                Some(CachedFleet { fleet, at_ms, received_at: Instant::now(), follower: None });
        }
        true
    }

    /// Loads the node list from the most up-to-date standby if no leader has provided one, and refreshes that
    /// list as the standby advances.
    async fn fall_back_on_store(&mut self) {
        self.cached_fleet.take_if(|it| {
            it.fleet.head.summed && it.received_at.elapsed() > REPLICA_TIMEOUT && self.activity.is_active()
        });
        let Some((link, view)) = watcher::freshest_standby(self.reports()) else { return };
        let is_behind = |known: &CachedFleet| {
            known.received_at.elapsed() > MAX_ELECTION_TIME
                && known.follower.is_some_and(|it| it.revision < view.revision)
        };
        if self.cached_fleet.as_ref().is_none_or(is_behind)
            && let Ok(fleet) = watcher::with_timeout(watcher::list_nodes(link)).await
        {
            let at_ms = wall_clock_before(Duration::from_millis(view.as_of_ms_ago));
            self.cached_fleet =
                Some(CachedFleet { fleet, at_ms, received_at: Instant::now(), follower: Some(view) });
        }
    }

    fn view(&mut self) -> View {
        let replica = |WatchedReplica { addr, last_report: said, .. }: &WatchedReplica| {
            if let Some(why) = self.strangers.get(addr) {
                return Some(Replica::new(addr.clone(), Err(why.clone()), ListMembersResponse::default()));
            }
            Some(match said.as_ref()? {
                Ok(Report { status, members, missing, .. }) => {
                    let listed =
                        ListMembersResponse { members: members.clone(), missing: missing.clone(), age_ms: 0 };
                    Replica::new(addr.clone(), Ok(status.clone()), listed)
                }
                Err(why) => {
                    let error = format!("{addr}: {}", why.message());
                    Replica::new(addr.clone(), Err(error), ListMembersResponse::default())
                }
            })
        };
        let mut survey = Survey { replicas: self.watched.iter().filter_map(replica).collect() };
        survey.dedup_replicas();
        survey.replicas.sort_by(|one, other| one.addr.cmp(&other.addr));
        self.leaderless_since =
            survey.leader().is_none().then(|| self.leaderless_since.unwrap_or_else(Instant::now));
        let mut status = self.status(&survey);
        let failovers = self.cached_fleet.as_ref().and_then(|known| known.fleet.head.failovers.as_ref());
        if let Some(failovers) = failovers.filter(|_| survey.leader().is_some()) {
            status.add_failovers(failovers);
        }
        let (reports, known) = (self.reports().cloned().collect(), self.cached_fleet.clone());
        let leaderless_for =
            self.leaderless_since.filter(|_| self.leader_reported_at.is_some()).map(|since| since.elapsed());
        self.members = members::list(&survey, &self.members);
        let (members, reported_at_ms) = (self.members.clone(), self.reported_at_ms);
        View { status, survey, reports, members, reported_at_ms, cached_fleet: known, leaderless_for }
    }

    /// Computes the status that `metactl status` would show. That command waits for an election to finish and
    /// fails if it is refused; the console reports `settling` or `unknown` in those cases.
    fn status(&self, survey: &Survey) -> Overview {
        let Some(since) = self.leaderless_since else { return Overview::from_survey(survey) };
        let settling = |summary: &str| {
            let (verdict, summary) = (Verdict::Settling.name().to_owned(), summary.to_owned());
            Overview::from_assessment(survey, Assessment { verdict, summary, ..Assessment::default() })
        };
        let unknown = |summary: &str| {
            let mut status = settling(summary);
            if status.healthy {
                (status.healthy, status.verdict) = (false, UNKNOWN_VERDICT);
            }
            status
        };
        if let Some(why) = &self.disagreement {
            return unknown(why);
        }
        if verdict::etcd_cause(survey).is_some_and(|cause| cause.code == "etcd_silent") {
            return Overview::from_survey(survey);
        }
        let named =
            survey.reported_leader().and_then(|named| self.watched.iter().find(|it| it.addr == named.addr));
        if let Some(Err(why)) = named.and_then(|leader| leader.last_report.as_ref())
            && matches!(why.code(), Code::PermissionDenied | Code::ResourceExhausted)
        {
            return unknown(&format!(
                "the leader refuses this console: {}. Run `metactl status` instead",
                why.message()
            ));
        }
        match self.leader_reported_at {
            _ if survey.statuses().next().is_none() => unknown("no replica responds. Run `metactl doctor`"),
            None if since.elapsed() < REPLICA_TIMEOUT => unknown("the console is connecting to the leader"),
            Some(at) if at.elapsed() < MAX_ELECTION_TIME || since.elapsed() < REPLICA_TIMEOUT => {
                match self.outage.clone() {
                    Some(outage) => Overview::from_assessment(survey, outage),
                    None => settling("the leader is not responding, and a new one is being elected"),
                }
            }
            _ => Overview::from_survey(survey),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that an election is not shown as an outage, does not hide an existing outage, and becomes an
    /// outage if it lasts too long.
    #[tokio::test(start_paused = true)]
    async fn an_election_is_settling_for_a_while_unless_writers_were_missing_before() {
        let replicas = Replicas {
            local_services: Some(Default::default()),
            ..Replicas::new(vec!["a".to_owned()], None)
        };
        let link = replicas.connect("a").await.unwrap();
        for (before, silence, during, later) in [
            ("healthy", Code::Unavailable, "settling", "unhealthy"),
            ("unhealthy", Code::Unavailable, "unhealthy", "unhealthy"),
            ("healthy", Code::PermissionDenied, UNKNOWN_VERDICT, UNKNOWN_VERDICT),
        ] {
            let mut feed = Feed::default();
            for (addr, role, verdict) in [("a", "follower", "settling"), ("b", "leader", before)] {
                feed.watched.push(WatchedReplica {
                    addr: addr.into(),
                    last_report: None,
                    task: feed.tasks.spawn(async {}),
                });
                let assessment = Some(Assessment { verdict: verdict.into(), ..Assessment::default() });
                let status = GetStatusResponse {
                    name: addr.into(),
                    role: role.into(),
                    leader_addr: "b".into(),
                    assessment,
                    ..Default::default()
                };
                feed.apply_update((
                    addr.into(),
                    Ok(Report {
                        link: link.clone(),
                        status,
                        members: Vec::new(),
                        missing: Vec::new(),
                        etcd: None,
                        fleet: None,
                    }),
                ));
            }
            assert_eq!(feed.view().status.verdict, before);
            feed.apply_update(("b".into(), Err(Status::new(silence, "no"))));
            assert_eq!(feed.view().status.verdict, during);
            tokio::time::advance(MAX_ELECTION_TIME).await;
            assert_eq!(feed.view().status.verdict, later);
        }
    }
}
