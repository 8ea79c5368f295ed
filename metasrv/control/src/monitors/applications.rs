//! Judges the processes of *applications*: sidecars, and nodes of the shard layer. Each needs one keyspace.
//!
//! A review walks all nodes. It runs when a heartbeat requests it, when the keyspaces change, and otherwise rarely.

mod key_rules;
mod keyspaces;
mod workers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::health_verdict::Contact;
use metasrv_core::id::NodeKey;
use metasrv_core::impairment::Calls;
use metasrv_core::pool::PoolKey;
use metasrv_core::time::BootTime;
use metasrv_leader::{KnownKeyspace, Standing};

use crate::context::Context;
use crate::procedures::runner::ProcedureRunner;

/// Minimum interval between two requested reviews. It grows with the fleet.
const MIN_INTERVAL: Duration = Duration::from_millis(50);

/// Interval between reviews that nothing has requested.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between reviews while a process is not in good standing, or sidecars have different key rules.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);

/// The processes of one application in one pool.
#[derive(Default)]
struct Application {
    /// The processes that send heartbeats, with the calls of those that report some.
    live: BTreeMap<NodeKey, Option<Calls>>,
    /// Whether a process has not connected to this leader yet.
    is_incomplete: bool,
}

/// The schedule of the reviews, and what they remember.
#[derive(Default)]
pub struct ApplicationMonitor {
    earliest_at: BootTime,
    due_at: BootTime,
    /// The keyspaces at the last review.
    known: Arc<BTreeMap<u64, KnownKeyspace>>,
    keyspaces: keyspaces::KeyspaceCheck,
    key_rules: key_rules::Comparison,
    trials: workers::Trials,
}

impl ApplicationMonitor {
    /// Runs a review if one is due.
    pub fn tick(&mut self, cx: &mut Context, procedures: &mut ProcedureRunner, now: BootTime) {
        let known = cx.leader.keyspaces().ready_keyspaces();
        let is_due =
            || now >= self.earliest_at && (cx.leader.nodes().take_application_review() || now >= self.due_at);
        if Arc::ptr_eq(&known, &self.known) && !is_due() {
            return;
        }
        self.known = known;
        self.earliest_at = now + MIN_INTERVAL + cx.walk_gap() * 10;
        self.due_at = now + cx.leader.nodes().walk_interval(IDLE_INTERVAL);
        cx.leader.crash_loops().review(|name| self.known.values().any(|it| it.name == name), now);
        if !self.key_rules.review(cx, now) {
            self.due_at = now + BUSY_INTERVAL;
        }
        let applications = find_applications(cx, now);
        let names = applications.keys().map(|(name, _)| name.as_str()).collect();
        let problems = self.keyspaces.check(&cx.leader, &self.known, names, now);
        self.trials.forget_departed(&cx.leader);
        for ((name, _), application) in &applications {
            let standings = match problems.get(name) {
                Some(why) => {
                    application.live.keys().map(|key| (*key, Standing::LacksKeyspace(why.clone()))).collect()
                }
                None => self.trials.review(cx, procedures, application, now),
            };
            for (key, standing) in standings {
                if standing != Standing::Good {
                    self.due_at = now + BUSY_INTERVAL;
                }
                // The first report of a process may have arrived since the walk.
                let is_judged = |calls: Option<Calls>| {
                    application.live.get(&key).is_some_and(|it| it.is_some() == calls.is_some())
                };
                if let Some(mut node) =
                    cx.leader.nodes().lock(&key).filter(|it| is_judged(it.health.vitals().calls()))
                {
                    node.judge(standing);
                }
            }
        }
    }
}

/// Returns the applications that have a live process, by keyspace and pool.
fn find_applications(cx: &Context, now: BootTime) -> BTreeMap<(String, PoolKey), Application> {
    let mut applications: BTreeMap<_, Application> = BTreeMap::new();
    for node in
        cx.leader.nodes().iter().filter(|node| node.health.needs_keyspace() || node.is_sidecar(node.key()))
    {
        let name = node.labels.keyspaces().first().filter(|_| !node.process.is_leaving());
        let Some(name) = name else { continue };
        let application = applications.entry((name.clone(), node.pool(node.key()))).or_default();
        match cx.leader.nodes().contact(&node, now) {
            Contact::Heard => _ = application.live.insert(*node.key(), node.health.vitals().calls()),
            Contact::Awaited => application.is_incomplete = true,
            Contact::Silent | Contact::Ended => {}
        }
    }
    applications.retain(|_, application| !application.live.is_empty());
    applications
}
