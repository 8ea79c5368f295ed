//! What this replica says of the whole: as leader what its control loop counts, else what follows from when it last knew of a leader. It keeps
//! that for `GetStatus` and the metric `metasrv_verdict`, says in the log when etcd is silent, and tells the history why the leader changed.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metasrv_core::id::Term;
use metasrv_core::time::BootTime;
use metasrv_core::verdict::Verdict;
use metasrv_proto::admin::{Assessment, Cause, TermRecord};

use super::nodes::as_u64;
use crate::clock::{wall_clock_before, wall_clock_ms};
use crate::conditions::{Kind, Severity};
use crate::config::{Config, StoreConfig};
use crate::heartbeat::service::Shared;
use crate::leader::{Command, Leader};
use crate::schema::{event, record};
use crate::store::Store;
use crate::words::{counted, lasting};

/// Between two looks at who leads, and at etcd.
const LOOK: Duration = Duration::from_millis(200);

/// Regions are counted so often where nobody asks.
const COUNT: Duration = Duration::from_secs(1);

/// One read that fails is no silence; two in a row are.
const FAILED_FOR: Duration = Duration::from_secs(1);

/// A silence of etcd that lasts is logged so often.
const REMIND: Duration = Duration::from_secs(60);

/// See the module.
pub struct Assessor {
    shared: Arc<Shared>,
    store: Arc<dyn Store>,
    name: String,
    endpoints: String,
    region_lease: Duration,
    started: BootTime,
    known: Mutex<Known>,
}

#[derive(Clone, Default)]
struct Known {
    /// The last leader, and when it was last known to lead.
    led: Option<(String, Term, BootTime)>,
    /// The last silence of etcd: its length, and when it was last seen.
    silence: Option<(Duration, BootTime)>,
    regions: u64,
    writes_go_on: bool,
    /// What was said last, and since when by the wall clock.
    verdict: Option<(Verdict, u64)>,
}

impl Assessor {
    /// Of the replica with this configuration.
    pub fn new(shared: Arc<Shared>, store: Arc<dyn Store>, config: &Config) -> Assessor {
        let endpoints = match &config.store {
            StoreConfig::Etcd { endpoints } => endpoints.join(","),
            StoreConfig::Embedded { .. } => String::new(),
        };
        let (name, region_lease, started) =
            (config.name.clone(), config.timing.region_lease, shared.clock.now());
        Assessor { shared, store, name, endpoints, region_lease, started, known: Mutex::default() }
    }

    /// How the whole is now.
    pub async fn assess(&self) -> Assessment {
        let counted = match self.shared.leading() {
            Some(leader) => leader.control().ask(Command::Assess).await.ok(),
            None => None,
        };
        // A leader that has stepped down meanwhile has closed the streams itself.
        let counted = counted.filter(|_| self.shared.leading().is_some());
        let now = self.shared.clock.now();
        let etcd = self.etcd(now);
        let is_led_by_another =
            counted.is_none() && self.silence(now).is_none() && self.shared.other_leader().is_some();
        let mut assessment = counted.unwrap_or_else(|| self.without_leader(now));
        assessment.causes.splice(0..0, etcd);
        let verdict = Verdict::named(&assessment.verdict);
        let mut known = self.known();
        let same = known.verdict.filter(|(before, _)| *before == verdict);
        assessment.since_ms = same.map_or_else(wall_clock_ms, |(_, since_ms)| since_ms);
        known.verdict = (!is_led_by_another).then_some((verdict, assessment.since_ms));
        // As in `metactl status`, which has the conditions of all replicas.
        let is_bad =
            self.shared.metrics.found.current(now).iter().any(|it| it.kind.severity() == Severity::Bad);
        let measured = if is_bad { Verdict::Unhealthy } else { verdict };
        for each in Verdict::ALL {
            let holds = each == measured && !is_led_by_another;
            self.shared.metrics.verdict.with_label_values(&[each.name()]).set(i64::from(holds));
        }
        assessment
    }

    fn without_leader(&self, now: BootTime) -> Assessment {
        let Known { led, regions, writes_go_on, .. } = self.known().clone();
        let left = led.map_or(Duration::ZERO, |(.., at)| (at + self.region_lease).since(now));
        let all = counted(regions, "region");
        let (verdict, what) = if writes_go_on {
            (
                Verdict::Settling,
                format!("Datanodes go on writing to {all}, because fencing is on; nothing can move"),
            )
        } else if left.is_zero() {
            (Verdict::Unhealthy, "All leases are over, so no region has a writer".to_owned())
        } else {
            (Verdict::Settling, format!("The leases of {all} hold for at most another {}", lasting(left)))
        };
        let unconfirmed = if verdict == Verdict::Settling { regions } else { 0 };
        Assessment {
            verdict: verdict.name().to_owned(),
            summary: format!("no replica leads. {what}"),
            regions_unconfirmed: unconfirmed,
            regions_without_writer: regions.saturating_sub(unconfirmed),
            ..Assessment::default()
        }
    }

    /// For how long etcd has not answered. One that refuses does answer.
    fn silence(&self, now: BootTime) -> Option<Duration> {
        self.shared.election.as_ref()?;
        let view = self.shared.view.borrow();
        let silence = now.since(view.read_at.unwrap_or(self.started));
        let is_silent = silence >= FAILED_FOR && (view.failure.is_some() || view.is_fresh(now).is_err());
        // A replica that has never read etcd may be unable to choose between two clusters, both of which answer.
        let is_cause = |kind| {
            kind == Kind::StoreRefuses || (kind == Kind::EtcdClusterMismatch && view.read_at.is_none())
        };
        let refuses = || self.shared.metrics.found.current(now).iter().any(|it| is_cause(it.kind));
        (is_silent && !refuses()).then_some(silence)
    }

    fn etcd(&self, now: BootTime) -> Option<Cause> {
        let Assessor { endpoints, name, .. } = self;
        let (code, text, since_ms, command) = match self.silence(now) {
            Some(silence) => {
                let text = format!("etcd does not answer at {endpoints}, for {}", lasting(silence));
                ("etcd_silent", text, wall_clock_before(silence), "etcdctl endpoint health --cluster")
            }
            None if self.shared.election.is_some() && self.shared.metrics.store_out_of_space.get() > 0 => {
                let text = "etcd is out of space: regions cannot be created or moved".to_owned();
                ("etcd_full", text, 0, "etcdctl alarm list")
            }
            None => return None,
        };
        Some(Cause {
            code: code.into(),
            text,
            since_ms,
            member: name.clone(),
            command: command.into(),
            ..Cause::default()
        })
    }

    /// Looks for as long as the replica runs.
    pub async fn watch(self: Arc<Assessor>) {
        let (mut count_at, mut logged_at, mut told) = (BootTime::ZERO, None, Term(0));
        let mut view = self.shared.view.clone();
        loop {
            let now = self.shared.clock.now();
            self.log_silence(&mut logged_at, now);
            let before = self.known().clone();
            self.remember(now);
            if let Some(leader) = self.shared.leading().filter(|leader| leader.term() > told) {
                told = leader.term();
                let why = self.why_it_leads(&leader, before, now).await;
                leader.writer().queue_event(event::leader_changed(&self.name, &why));
            }
            if now >= count_at {
                count_at = now + COUNT;
                self.assess().await;
            }
            // The first leader is noted at once. If it ended before the next look, the history would say that there was none.
            let knows_none = self.known().led.is_none();
            tokio::select! {
                biased;
                () = tokio::time::sleep(LOOK) => {}
                Ok(()) = view.changed(), if knows_none => {}
            }
        }
    }

    fn remember(&self, now: BootTime) {
        let (led, state) = match self.shared.leading() {
            Some(leader) => {
                let regions = u64::try_from(self.shared.metrics.regions.get()).unwrap_or_default();
                (
                    Some((self.name.clone(), leader.term(), now)),
                    Some((regions, leader.leadership().fencing().lets_write_on())),
                )
            }
            None => {
                let read_at = self.shared.view.borrow().read_at;
                let seen = self.shared.mirror.as_ref().and_then(|mirror| {
                    mirror.look(|state| {
                        (as_u64(state.regions()), state.fencing.as_ref().is_some_and(|it| !it.value.ends))
                    })
                });
                let led = self
                    .shared
                    .other_leader()
                    .zip(read_at)
                    .map(|(leader, at)| (leader.name, leader.term, at));
                (led, seen.map(|(state, _)| state))
            }
        };
        let mut known = self.known();
        known.led = led.or(known.led.take());
        if let Some(state) = state {
            (known.regions, known.writes_go_on) = state;
        }
    }

    fn log_silence(&self, logged_at: &mut Option<BootTime>, now: BootTime) {
        let Some(silence) = self.silence(now) else {
            if let Some((_, (silence, _))) = logged_at.take().zip(self.known().silence) {
                tracing::info!("etcd answers again, after {}", lasting(silence));
            }
            return;
        };
        self.known().silence = Some((silence, now));
        if logged_at.is_none_or(|at| now.since(at) >= REMIND) {
            *logged_at = Some(now);
            let error = self.shared.view.borrow().failure.clone();
            tracing::warn!(
                endpoints = self.endpoints,
                error,
                "etcd does not answer, for {}",
                lasting(silence)
            );
        }
    }

    /// Why the leader before has ended, and for how long there was none.
    async fn why_it_leads(&self, leader: &Leader, before: Known, now: BootTime) -> String {
        let Some((name, term, led_at)) = before.led else {
            return "it has started, and found no leader".to_owned();
        };
        let key = leader.keys().term_record(term);
        let read = tokio::time::timeout(FAILED_FOR, self.store.get(&key)).await;
        let stored = read.ok().and_then(|read| record::decode::<TermRecord>(&read.ok()??).ok());
        // The key of the old leader may be seen for a lease of etcd after the silence.
        let is_recent =
            |(_, at): &(Duration, BootTime)| led_at.since(*at) <= leader.timing().election_ttl * 2;
        if let Some((silence, _)) = before.silence.filter(is_recent) {
            return format!("etcd did not answer for {}, and {name} lost the lead", lasting(silence));
        }
        let how = match stored {
            Some(stored) if stored.resigned => "handed over in order",
            Some(_) => "ended or stopped answering",
            None => "does not lead any more",
        };
        let gap = now.since(led_at).saturating_sub(leader.nodes().listening().listened(now));
        format!("{name} {how}; no leader was known for at most {}", lasting(gap.max(LOOK / 2)))
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
