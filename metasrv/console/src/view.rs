//! A snapshot of the cluster, and the `/overview` response: the JSON of `metactl status` plus the extra
//! fields of the overview page.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_base::clock::{millis, wall_clock_ms};
use metasrv_proto::admin::{EtcdState, FollowerView, NodeLoad, ProcedureView};
use metasrv_report::procedure::{ProcedureRow, describe_progress};
use metasrv_report::status::Overview;
use metasrv_report::survey::Survey;
use metasrv_report::text::{Timestamp, unless_zero};
use metasrv_report::{cure, verdict};
use metasrv_settings::shell::quote;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::error::Error;
use super::fleet::{Entry, Fleet};
use super::json::merge_json;
use super::link::Link;
use super::members::MemberRow;
use super::watcher::{REPLICA_TIMEOUT, Report, freshest_standby};

/// The verdict shown when the console cannot query the leader. `metactl status` fails with an error in that
/// case.
pub const UNKNOWN_VERDICT: &str = "unknown";

/// Maximum number of zones listed in `/overview`.
const MAX_ZONES: usize = 100;

/// The most recently received node list. Kept after the leader that sent it is gone.
#[derive(Clone)]
pub struct CachedFleet {
    /// The nodes and their loads.
    pub fleet: Fleet,
    /// Wall-clock time at which the list was current, by the leader's clock if a leader sent it.
    pub at_ms: u64,
    /// Local time at which the list was received.
    pub received_at: Instant,
    /// Revision and age of the standby's view, if a standby sent the list. `None` if a leader did.
    pub follower: Option<FollowerView>,
}

/// The state of the cluster at one moment, combined from the reports of all replicas.
pub struct View {
    /// The health verdict and its causes.
    pub status: Overview,
    /// The status or error of each replica.
    pub survey: Survey,
    /// Reports of the responding replicas, nearest first.
    pub reports: Vec<Report>,
    /// All replicas, including those that are missing or do not respond.
    pub members: Vec<MemberRow>,
    /// Wall-clock time of the last report from any replica. 0 if there was none.
    pub reported_at_ms: u64,
    /// The latest node list. `None` until a replica has provided one.
    pub cached_fleet: Option<CachedFleet>,
    /// Time for which no leader has responded. `None` if there is a leader, or none has ever responded.
    pub leaderless_for: Option<Duration>,
}

impl View {
    fn leader_report(&self) -> Option<&Report> {
        let leader = self.survey.leader()?;
        self.reports.iter().find(|it| it.status.role == leader.role && it.status.term == leader.term)
    }

    /// Returns the connection to the leader.
    pub fn leader(&self) -> Result<&Link, Error> {
        self.leader_report().map(|report| &report.link).ok_or_else(|| self.no_leader())
    }

    /// Returns a connection for calls that any replica can serve. Prefers the nearest replica that can reach
    /// etcd, and falls back to the nearest replica.
    pub fn nearest(&self) -> Result<&Link, Error> {
        let nearest = self.reports.iter().min_by_key(|report| etcd_silent_since(report).is_some());
        nearest.map(|report| &report.link).ok_or_else(|| self.no_leader())
    }

    /// Returns the connection to the standby with the highest store revision.
    pub fn freshest_standby(&self) -> Result<&Link, Error> {
        freshest_standby(self.reports.iter()).map(|(link, _)| link).ok_or_else(|| self.no_leader())
    }

    /// Builds the error that explains why there is no leader.
    pub fn no_leader(&self) -> Error {
        Error::no_leader(match verdict::etcd_cause(&self.survey) {
            Some(cause) => format!("there is no leader, because {}", cause.text),
            None => format!("there is no leader: {}", self.status.summary),
        })
    }

    /// Returns the nodes, if there is a leader and a leader has reported them recently.
    pub fn current_fleet(&self) -> Option<&Fleet> {
        let known = self
            .cached_fleet
            .as_ref()
            .filter(|it| it.follower.is_none() && it.received_at.elapsed() < REPLICA_TIMEOUT);
        self.leader_report().and(known).map(|known| &known.fleet)
    }

    /// Returns whether the view holds only totals instead of nodes, because the console was idle.
    pub fn is_summed(&self) -> bool {
        self.cached_fleet.as_ref().is_some_and(|known| known.fleet.head.summed)
    }

    /// Iterates over the datanodes in the latest node list, which may be stale.
    pub fn datanodes(&self) -> impl Iterator<Item = Entry<'_>> {
        self.cached_fleet.iter().flat_map(|known| known.fleet.datanodes())
    }

    /// Returns the current time by the leader's wall clock, so that ages are correct even if the local clock
    /// is wrong.
    pub fn now_ms(&self) -> u64 {
        let of_leader = self.cached_fleet.as_ref().filter(|known| known.follower.is_none());
        of_leader.map_or_else(wall_clock_ms, |known| {
            known.at_ms.saturating_add(millis(known.received_at.elapsed()))
        })
    }

    /// Sums a load metric over the datanodes that currently report it.
    pub fn total(&self, figure: fn(&NodeLoad) -> Option<u64>) -> Option<u64> {
        self.current_fleet()?.loads.iter().filter_map(figure).reduce(u64::saturating_add)
    }

    /// Returns the highest lag that a datanode with followers currently reports.
    fn highest_follower_lag_ms(&self) -> Option<u64> {
        let followed = self.current_fleet()?.datanodes().filter(|entry| entry.node.followers > 0);
        followed.filter_map(|entry| entry.load.follower_lag_ms).max()
    }

    /// Returns the state of etcd as reported by the leader, or else by another replica that can reach etcd.
    pub fn etcd(&self) -> Option<EtcdState> {
        let all = self.leader_report().into_iter().chain(&self.reports);
        all.filter(|report| etcd_silent_since(report).is_none()).find_map(|report| report.etcd)
    }

    /// Builds the response of `/overview`.
    pub fn overview(&self) -> Value {
        let head = self.current_fleet().map(|fleet| &fleet.head);
        let failovers = head.and_then(|head| head.failovers.as_ref());
        let procedure = |view: &ProcedureView| {
            let short = ProcedureView { stuck: view.stuck.iter().take(1).cloned().collect(), ..view.clone() };
            merge_json(ProcedureRow::from(short), json!({ "progress": describe_progress(view) }))
        };
        let mut zones: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
        for Entry { node, state, .. } in self.datanodes() {
            *zones.entry(&node.zone).or_default().entry(&state.state).or_default() += 1;
        }
        let zones =
            zones.iter().take(MAX_ZONES).map(|(zone, states)| json!({ "zone": zone, "datanodes": states }));
        let problems = self.survey.conditions().into_iter().filter(|(_, it)| it.severity != "warning");
        let addrs: Vec<&str> = self.survey.replicas.iter().map(|replica| replica.addr.as_str()).collect();
        let more = json!({
            "problem_remedies": problems.map(|(_, it)| &it.remedy).collect::<BTreeSet<_>>(),
            "independent_warnings": self.status.independent_warnings,
            "at": Timestamp(self.now_ms()),
            "prefix": self.survey.statuses().map(|status| &status.prefix).find(|prefix| !prefix.is_empty()),
            "led_ms": head.and_then(|head| unless_zero(head.led_ms)),
            "leaderless_ms": self.leaderless_for.map(millis),
            "nodes_as_of": self.cached_fleet.as_ref().filter(|_| head.is_none()).map(|known| Timestamp(known.at_ms)),
            "replicas_as_of": self.reports.is_empty().then_some(Timestamp(self.reported_at_ms)),
            "members": self.members,
            "metactl_export": format!("export METACTL_METASRV={}", quote(&addrs.join(","))),
            "datanodes": self.datanodes().count(),
            "zones": zones.collect::<Value>(),
            "etcd": self.etcd_object(),
            "rcus_per_second": self.total(|load| load.rcus_per_second),
            "wcus_per_second": self.total(|load| load.wcus_per_second),
            "approximate_bytes": self.total(|load| load.approximate_bytes),
            "follower_lag_ms": self.highest_follower_lag_ms(),
            "maintenance": failovers.map(|it| it.maintenance),
            "failovers_causes": failovers.map(|it| verdict::cause_rows(it.causes.clone())),
            "failovers_cure": failovers.and_then(|it| cure::choose(&verdict::cause_rows(it.causes.clone()))),
            "procedures": head.iter().flat_map(|head| &head.procedures).map(procedure).collect::<Value>(),
            "procedure_count": head.map(|head| head.procedure_count),
        });
        merge_json(&self.status, more)
    }

    /// Builds the `etcd` field of `/overview`. Returns `None` if no replica reports on etcd.
    fn etcd_object(&self) -> Option<Value> {
        self.reports.iter().find_map(|report| report.etcd)?;
        let silent = self.reports.iter().filter_map(|report| {
            Some(json!({ "member": report.status.name, "since": Timestamp(etcd_silent_since(report)?) }))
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
