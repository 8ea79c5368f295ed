//! Follows all replicas at once, and makes one [`View`] a second of what they say. Browsers are served from that, however many they are.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::verdict::Verdict;
use metasrv_proto::admin::Assessment;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::attention::Attention;
use super::link::Replicas;
use super::view::{Known, UNKNOWN, View};
use super::watcher::{self, News, Report, SILENCE};
use super::{Console, locked};
use crate::clock::{wall_clock_before, wall_clock_ms};
use crate::report::status::Overview;
use crate::report::survey::{ELECTION, Replica, Survey};
use crate::report::verdict;

/// A view is made with each state of the leader, and after so long without one.
const INTERVAL: Duration = Duration::from_millis(1_200);

/// Replicas that are followed. A cluster has three or five.
const MOST_REPLICAS: usize = 16;

struct Followed {
    addr: String,
    /// `None`: it is being asked for the first time.
    said: Option<Result<Report, Status>>,
    task: AbortHandle,
}

#[derive(Default)]
struct Feed {
    /// The seeds first.
    followed: Vec<Followed>,
    tasks: JoinSet<()>,
    attention: Attention,
    known: Option<Known>,
    /// When a leader last spoke.
    led_at: Option<Instant>,
    /// What it said, if regions were without a writer. An election does not give them one.
    outage: Option<Assessment>,
    /// Since when none is among those that answer.
    leaderless_since: Option<Instant>,
}

/// Never ends.
pub async fn follow(console: &Console) {
    let (sender, mut news) = mpsc::channel(MOST_REPLICAS);
    let mut feed = Feed { attention: console.attention.clone(), ..Feed::default() };
    let mut due = Instant::now() + INTERVAL;
    loop {
        feed.find_replicas(&console.options.replicas, &sender);
        if let Ok(Some(news)) = timeout_at(due, news.recv()).await
            && !feed.take(news)
            && Instant::now() < due
        {
            continue;
        }
        feed.fall_back_on_store().await;
        let view = feed.view();
        locked(&console.series).record(&view);
        console.view.send_replace(Some(Arc::new(view)));
        due = Instant::now() + INTERVAL;
    }
}

impl Feed {
    fn reports(&self) -> impl Iterator<Item = &Report> {
        self.followed.iter().filter_map(|replica| replica.said.as_ref()?.as_ref().ok())
    }

    /// Follows the seeds and whoever is named as a member. While nobody answers, nobody is forgotten.
    fn find_replicas(&mut self, replicas: &Replicas, news: &mpsc::Sender<News>) {
        let members = self.reports().flat_map(|report| &report.members).map(|member| &member.addr);
        let mut named: BTreeSet<String> = members.cloned().collect();
        // A seed may be named by another address than the one that it advertises.
        for seed in self.followed.iter().filter(|replica| replicas.seeds.contains(&replica.addr)) {
            if let Some(Ok(report)) = &seed.said {
                named.remove(&report.status.advertise_addr);
            }
        }
        if self.reports().next().is_some() {
            let is_gone = |it: &mut Followed| !named.contains(&it.addr) && !replicas.seeds.contains(&it.addr);
            self.followed.extract_if(.., is_gone).for_each(|gone| gone.task.abort());
            while self.tasks.try_join_next().is_some() {}
        }
        for addr in replicas.seeds.iter().chain(&named) {
            if self.followed.len() < MOST_REPLICAS && self.followed.iter().all(|it| it.addr != *addr) {
                let watching =
                    watcher::watch(replicas.clone(), addr.clone(), self.attention.clone(), news.clone());
                let task = self.tasks.spawn(watching);
                self.followed.push(Followed { addr: addr.clone(), said: None, task });
            }
        }
    }

    /// Returns whether the news is of a leader, or of one that led until now.
    fn take(&mut self, (addr, said): News) -> bool {
        let term = |report: &Report| (report.status.role == "leader").then_some(report.status.term);
        let highest = self.reports().filter_map(term).max();
        let Some(replica) = self.followed.iter_mut().find(|it| it.addr == addr) else { return false };
        let led = matches!(&replica.said, Some(Ok(report)) if term(report).is_some());
        let said = replica.said.insert(said).as_ref().ok();
        let Some(report) = said.filter(|it| term(it).is_some() && term(it) >= highest) else { return led };
        self.led_at = Some(Instant::now());
        self.outage =
            report.status.assessment.clone().filter(|it| Verdict::named(&it.verdict) > Verdict::Settling);
        if let Some(fleet) = report.fleet.clone() {
            let at_ms = Some(report.status.wall_clock_ms).filter(|ms| *ms > 0).unwrap_or_else(wall_clock_ms);
            self.known = Some(Known { fleet, at_ms, heard: Instant::now(), follower: None });
        }
        true
    }

    /// A console that no leader has told of the nodes shows those that a follower has seen in the store.
    async fn fall_back_on_store(&mut self) {
        self.known
            .take_if(|it| it.fleet.head.summed && it.heard.elapsed() > SILENCE && self.attention.is_on());
        let Some((link, view)) = watcher::furthest_follower(self.reports()) else { return };
        let is_behind = |known: &Known| {
            known.heard.elapsed() > ELECTION && known.follower.is_some_and(|it| it.revision < view.revision)
        };
        if self.known.as_ref().is_none_or(is_behind)
            && let Ok(fleet) = watcher::in_time(watcher::list_nodes(link)).await
        {
            let at_ms = wall_clock_before(Duration::from_millis(view.as_of_ms_ago));
            self.known = Some(Known { fleet, at_ms, heard: Instant::now(), follower: Some(view) });
        }
    }

    fn view(&mut self) -> View {
        let replica = |Followed { addr, said, .. }: &Followed| {
            let (status, members) = match said.as_ref()? {
                Ok(report) => (Ok(report.status.clone()), report.members.clone()),
                Err(why) => (Err(format!("{addr}: {}", why.message())), Vec::new()),
            };
            Some(Replica { addr: addr.clone(), status, members, ahead_ms: None })
        };
        let mut survey = Survey { replicas: self.followed.iter().filter_map(replica).collect() };
        survey.list_each_once();
        survey.replicas.sort_by(|one, other| one.addr.cmp(&other.addr));
        self.leaderless_since =
            survey.leader().is_none().then(|| self.leaderless_since.unwrap_or_else(Instant::now));
        let mut status = self.status(&survey);
        let failovers = self.known.as_ref().and_then(|known| known.fleet.head.failovers.as_ref());
        if let Some(failovers) = failovers.filter(|_| survey.leader().is_some()) {
            status.add_failovers(failovers);
        }
        let (reports, known) = (self.reports().cloned().collect(), self.known.clone());
        let leaderless_for =
            self.leaderless_since.filter(|_| self.led_at.is_some()).map(|since| since.elapsed());
        View { status, survey, reports, known, leaderless_for }
    }

    /// What `metactl status` says. That command waits for the end of an election, and fails where it may not ask; a page has to say something.
    fn status(&self, survey: &Survey) -> Overview {
        let Some(since) = self.leaderless_since else { return Overview::of(survey) };
        let settling = |summary: &str| {
            let (verdict, summary) = (Verdict::Settling.name().to_owned(), summary.to_owned());
            Overview::assessed(survey, Assessment { verdict, summary, ..Assessment::default() })
        };
        let unknown = |summary: &str| {
            let mut status = settling(summary);
            if status.healthy {
                (status.healthy, status.verdict) = (false, UNKNOWN);
            }
            status
        };
        if verdict::etcd(survey).is_some_and(|cause| cause.code == "etcd_silent") {
            return Overview::of(survey);
        }
        let named =
            survey.named_leader().and_then(|named| self.followed.iter().find(|it| it.addr == named.addr));
        if let Some(Err(why)) = named.and_then(|leader| leader.said.as_ref())
            && matches!(why.code(), Code::PermissionDenied | Code::ResourceExhausted)
        {
            return unknown(&format!(
                "the leader refuses this console: {}. Type: metactl status",
                why.message()
            ));
        }
        match self.led_at {
            _ if survey.answers().next().is_none() => unknown("no replica answers. Type: metactl doctor"),
            None if since.elapsed() < SILENCE => unknown("the console is looking for the leader"),
            Some(at) if at.elapsed() < ELECTION || since.elapsed() < SILENCE => match self.outage.clone() {
                Some(outage) => Overview::assessed(survey, outage),
                None => settling("the leader does not answer, and the next one is being elected"),
            },
            _ => Overview::of(survey),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metasrv_proto::admin::GetStatusResponse;

    /// Goal: an election is no outage, hides none, and is not waited for for ever. Method: a leader with each verdict falls silent, in virtual time.
    #[tokio::test(start_paused = true)]
    async fn an_election_is_settling_for_a_while_unless_writers_were_missing_before() {
        let replicas = Replicas { own: Some(Default::default()), ..Replicas::at(vec!["a".to_owned()], None) };
        let link = replicas.connect("a").await.unwrap();
        for (before, silence, during, later) in [
            ("healthy", Code::Unavailable, "settling", "unhealthy"),
            ("unhealthy", Code::Unavailable, "unhealthy", "unhealthy"),
            ("healthy", Code::PermissionDenied, UNKNOWN, UNKNOWN),
        ] {
            let mut feed = Feed::default();
            for (addr, role, verdict) in [("a", "follower", "settling"), ("b", "leader", before)] {
                feed.followed.push(Followed {
                    addr: addr.into(),
                    said: None,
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
                feed.take((
                    addr.into(),
                    Ok(Report { link: link.clone(), status, members: Vec::new(), etcd: None, fleet: None }),
                ));
            }
            assert_eq!(feed.view().status.verdict, before);
            feed.take(("b".into(), Err(Status::new(silence, "no"))));
            assert_eq!(feed.view().status.verdict, during);
            tokio::time::advance(ELECTION).await;
            assert_eq!(feed.view().status.verdict, later);
        }
    }
}
