//! Assesses overall cluster health, for `GetStatus` and the `metasrv_verdict` metric.
//!
//! The leader takes the assessment from its control loop. A standby derives it from the time at which it last
//! saw a leader. This module also logs etcd outages, and records the cause of each leader change in the event
//! log.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::{wall_clock_before, wall_clock_ms};
use metasrv_base::conditions::{Kind, Severity};
use metasrv_base::config::{Config, StoreConfig};
use metasrv_base::fault_table::Situation;
use metasrv_base::format::{format_count, format_duration};
use metasrv_control::ActiveLeader;
use metasrv_core::health_verdict::Verdict;
use metasrv_core::id::Term;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{Assessment, Cause, TermRecord};
use metasrv_settings::shell::quote;
use metasrv_store::etcd::login::LOGIN_PENDING;
use metasrv_store::schema::{event, record};
use metasrv_store::store::Store;
use parking_lot::{Mutex, MutexGuard};

use super::leased::LeasedRegions;
use super::nodes::as_u64;
use crate::heartbeat::service::ReplicaState;

/// Interval between checks of the current leader and of etcd's availability.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Interval between background assessments, which keep the metric current without `GetStatus` calls.
const ASSESS_INTERVAL: Duration = Duration::from_secs(1);

/// Number of nodes whose regions a replica counts by kind in each such interval.
const NODES_PER_INTERVAL: usize = 500;

/// Time without a successful read after which etcd counts as unresponsive. Covers two consecutive failed
/// reads, not just one.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(1);

/// Time without a leader after which a cluster with a storage that fences is unhealthy. An election takes at most 6 s.
const MAX_UNCONFIRMED: Duration = Duration::from_secs(10);

/// Interval between log messages during an etcd outage.
const OUTAGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Lag from which a tool's first query of a replica may time out.
const UNRESPONSIVE_LAG: Duration = Duration::from_millis(300);

/// Assesses overall cluster health from this replica's point of view.
pub struct Assessor {
    shared: Arc<ReplicaState>,
    store: Arc<dyn Store>,
    name: String,
    endpoints: String,
    /// Whether etcd requires a certificate or a password.
    has_etcd_credentials: bool,
    region_lease: Duration,
    started: BootTime,
    state: Mutex<AssessorState>,
}

#[derive(Clone, Default)]
struct AssessorState {
    /// Name and term of the last known leader, and the time at which it was last seen leading.
    last_leader: Option<(String, Term, BootTime)>,
    /// Duration of the last etcd outage, and the time at which it was last observed.
    last_outage: Option<(Duration, BootTime)>,
    regions: u64,
    /// Whether any storage fences. `None` until the metadata has been read.
    writes_go_on: Option<bool>,
    /// The regions that need leases beside such a storage. Kept here, because a former leader has no mirror while etcd is down.
    leased: Arc<LeasedRegions>,
    /// The last verdict, and the wall-clock time in milliseconds since which it has held.
    verdict: Option<(Verdict, u64)>,
}

impl Assessor {
    /// Creates an assessor for the replica configured by `config`.
    pub fn new(shared: Arc<ReplicaState>, store: Arc<dyn Store>, config: &Config) -> Assessor {
        let endpoints = match &config.store {
            StoreConfig::Etcd { endpoints } => endpoints.join(","),
            StoreConfig::Embedded { .. } => String::new(),
        };
        let (name, region_lease, started) =
            (config.name.clone(), config.timing.region_lease, shared.clock.now());
        let has_etcd_credentials = config.etcd_tls.is_some() || config.etcd_login.is_some();
        Assessor {
            shared,
            store,
            name,
            endpoints,
            has_etcd_credentials,
            region_lease,
            started,
            state: Mutex::default(),
        }
    }

    /// Returns the current assessment of the cluster, and updates the verdict metric.
    pub async fn assess(&self) -> Assessment {
        let counted = match self.shared.leading() {
            Some(leader) => leader.control().send(metasrv_control::commands::Assess).await.ok(),
            None => None,
        };
        // Discard the result if this replica has stepped down: it closed the streams, so its datanodes only
        // appear silent.
        let counted = counted.filter(|_| self.shared.leading().is_some());
        let now = self.shared.clock.now();
        let etcd = self.etcd_cause(now);
        let is_led_by_another =
            counted.is_none() && self.etcd_outage(now).is_none() && self.shared.other_leader().is_some();
        let is_leaderless = counted.is_none();
        let mut assessment = counted.unwrap_or_else(|| self.assess_without_leader(now));
        if is_led_by_another {
            // The leader's probe replies keep a disruption alive. Without them, it ends.
            self.shared.disruption.lock().expire(now);
        } else {
            self.limit_settling(&mut assessment, is_leaderless, now);
        }
        if is_leaderless || assessment.regions_unconfirmed > 0 {
            self.keep_leaders_verdict(&mut assessment);
        }
        if !is_leaderless {
            self.explain_overload(&mut assessment);
        }
        assessment.causes.splice(0..0, etcd);
        let verdict = Verdict::named(&assessment.verdict);
        let mut known = self.state();
        let same = known.verdict.filter(|(before, _)| *before == verdict);
        assessment.since_ms = same.map_or_else(wall_clock_ms, |(_, since_ms)| since_ms);
        known.verdict = (!is_led_by_another).then_some((verdict, assessment.since_ms));
        // Include bad conditions in the metric's verdict, as `metactl status` does with the conditions of all
        // replicas.
        let is_bad =
            self.shared.metrics.found.current(now).iter().any(|it| it.kind.severity() == Severity::Bad);
        let measured = verdict.with_conditions(is_bad);
        if !is_leaderless {
            self.shared.disruption.lock().record_leaders_verdict(measured);
        }
        for each in Verdict::ALL {
            let holds = each == measured && !is_led_by_another;
            self.shared.metrics.verdict.with_label_values(&[each.name()]).set(i64::from(holds));
        }
        assessment
    }

    /// Records an assessment in the disruption, and makes a settling one unhealthy if the disruption is too old.
    fn limit_settling(&self, assessment: &mut Assessment, is_leaderless: bool, now: BootTime) {
        let (verdict, mut disruption) = (Verdict::named(&assessment.verdict), self.shared.disruption.lock());
        disruption.observe(verdict, is_leaderless || assessment.regions_unconfirmed > 0, now);
        if verdict != Verdict::Settling || !disruption.is_overdue(self.region_lease, now) {
            return;
        }
        let age = disruption.age(now);
        assessment.verdict = Verdict::Unhealthy.name().to_owned();
        assessment.summary += &format!(". The cluster has not been stable for {}", format_duration(age));
        let text = "the cluster has not recovered from earlier faults, so writes may still fail".to_owned();
        assessment
            .causes
            .push(Cause { since_ms: wall_clock_before(age), ..Situation::NotRecovered.cause(text, &[]) });
    }

    /// Keeps the last verdict of a leader if the assessment is better, so that the loss of a leader never improves the verdict.
    fn keep_leaders_verdict(&self, assessment: &mut Assessment) {
        let last = self.shared.disruption.lock().leaders_verdict();
        if last <= Verdict::named(&assessment.verdict) {
            return;
        }
        assessment.verdict = last.name().to_owned();
        assessment.summary += &format!(". The last leader's verdict was {}", last.name());
        if last == Verdict::Unhealthy {
            let text = "no leader has confirmed yet that the cluster has recovered, so writes may still fail"
                .to_owned();
            assessment.causes.push(Situation::NotRecovered.cause(text, &[]));
        }
    }

    /// Makes the assessment unhealthy if the lag lets leases expire. A datanode counts its lease from the time at which it
    /// sent the heartbeat, so the leader's own counts do not show that.
    fn explain_overload(&self, assessment: &mut Assessment) {
        let Some(leader) = self.shared.leading().filter(|leader| leader.pacing().is_shedding()) else {
            return;
        };
        let lag = self.shared.metrics.lags.get().own.peak();
        if lag.saturating_mul(2) + leader.nodes().heartbeat_interval()
            < leader.leadership().lease_lengths().granted()
            || (leader.fencing().has_any() && assessment.verdict == Verdict::Healthy.name())
        {
            return;
        }
        if Verdict::named(&assessment.verdict) != Verdict::Unhealthy {
            assessment.verdict = Verdict::Unhealthy.name().to_owned();
            assessment.summary = "the leader renews leases late, so regions may have no writer".to_owned();
        }
        let text = format!("the leader is {} behind its heartbeats", format_duration(lag));
        assessment.causes.insert(0, Situation::LeaderOverloaded.cause(text, &[]));
    }

    /// Raises or clears the condition of an overloaded leader. Standbys raise it too once the leader is so far behind that
    /// tools may get no response from it.
    fn report_overload(&self, now: BootTime) {
        let (found, lags) = (&self.shared.metrics.found, self.shared.metrics.lags.get());
        let overloaded = match self.shared.leading() {
            Some(_) => lags.own.is_shedding().then(|| lags.own.peak()),
            None => self.shared.other_leader().map(|_| lags.leader).filter(|lag| *lag >= UNRESPONSIVE_LAG),
        };
        let Some(lag) = overloaded else { return found.clear(Kind::LeaderOverloaded, "") };
        let what = format!(
            "the leader has fallen behind its heartbeats, and skips routine work. Its lag is now {}",
            format_duration(lag)
        );
        found.raise(Kind::LeaderOverloaded, "", &what, now);
    }

    fn assess_without_leader(&self, now: BootTime) -> Assessment {
        let AssessorState { last_leader: led, regions, writes_go_on, leased, .. } = self.state().clone();
        let left = led.as_ref().map_or(Duration::ZERO, |(.., at)| (*at + self.region_lease).since(now));
        // Datanodes get a lengthened lease one after another, so only the setting holds for all of them.
        let longest_left =
            self.shared.metrics.lags.get().long_lease.map_or(left, |it| it.remaining(now).max(left));
        let all = format_count(regions, "region");
        let leaderless = now.since(led.as_ref().map_or(self.started, |(.., at)| *at));
        let is_emptied =
            self.shared.metrics.found.current(now).iter().any(|it| it.kind == Kind::InstallationMissing);
        let stopped = if writes_go_on == Some(true) && left.is_zero() { leased.count } else { 0 };
        let (verdict, what) = if writes_go_on == Some(true) {
            let is_settling = leaderless < MAX_UNCONFIRMED && stopped == 0;
            (
                if is_settling { Verdict::Settling } else { Verdict::Unhealthy },
                describe_fencing(regions, &leased, longest_left),
            )
        } else if is_emptied {
            (
                Verdict::Unhealthy,
                "The metadata is missing, so no replica can tell whether datanodes write".to_owned(),
            )
        } else if left.is_zero() && writes_go_on.is_none() {
            let name = &self.name;
            (
                Verdict::Unhealthy,
                format!(
                    "Replica {name} has not read the metadata, so it cannot tell whether datanodes write"
                ),
            )
        } else if longest_left.is_zero() {
            (Verdict::Unhealthy, "All leases have expired, so no region has a writer".to_owned())
        } else {
            (
                if left.is_zero() { Verdict::Unhealthy } else { Verdict::Settling },
                format!("The leases of {all} last at most another {}", format_duration(longest_left)),
            )
        };
        let unconfirmed = if verdict == Verdict::Settling || writes_go_on == Some(true) {
            regions.saturating_sub(stopped)
        } else {
            0
        };
        Assessment {
            verdict: verdict.name().to_owned(),
            summary: format!("no replica leads. {what}"),
            regions_unconfirmed: unconfirmed,
            regions_without_writer: regions.saturating_sub(unconfirmed),
            ..Assessment::default()
        }
    }

    /// Returns the duration of the current etcd outage, if any. An etcd that rejects requests does not count
    /// as unresponsive.
    fn etcd_outage(&self, now: BootTime) -> Option<Duration> {
        self.shared.election.as_ref()?;
        let view = self.shared.view.borrow();
        let silence = now.since(view.read_at.unwrap_or(self.started));
        let is_silent =
            silence >= OUTAGE_THRESHOLD && (view.failure.is_some() || view.check_fresh(now).is_err());
        // A replica that has never read etcd may be unable to choose between two clusters, both of which answer.
        let is_cause = |kind| {
            kind == Kind::StoreRefuses || (kind == Kind::EtcdClusterMismatch && view.read_at.is_none())
        };
        let refuses = || self.shared.metrics.found.current(now).iter().any(|it| is_cause(it.kind));
        (is_silent && !refuses()).then_some(silence)
    }

    fn etcd_cause(&self, now: BootTime) -> Option<Cause> {
        let Assessor { endpoints, name, .. } = self;
        if let Some(silence) = self.etcd_outage(now) {
            let failure = self.shared.view.borrow().failure.clone().unwrap_or_default();
            // The error's last part is its cause. A TLS error has several such parts.
            let at =
                failure.find("invalid peer certificate").or_else(|| failure.find("received fatal alert"));
            let error = at.and_then(|at| failure.get(at..)).or_else(|| failure.rsplit(": ").next());
            let error = error.filter(|it| !it.is_empty()).map(|it| format!(": {it}")).unwrap_or_default();
            let text = format!(
                "etcd does not answer at {endpoints}, and has not for {}{error}",
                format_duration(silence)
            );
            let situation = match at {
                Some(_) => Situation::EtcdCertificate,
                None if failure.contains(LOGIN_PENDING) => Situation::EtcdLogin,
                None => Situation::EtcdDown,
            };
            let (member, since_ms) = (name.clone(), wall_clock_before(silence));
            return Some(Cause { member, since_ms, ..situation.cause(text, &[]) });
        }
        if self.shared.election.is_none() || self.shared.metrics.store_out_of_space.get() == 0 {
            return None;
        }
        let text = "etcd is out of space, so regions cannot be created or moved".to_owned();
        let credentials = match self.has_etcd_credentials {
            true => {
                " Run the command with a replica's METASRV_ETCD_* variables or --config, as an etcd user with the root role."
            }
            false => "",
        };
        let words = [("credentials", credentials), ("endpoints", &quote(endpoints))];
        Some(Cause { member: name.clone(), ..Situation::EtcdFull.cause(text, &words) })
    }

    /// Tracks the leader and etcd, logs outages, and records leader changes in the event log. Never returns.
    pub async fn watch(self: Arc<Assessor>) {
        let (mut count_at, mut logged_at, mut told) = (BootTime::ZERO, None, Term(0));
        let (mut view, mut walk_at) = (self.shared.view.clone(), BootTime::ZERO);
        loop {
            let now = self.shared.clock.now();
            self.log_outage(&mut logged_at, now);
            self.report_overload(now);
            let before = self.state().clone();
            self.update_state(now);
            if let Some(leader) = self.shared.leading().filter(|leader| leader.leadership().term() > told) {
                told = leader.leadership().term();
                // The datanodes may all reconnect before the next assessment.
                self.shared.disruption.lock().record_fault(now);
                let why = self.explain_leader_change(&leader, before, now).await;
                leader.writer().queue_event(event::leader_changed(&self.name, &why));
            }
            if now >= count_at {
                count_at = now + ASSESS_INTERVAL;
                if now >= walk_at {
                    walk_at = now + self.update_leased();
                }
                self.assess().await;
            }
            // Record the first leader at once. If it ended before the next poll, the event log would claim
            // that there was none.
            let knows_none = self.state().last_leader.is_none();
            tokio::select! {
                biased;
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                Ok(()) = view.changed(), if knows_none => {}
            }
        }
    }

    fn update_state(&self, now: BootTime) {
        let (led, state) = match self.shared.leading() {
            Some(leader) => {
                let regions = u64::try_from(self.shared.metrics.regions.get()).unwrap_or_default();
                (
                    Some((self.name.clone(), leader.leadership().term(), now)),
                    Some((regions, leader.fencing().has_any())),
                )
            }
            None => {
                let read_at = self.shared.view.borrow().read_at;
                let seen = self.shared.mirror.as_ref().and_then(|mirror| {
                    mirror.with_state(|state| (as_u64(state.regions()), state.fencing.has_any()))
                });
                let led = self
                    .shared
                    .other_leader()
                    .zip(read_at)
                    .map(|(leader, at)| (leader.name, leader.term, at));
                (led, seen.map(|(state, _)| state))
            }
        };
        let mut known = self.state();
        known.last_leader = led.or(known.last_leader.take());
        if let Some((regions, writes_go_on)) = state {
            (known.regions, known.writes_go_on) = (regions, Some(writes_go_on));
        }
    }

    /// Counts the regions that use leases. Returns the time until the next count, which grows with the fleet.
    fn update_leased(&self) -> Duration {
        let counted = match (self.shared.leading(), &self.shared.mirror) {
            (Some(leader), _) => Some((LeasedRegions::of_leader(&leader), leader.nodes().len())),
            (None, Some(mirror)) => mirror
                .with_state(|state| (LeasedRegions::of_mirror(state), state.routes.len()))
                .map(|(it, _)| it),
            (None, None) => None,
        };
        let Some((leased, nodes)) = counted else { return Duration::ZERO };
        self.state().leased = Arc::new(leased);
        ASSESS_INTERVAL.saturating_mul(u32::try_from(nodes / NODES_PER_INTERVAL).unwrap_or(u32::MAX))
    }

    fn log_outage(&self, logged_at: &mut Option<BootTime>, now: BootTime) {
        let Some(silence) = self.etcd_outage(now) else {
            if let Some((_, (silence, _))) = logged_at.take().zip(self.state().last_outage) {
                tracing::info!("etcd answers again, after {}", format_duration(silence));
            }
            return;
        };
        self.state().last_outage = Some((silence, now));
        if logged_at.is_none_or(|at| now.since(at) >= OUTAGE_LOG_INTERVAL) {
            *logged_at = Some(now);
            let error = self.shared.view.borrow().failure.clone();
            tracing::warn!(
                endpoints = self.endpoints,
                error,
                "etcd does not answer, and has not for {}",
                format_duration(silence)
            );
        }
    }

    /// Returns the event log text for a leader change: why the previous leader ended, and how long there was
    /// no leader.
    async fn explain_leader_change(
        &self,
        leader: &ActiveLeader,
        before: AssessorState,
        now: BootTime,
    ) -> String {
        let describe_end =
            |term: &TermRecord| if term.resigned { "resigned" } else { "exited or stopped responding" };
        let predecessor = leader.leadership().predecessor();
        let Some((name, term, led_at)) = before.last_leader else {
            let earlier = |term: &TermRecord| format!("{} {}", term.name, describe_end(term));
            return predecessor.map_or_else(|| "there was no earlier leader".to_owned(), earlier);
        };
        // A replica that led for less than the poll interval was not seen, but has left its record.
        let stored = match predecessor.filter(|it| Term(it.term) >= term) {
            Some(stored) => Some(stored.clone()),
            None => {
                let key = leader.writer().keys().term_record(term);
                let read = tokio::time::timeout(OUTAGE_THRESHOLD, self.store.get(&key)).await;
                read.ok().and_then(|read| record::decode::<TermRecord>(&read.ok()??).ok())
            }
        };
        let name = stored.as_ref().map(|it| it.name.clone()).filter(|it| !it.is_empty()).unwrap_or(name);
        // The old leader's key can stay visible for one election TTL after an etcd outage.
        let is_recent = |(_, at): &(Duration, BootTime)| {
            led_at.since(*at) <= leader.leadership().timing().election_ttl * 2
        };
        if let Some((silence, _)) = before.last_outage.filter(is_recent) {
            return format!("etcd did not answer for {}, and {name} stepped down", format_duration(silence));
        }
        let how = stored.as_ref().map_or("no longer leads", describe_end);
        let gap = now.since(led_at).saturating_sub(leader.nodes().silence_clock().elapsed(now));
        format!(
            "{name} {how}; there was no leader for at most {}",
            format_duration(gap.max(POLL_INTERVAL / 2))
        )
    }

    fn state(&self) -> MutexGuard<'_, AssessorState> {
        self.state.lock()
    }
}

/// Describes a cluster without a leader, in which a storage fences. `left` is the time for which its leases may still last.
fn describe_fencing(regions: u64, leased: &LeasedRegions, left: Duration) -> String {
    let mut sentences = Vec::new();
    if leased.count > 0 {
        let leased = leased.describe();
        sentences.push(match left.is_zero() {
            true => format!("Writes to {leased} have stopped, because their storage does not fence"),
            false => format!(
                "Writes to {leased} stop within {}, because their storage does not fence",
                format_duration(left)
            ),
        });
    }
    if leased.count < regions || leased.count == 0 {
        let others =
            format_count(regions - leased.count, if leased.count > 0 { "other region" } else { "region" });
        sentences.push(format!(
            "Running datanodes may write to {others}, whose storage fences, but no replica can tell whether they do, and no region can move"
        ));
    }
    sentences.join(". ")
}
