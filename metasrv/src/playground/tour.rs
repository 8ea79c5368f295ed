//! `metasrv playground tour`: kills the leader, pauses and resumes d1, drains d2, and tells after each step what the writer saw.

use std::time::Duration;

use metasrv_client::MetaClient;
use metasrv_proto::admin::DrainNodeRequest;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::control::{self, Asked, Request};
use super::watch::{NodeSeen, Observation};
use super::writer::Tally;

/// What takes seconds has failed after so long.
const PATIENCE: Duration = Duration::from_secs(60);

/// The writer goes on for so long after each step, and the reader catches up.
const REST: Duration = Duration::from_secs(2);

/// What is done in each step, and what follows.
pub const STEPS: [&str; 3] = [
    "kill -9 of the leader. Leases outlast it, so writes go on",
    "d1 hangs. Its regions move when its leases are over",
    "metactl node drain 2. Its regions move under the writer",
];

/// What a tour works with.
pub struct Tour {
    /// Drains.
    pub client: MetaClient,
    /// Kills, pauses and resumes.
    pub playground: mpsc::Sender<Asked>,
    /// The cluster.
    pub seen: watch::Receiver<Observation>,
    /// The writer.
    pub tally: watch::Sender<Tally>,
    /// Lines for the screen.
    pub told: mpsc::Sender<String>,
}

impl Tour {
    /// Goes through it.
    ///
    /// # Errors
    /// Which step did not come to its end.
    pub async fn run(mut self) -> Result<(), String> {
        self.report("Before any fault").await?;
        self.announce(1).await;
        let seen = self.until("a leader", |seen| seen.leader.is_some()).await?;
        let old = seen.leader.unwrap_or_default();
        control::act(&self.playground, Request::Kill { name: old.name.clone() }).await?;
        if seen.replicas.len() == 1 {
            control::act(&self.playground, Request::Start { name: old.name }).await?;
        }
        self.until("the next leader", |seen| seen.leader.as_ref().is_some_and(|it| it.term > old.term))
            .await?;
        self.report("While the leader changed").await?;

        self.announce(2).await;
        control::act(&self.playground, Request::Pause { name: "d1".to_owned() }).await?;
        self.until("the regions of d1 to move", |seen| node(seen, 1).is_some_and(|d1| d1.regions == 0))
            .await?;
        control::act(&self.playground, Request::Resume { name: "d1".to_owned() }).await?;
        self.until("the return of d1", |seen| node(seen, 1).is_some_and(|d1| d1.connected && !d1.is_lost))
            .await?;
        self.report("While d1 hung").await?;

        self.announce(3).await;
        let drain = DrainNodeRequest { node_id: 2, reason: "tour".to_owned(), ..DrainNodeRequest::default() };
        self.client
            .operations()
            .drain_node(drain)
            .await
            .map_err(|error| format!("d2 is not drained: {error}"))?;
        self.until("the drain of d2", |seen| node(seen, 2).is_some_and(|d2| d2.regions == 0)).await?;
        self.report("While d2 was drained").await?;
        self.read_back(true).await.map(drop)
    }

    async fn report(&mut self, when: &str) -> Result<(), String> {
        self.until("a writer for every region", |seen| {
            seen.leader.as_ref().is_some_and(|it| it.writable == it.regions)
        })
        .await?;
        sleep(REST).await;
        let Tally { acknowledged, lost, recent_gap, .. } = self.read_back(false).await?;
        self.tally.send_modify(|tally| tally.recent_gap = Duration::ZERO);
        let gap = recent_gap.as_millis();
        self.tell(format!("{when}: longest gap {gap} ms; {acknowledged} writes so far, {lost} lost")).await;
        Ok(())
    }

    async fn read_back(&self, is_last: bool) -> Result<Tally, String> {
        self.tally
            .send_modify(|tally| (tally.checks_wanted, tally.is_ending) = (tally.checks_wanted + 1, is_last));
        match timeout(PATIENCE, self.tally.subscribe().wait_for(Tally::is_checked)).await {
            Ok(Ok(tally)) => Ok(*tally),
            _ => Err(format!("the writes could not be read back within {PATIENCE:?}; --keep keeps the logs")),
        }
    }

    async fn until(
        &mut self,
        what: &str,
        holds: impl Fn(&Observation) -> bool,
    ) -> Result<Observation, String> {
        match timeout(PATIENCE, self.seen.wait_for(holds)).await {
            Ok(Ok(seen)) => Ok(seen.clone()),
            _ => Err(format!("the tour waited {PATIENCE:?} for {what}; --keep keeps the logs")),
        }
    }

    async fn announce(&self, step: usize) {
        self.tell(format!("STEP {step} of {}: {}", STEPS.len(), STEPS[step - 1])).await;
    }

    async fn tell(&self, line: String) {
        // Nobody listens once the playground ends.
        let _ = self.told.send(line).await;
    }
}

fn node(seen: &Observation, id: u64) -> Option<&NodeSeen> {
    seen.present_nodes()?.iter().find(|node| node.id == id)
}
