//! `metasrv playground tour`: kills the leader, pauses and resumes datanode d1, and drains datanode d2.
//! Reports the writer's statistics after each step.

use std::time::Duration;

use metasrv_client::MetaClient;
use metasrv_proto::admin::DrainNodeRequest;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::control::{self, PendingControlRequest, Request};
use super::watch::{Observation, ObservedDatanode};
use super::writer::WriterStats;

/// Timeout of each wait in the tour. The awaited conditions normally hold within seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Time for which the writer keeps running after each step, before all keys are read back.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Description of each step of the tour and of its expected effect.
pub const STEPS: [&str; 3] = [
    "kill -9 of the leader. Leases outlast it, so writes go on",
    "d1 hangs. Its regions move when its leases are over",
    "metactl node drain 2. Its regions move under the writer",
];

/// A scripted sequence of faults, with the handles needed to inject and observe them.
pub struct Tour {
    /// Client used to drain a datanode.
    pub client: MetaClient,
    /// Channel for requests to kill, start, pause and resume processes.
    pub playground: mpsc::Sender<PendingControlRequest>,
    /// The latest observation of the cluster.
    pub observations: watch::Receiver<Observation>,
    /// The writer's statistics, also used to request that all keys be read back.
    pub tally: watch::Sender<WriterStats>,
    /// Channel for progress messages to display.
    pub messages: mpsc::Sender<String>,
}

impl Tour {
    /// Runs all steps of the tour.
    ///
    /// # Errors
    /// Returns a message that names the step that failed or timed out.
    pub async fn run(mut self) -> Result<(), String> {
        self.report("Before any fault").await?;
        self.announce(1).await;
        let seen = self.wait_until("a leader", |seen| seen.leader.is_some()).await?;
        let old = seen.leader.unwrap_or_default();
        control::send_local(&self.playground, Request::Kill { name: old.name.clone() }).await?;
        if seen.replicas.len() == 1 {
            control::send_local(&self.playground, Request::Start { name: old.name }).await?;
        }
        self.wait_until("the next leader", |seen| seen.leader.as_ref().is_some_and(|it| it.term > old.term))
            .await?;
        self.report("While the leader changed").await?;

        self.announce(2).await;
        control::send_local(&self.playground, Request::Pause { name: "d1".to_owned() }).await?;
        self.wait_until("the regions of d1 to move", |seen| node(seen, 1).is_some_and(|d1| d1.regions == 0))
            .await?;
        control::send_local(&self.playground, Request::Resume { name: "d1".to_owned() }).await?;
        self.wait_until("the return of d1", |seen| {
            node(seen, 1).is_some_and(|d1| d1.connected && !d1.is_lost)
        })
        .await?;
        self.report("While d1 hung").await?;

        self.announce(3).await;
        let drain = DrainNodeRequest { node_id: 2, reason: "tour".to_owned(), ..DrainNodeRequest::default() };
        self.client
            .operations()
            .drain_node(drain)
            .await
            .map_err(|error| format!("d2 is not drained: {error}"))?;
        self.wait_until("the drain of d2", |seen| node(seen, 2).is_some_and(|d2| d2.regions == 0)).await?;
        self.report("While d2 was drained").await?;
        self.read_back(true).await.map(drop)
    }

    async fn report(&mut self, when: &str) -> Result<(), String> {
        self.wait_until("a writer for every region", |seen| {
            seen.leader.as_ref().is_some_and(|it| it.writable == it.regions)
        })
        .await?;
        sleep(SETTLE_TIME).await;
        let WriterStats { acknowledged, lost, recent_gap, .. } = self.read_back(false).await?;
        self.tally.send_modify(|tally| tally.recent_gap = Duration::ZERO);
        let gap = recent_gap.as_millis();
        self.send_message(format!("{when}: longest gap {gap} ms; {acknowledged} writes so far, {lost} lost"))
            .await;
        Ok(())
    }

    async fn read_back(&self, is_last: bool) -> Result<WriterStats, String> {
        self.tally.send_modify(|tally| {
            (tally.checks_requested, tally.is_ending) = (tally.checks_requested + 1, is_last)
        });
        match timeout(STEP_TIMEOUT, self.tally.subscribe().wait_for(WriterStats::is_checked)).await {
            Ok(Ok(tally)) => Ok(*tally),
            _ => Err(format!(
                "the writes could not be read back within {STEP_TIMEOUT:?}; --keep keeps the logs"
            )),
        }
    }

    async fn wait_until(
        &mut self,
        what: &str,
        holds: impl Fn(&Observation) -> bool,
    ) -> Result<Observation, String> {
        match timeout(STEP_TIMEOUT, self.observations.wait_for(holds)).await {
            Ok(Ok(seen)) => Ok(seen.clone()),
            _ => Err(format!("the tour waited {STEP_TIMEOUT:?} for {what}; --keep keeps the logs")),
        }
    }

    async fn announce(&self, step: usize) {
        self.send_message(format!("STEP {step} of {}: {}", STEPS.len(), STEPS[step - 1])).await;
    }

    async fn send_message(&self, line: String) {
        // The receiver is gone if the playground is shutting down.
        let _ = self.messages.send(line).await;
    }
}

fn node(seen: &Observation, id: u64) -> Option<&ObservedDatanode> {
    seen.current_nodes()?.iter().find(|node| node.id == id)
}
