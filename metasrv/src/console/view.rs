//! The cluster at one moment, and `/overview`: the object of `metactl status`, with what the first page shows beside it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_proto::admin::{EtcdState, FollowerView, NodeLoad, ProcedureView};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::error::Error;
use super::fleet::{Entry, Fleet};
use super::link::Link;
use super::merged;
use super::watcher::{Report, SILENCE, furthest_follower};
use crate::clock::{millis, wall_clock_ms};
use crate::report::procedure::{ProcedureRow, progress};
use crate::report::status::Overview;
use crate::report::survey::Survey;
use crate::report::text::{Moment, unless_zero};
use crate::report::verdict;

/// The verdict of a console that cannot ask the leader. `metactl status` ends with an error then.
pub const UNKNOWN: &str = "unknown";

/// Zones that are counted one by one.
const MOST_ZONES: usize = 100;

/// The last that was heard of the nodes. It outlasts the leader that said it.
#[derive(Clone)]
pub struct Known {
    /// The nodes.
    pub fleet: Fleet,
    /// When it was true, by the wall clock of the leader that said it.
    pub at_ms: u64,
    /// When it came.
    pub heard: Instant,
    /// Where the follower stood that said it. `None`: a leader did.
    pub follower: Option<FollowerView>,
}

/// See the module.
pub struct View {
    /// The verdict and its causes.
    pub status: Overview,
    /// What each replica says.
    pub survey: Survey,
    /// Of those that answer, the nearest first.
    pub reports: Vec<Report>,
    /// `None`: nobody has told of the nodes yet.
    pub known: Option<Known>,
    /// For how long no leader has answered, if one did before.
    pub leaderless_for: Option<Duration>,
}

impl View {
    fn leading(&self) -> Option<&Report> {
        let leader = self.survey.leader()?;
        self.reports.iter().find(|it| it.status.role == leader.role && it.status.term == leader.term)
    }

    /// The way to the leader.
    pub fn leader(&self) -> Result<&Link, Error> {
        self.leading().map(|report| &report.link).ok_or_else(|| self.no_leader())
    }

    /// The way to a replica for what any of them answers: the nearest one that hears etcd, else the nearest.
    pub fn nearest(&self) -> Result<&Link, Error> {
        let nearest = self.reports.iter().min_by_key(|report| etcd_silent_since(report).is_some());
        nearest.map(|report| &report.link).ok_or_else(|| self.no_leader())
    }

    /// The way to the follower that has seen most of the store.
    pub fn furthest_follower(&self) -> Result<&Link, Error> {
        furthest_follower(self.reports.iter()).map(|(link, _)| link).ok_or_else(|| self.no_leader())
    }

    /// That there is no leader to ask, and why.
    pub fn no_leader(&self) -> Error {
        Error::no_leader(match verdict::etcd(&self.survey) {
            Some(cause) => format!("no leader, because {}", cause.text),
            None => format!("no leader: {}", self.status.summary),
        })
    }

    /// The nodes, if a leader has just told of them.
    pub fn current(&self) -> Option<&Fleet> {
        let known = self.known.as_ref().filter(|it| it.follower.is_none() && it.heard.elapsed() < SILENCE);
        self.leading().and(known).map(|known| &known.fleet)
    }

    /// Whether the nodes are left out, because nobody looked.
    pub fn is_summed(&self) -> bool {
        self.known.as_ref().is_some_and(|known| known.fleet.head.summed)
    }

    /// The datanodes as they were last heard of.
    pub fn datanodes(&self) -> impl Iterator<Item = Entry<'_>> {
        self.known.iter().flat_map(|known| known.fleet.datanodes())
    }

    /// The present by the leader's wall clock, so that ages are right where this machine's clock is not.
    pub fn now_ms(&self) -> u64 {
        let of_leader = self.known.as_ref().filter(|known| known.follower.is_none());
        of_leader
            .map_or_else(wall_clock_ms, |known| known.at_ms.saturating_add(millis(known.heard.elapsed())))
    }

    /// The sum of a figure over the datanodes that say it now.
    pub fn total(&self, figure: fn(&NodeLoad) -> Option<u64>) -> Option<u64> {
        self.current()?.loads.iter().filter_map(figure).reduce(u64::saturating_add)
    }

    /// etcd as the leader sees it, or else as another replica that hears it.
    pub fn etcd(&self) -> Option<EtcdState> {
        let all = self.leading().into_iter().chain(&self.reports);
        all.filter(|report| etcd_silent_since(report).is_none()).find_map(|report| report.etcd)
    }

    /// `/overview`.
    pub fn overview(&self) -> Value {
        let head = self.current().map(|fleet| &fleet.head);
        let failovers = head.and_then(|head| head.failovers.as_ref());
        let procedure = |view: &ProcedureView| {
            let short = ProcedureView { stuck: view.stuck.iter().take(1).cloned().collect(), ..view.clone() };
            merged(ProcedureRow::from(short), json!({ "progress": progress(view) }))
        };
        let mut zones: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
        for Entry { node, state, .. } in self.datanodes() {
            *zones.entry(&node.zone).or_default().entry(&state.state).or_default() += 1;
        }
        let zones =
            zones.iter().take(MOST_ZONES).map(|(zone, states)| json!({ "zone": zone, "datanodes": states }));
        let problems = self.survey.conditions().into_iter().filter(|(_, it)| it.severity != "warning");
        let more = json!({
            "problem_remedies": problems.map(|(_, it)| &it.remedy).collect::<BTreeSet<_>>(),
            "at": Moment(self.now_ms()),
            "prefix": self.survey.answers().map(|status| &status.prefix).find(|prefix| !prefix.is_empty()),
            "led_ms": head.and_then(|head| unless_zero(head.led_ms)),
            "leaderless_ms": self.leaderless_for.map(millis),
            "nodes_as_of": self.known.as_ref().filter(|_| head.is_none()).map(|known| Moment(known.at_ms)),
            "datanodes": self.datanodes().count(),
            "zones": zones.collect::<Value>(),
            "etcd": self.etcd_object(),
            "rcus_per_second": self.total(|load| load.rcus_per_second),
            "wcus_per_second": self.total(|load| load.wcus_per_second),
            "approximate_bytes": self.total(|load| load.approximate_bytes),
            "maintenance": failovers.map(|it| it.maintenance),
            "failovers_causes": failovers.map(|it| verdict::rows(it.causes.clone())),
            "procedures": head.iter().flat_map(|head| &head.procedures).map(procedure).collect::<Value>(),
            "procedure_count": head.map(|head| head.procedure_count),
        });
        merged(&self.status, more)
    }

    /// `None`: no replica tells of an etcd.
    fn etcd_object(&self) -> Option<Value> {
        self.reports.iter().find_map(|report| report.etcd)?;
        let silent = self.reports.iter().filter_map(|report| {
            Some(json!({ "member": report.status.name, "since": Moment(etcd_silent_since(report)?) }))
        });
        let etcd = self.etcd().unwrap_or_default();
        Some(json!({
            "latency_ms": unless_zero(etcd.latency_us.div_ceil(1_000)),
            "size_bytes": unless_zero(etcd.size_bytes),
            "quota_bytes": unless_zero(etcd.quota_bytes),
            "silent": silent.collect::<Value>(),
        }))
    }
}

fn etcd_silent_since(report: &Report) -> Option<u64> {
    let causes = &report.status.assessment.as_ref()?.causes;
    causes.iter().find(|cause| cause.code == "etcd_silent").map(|cause| cause.since_ms)
}
