//! Compares `metactl status` with what the clients see, in every world of a run.
//!
//! Most faults are too short to score, so each full run ends with one round of [`long_fault`].
//!
//! The faults `leader-`, `etcd-`, `region-` and `disaster-` have clients of their own, so only that closing round scores there.
//!
//! A run fails unless both of these figures are 0:
//!
//! - `false_healthy_seconds` is the time in which a key has failed for over 15 s, and `status` exits with 0. It is a part of
//!   `long_failure_seconds`.
//! - `false_alarm_seconds` is the time in which all puts have succeeded for over 60 s, and `status` reports a region whose
//!   writer is missing or in doubt. It is a part of `long_success_seconds`.
//!
//! A result of `status` counts only if a later put has the same outcome, since a key can recover between two puts.

pub mod evidence;
pub mod long_fault;

use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::metactl;
use metasrv_tests::wait::now;
use tokio::task::JoinSet;

use self::evidence::{Evidence, Finding, MAX_PAUSE};

/// Pause between two comparisons.
const INTERVAL: Duration = Duration::from_secs(1);

/// A wrong status that the comparison must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum PlantedStatus {
    /// Always exits with 0
    Healthy,
    /// Always reports a region without a writer
    Unhealthy,
}

/// The time in which a finding applied, and the part of it in which `status` said the opposite.
#[derive(Clone, Copy)]
struct Score {
    compared: Duration,
    wrong: Duration,
}

/// The scores of all worlds, indexed by [`Finding`].
static SCORES: Mutex<[Score; 2]> = Mutex::new([Score { compared: Duration::ZERO, wrong: Duration::ZERO }; 2]);

static PLANTED: OnceLock<PlantedStatus> = OnceLock::new();

/// Replaces the result of `status` for the rest of the process.
pub fn plant(status: PlantedStatus) {
    PLANTED.get_or_init(|| status);
}

/// Prints the figures of all worlds so far. Returns them, and whether `status` was never wrong.
pub fn report() -> (Figures, bool) {
    let (mut figures, [failing, working]) = (Figures::default(), *SCORES.lock());
    for (name, time) in [
        ("long_failure_seconds", failing.compared),
        ("false_healthy_seconds", failing.wrong),
        ("long_success_seconds", working.compared),
        ("false_alarm_seconds", working.wrong),
    ] {
        figures.add(name, time.as_secs_f64().ceil(), "s");
    }
    (figures, failing.wrong.is_zero() && working.wrong.is_zero())
}

/// The comparison in one world. It ends on drop.
pub struct Watch {
    /// The outcomes of the clients' puts.
    pub evidence: Arc<Mutex<Evidence>>,
    _task: JoinSet<()>,
}

impl Watch {
    /// Runs `status` only while a finding applies, so that it disturbs no measurement of a short fault. `flags` tell
    /// `metactl` how to reach the cluster.
    pub fn start(flags: String) -> Watch {
        let (evidence, mut task) = (Arc::<Mutex<Evidence>>::default(), JoinSet::new());
        let shared = Arc::clone(&evidence);
        task.spawn(async move {
            loop {
                let began = now();
                tokio::time::sleep(INTERVAL).await;
                let Some(finding) = shared.lock().finding(now()) else { continue };
                let contradiction = contradiction(finding, &flags).await;
                if is_confirmed(&shared, finding).await {
                    let score = &mut SCORES.lock()[finding as usize];
                    score.compared += now().since(began);
                    if let Some(status) = contradiction {
                        eprintln!("error: the clients see {finding:?}, but status says: {status}");
                        score.wrong += now().since(began);
                    }
                } else if let Some(status) = contradiction {
                    println!("  not scored, because no later put confirmed {finding:?}: {status}");
                }
            }
        });
        Watch { evidence, _task: task }
    }
}

/// Waits until a later put shows that the finding still applies now, or until the finding ends.
async fn is_confirmed(evidence: &Mutex<Evidence>, finding: Finding) -> bool {
    // Other regions go on while one fails over, so a put that was pending during `status` must get the time to end.
    let since = now() + if finding == Finding::AllWork { MAX_PAUSE } else { Duration::ZERO };
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (evidence, now) = (evidence.lock(), now());
        if evidence.finding_since(since, now) == Some(finding) {
            return true;
        }
        if evidence.finding(now) != Some(finding) {
            return false;
        }
    }
}

/// Returns the summary of `status` if it contradicts the finding.
async fn contradiction(finding: Finding, flags: &str) -> Option<String> {
    let (is_healthy, lacks_writers, summary) = match PLANTED.get() {
        Some(planted) => (
            *planted == PlantedStatus::Healthy,
            *planted == PlantedStatus::Unhealthy,
            format!("{planted:?} (planted)"),
        ),
        None => {
            let run = metactl::run(metactl::command(&format!("status -o json {flags}"))).await;
            let json: serde_json::Value = serde_json::from_str(&run.data).unwrap_or_default();
            let counts = ["regions_without_writer", "regions_in_doubt"].map(|field| json[field].as_u64());
            (run.code == 0, counts.iter().any(|count| *count > Some(0)), json["summary"].to_string())
        }
    };
    match finding {
        Finding::KeyFails => is_healthy,
        Finding::AllWork => lacks_writers,
    }
    .then_some(summary)
}
