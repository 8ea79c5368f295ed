//! `metasrv playground tour`: injects one fault after another under the writer, and measures what each costs.
//!
//! Every step is announced, carried out, and followed by a read-back of all keys. The pauses and lost writes
//! are those that the writer observed, not the leader's view.

mod summary;

use std::time::Duration;

use metasrv_base::format::format_count;
use metasrv_client::{ClientError, MetaClient};
use metasrv_proto::admin::{SplitRequest, SplitResponse};
use metasrv_proto::key_text::format_bound;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::cluster::BALANCE_DELAY;
use super::control::{self, PendingControlRequest, Request};
use super::watch::{KEYSPACE, Observation, ObservedDatanode};
use super::writer::WriterStats;
use summary::Measurement;
pub use summary::Summary;

/// Timeout of each wait in the tour. The awaited conditions normally hold within seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Time between the announcement of a step and its fault, so that the user can read the announcement.
const READING_TIME: Duration = Duration::from_millis(1_500);

/// Time for which the writer keeps running after each step, before all keys are read back.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Duration of the outage of etcd. Longer than a region lease, so that only fencing keeps writes going.
const ETCD_OUTAGE: Duration = Duration::from_secs(8);

/// Maximum time for which the tour waits for a new datanode to get its full share of the regions. Thousands of
/// regions take longer.
const FILL_TIME: Duration = Duration::from_secs(20);

/// Maximum number of attempts to split a region. Together they outlast a migration many times over.
const MAX_SPLIT_ATTEMPTS: u32 = 50;

/// Interval at which a refused split is retried.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The steps of the tour, in order.
const STEPS: [Step; 5] =
    [Step::KillLeader, Step::KillDatanode, Step::KillEtcd, Step::AddDatanode, Step::Split];

#[derive(Clone, Copy)]
enum Step {
    KillLeader,
    KillDatanode,
    KillEtcd,
    AddDatanode,
    Split,
}

impl Step {
    fn title(self) -> &'static str {
        match self {
            Step::KillLeader => "Kill the leader",
            Step::KillDatanode => "Kill a datanode",
            Step::KillEtcd => "Kill etcd",
            Step::AddDatanode => "Add a datanode",
            Step::Split => "Split a region",
        }
    }

    /// Returns the step's name in the summary table.
    fn fault(self) -> &'static str {
        match self {
            Step::KillLeader => "leader killed",
            Step::KillDatanode => "datanode killed",
            Step::KillEtcd => "etcd outage",
            Step::AddDatanode => "datanode added",
            Step::Split => "region split",
        }
    }
}

/// A message of the tour for the user.
pub enum TourMessage {
    /// A heading and its explanation, shown without a timestamp.
    Announcement(String, String),
    /// An entry for the event log.
    Event(String),
}

/// The properties of the cluster that decide which steps can run, and what to expect of them.
pub struct TourSetup {
    /// Whether the storage fences.
    pub fencing: bool,
    /// Number of replicas.
    pub replicas: u16,
    /// Number of datanodes at the start.
    pub datanodes: u16,
    /// Number of regions at the start.
    pub regions: u32,
    /// The reason why the cluster has no etcd, or `None` if it has one.
    pub why_no_etcd: Option<&'static str>,
}

impl TourSetup {
    /// Returns the reason why `step` cannot run in this cluster, if there is one.
    fn obstacle(&self, step: Step) -> Option<String> {
        match step {
            Step::KillEtcd => self.why_no_etcd.map(str::to_owned),
            // The new datanode replaces the killed one, so the number of datanodes is that of the start.
            Step::AddDatanode if self.regions < u32::from(self.datanodes) => {
                Some("there are fewer regions than datanodes, so no region would move".to_owned())
            }
            _ => None,
        }
    }

    /// Returns a description of the expected effect of `step`.
    fn expectation(&self, step: Step) -> String {
        let outage = format!("etcd stays down for {} s, and the leader steps down.", ETCD_OUTAGE.as_secs());
        match (step, self.fencing) {
            (Step::KillLeader, _) if self.replicas == 1 => {
                "This cluster has no standby to take over, so the tour restarts the only replica.".to_owned()
            }
            (Step::KillLeader, _) => "A standby takes over. Writes do not pass through metasrv.".to_owned(),
            (Step::KillDatanode, true) => {
                "Its regions move at once: the storage rejects the old writer, so the leader \
                 does not wait for a lease to expire."
                    .to_owned()
            }
            (Step::KillDatanode, false) => "Its regions move when its leases have expired.".to_owned(),
            (Step::KillEtcd, true) => format!("{outage} The storage fences, so the datanodes keep writing."),
            (Step::KillEtcd, false) => format!("{outage} Writes stop when the leases expire."),
            (Step::AddDatanode, _) => format!(
                "The leader fills the new datanode automatically. The playground shortens the balance delay \
                 to {} s.",
                BALANCE_DELAY.as_secs()
            ),
            (Step::Split, _) => {
                "Half of its keys go to a new region while they are being written.".to_owned()
            }
        }
    }
}

/// A scripted sequence of faults, with the handles needed to inject and observe them.
pub struct Tour {
    /// The properties of the cluster.
    pub setup: TourSetup,
    /// Client used to split a region.
    pub client: MetaClient,
    /// Channel for requests to kill and start processes.
    pub playground: mpsc::Sender<PendingControlRequest>,
    /// The latest observation of the cluster.
    pub observations: watch::Receiver<Observation>,
    /// The writer's statistics, also used to request that all keys be read back.
    pub tally: watch::Sender<WriterStats>,
    /// Channel for messages to display.
    pub messages: mpsc::Sender<TourMessage>,
}

impl Tour {
    /// Runs all steps of the tour, and returns their measurements.
    ///
    /// # Errors
    /// Returns a message that names the step that failed or timed out.
    pub async fn run(mut self) -> Result<Summary, String> {
        let mut summary = Summary::default();
        self.prepare().await?;
        let kind = if self.setup.fencing { "fences" } else { "uses leases" };
        let introduction = format!(
            "A client writes to every region, and reads back every acknowledged write. A pause is the longest \
             time that one write waited. The storage {kind}."
        );
        self.send(TourMessage::Announcement("BASELINE: No fault".to_owned(), introduction)).await;
        let before = self.start_measurement();
        summary.push("none", Some(self.finish_measurement(before, false).await?));
        for (number, step) in (1..).zip(STEPS) {
            let heading = format!("STEP {number} of {}: {}", STEPS.len(), step.title());
            if let Some(obstacle) = self.setup.obstacle(step) {
                self.send(TourMessage::Announcement(heading, format!("Skipped: {obstacle}."))).await;
                summary.push(step.fault(), None);
                continue;
            }
            self.send(TourMessage::Announcement(heading, self.setup.expectation(step))).await;
            let measured = self.run_step(step, number == STEPS.len()).await;
            let measured = measured.map_err(|error| format!("step {number} of the tour failed: {error}"))?;
            summary.push(step.fault(), Some(measured));
        }
        Ok(summary)
    }

    /// Waits until the writer has connected, so that no pause includes startup.
    async fn prepare(&mut self) -> Result<(), String> {
        let mut tally = self.tally.subscribe();
        let started = timeout(STEP_TIMEOUT, tally.wait_for(|tally| tally.acknowledged > 0)).await.is_ok();
        if !started {
            return Err(timed_out("the first write"));
        }
        self.read_back(false).await?;
        self.tally.send_modify(|tally| (tally.longest_gap, tally.recent_gap) = Default::default());
        Ok(())
    }

    async fn run_step(&mut self, step: Step, is_last: bool) -> Result<Measurement, String> {
        let before = self.start_measurement();
        sleep(READING_TIME).await;
        match step {
            Step::KillLeader => self.kill_leader().await?,
            Step::KillDatanode => self.kill_datanode().await?,
            Step::KillEtcd => self.kill_etcd().await?,
            Step::AddDatanode => self.add_datanode().await?,
            Step::Split => self.split_region().await?,
        }
        self.finish_measurement(before, is_last).await
    }

    async fn kill_leader(&mut self) -> Result<(), String> {
        let old = self.wait_until("a leader", |seen| seen.leader.is_some()).await?.leader.unwrap_or_default();
        self.request(Request::Kill { name: old.name.clone() }).await?;
        if self.setup.replicas == 1 {
            self.request(Request::Start { name: old.name }).await?;
        }
        let has_changed = |seen: &Observation| seen.leader.as_ref().is_some_and(|it| it.term > old.term);
        self.wait_until("the next leader", has_changed).await.map(drop)
    }

    async fn kill_datanode(&mut self) -> Result<(), String> {
        let seen = self.wait_until("the list of datanodes", |seen| !nodes(seen).is_empty()).await?;
        let busiest = nodes(&seen).iter().min_by_key(|node| (std::cmp::Reverse(node.regions), node.id));
        let id = busiest.map_or(1, |node| node.id);
        self.request(Request::Kill { name: format!("d{id}") }).await?;
        let is_empty = |seen: &Observation| nodes(seen).iter().any(|node| node.id == id && node.regions == 0);
        self.wait_until(&format!("the regions of datanode {id} to move"), is_empty).await.map(drop)
    }

    async fn kill_etcd(&mut self) -> Result<(), String> {
        self.request(Request::Kill { name: "e1".to_owned() }).await?;
        let before = self.tally.borrow().acknowledged;
        sleep(ETCD_OUTAGE).await;
        let writes = self.tally.borrow().acknowledged - before;
        self.send(TourMessage::Event(format!("{} acknowledged without etcd", format_count(writes, "write"))))
            .await;
        self.request(Request::Start { name: "e1".to_owned() }).await
    }

    async fn add_datanode(&mut self) -> Result<(), String> {
        self.request(Request::Add).await?;
        let id = u64::from(self.setup.datanodes) + 1;
        let share = u64::from(self.setup.regions) / u64::from(self.setup.datanodes);
        let regions =
            |seen: &Observation| nodes(seen).iter().find(|it| it.id == id).map_or(0, |it| it.regions);
        self.wait_until(&format!("a region to move to datanode {id}"), |seen| regions(seen) > 0).await?;
        if timeout(FILL_TIME, self.observations.wait_for(|seen| regions(seen) >= share)).await.is_err() {
            let so_far = regions(&self.observations.borrow());
            let text = format!("datanode {id} has {so_far} of its {share} regions; balancing continues");
            self.send(TourMessage::Event(text)).await;
        }
        Ok(())
    }

    async fn split_region(&mut self) -> Result<(), String> {
        let mut attempts = 1;
        let split = loop {
            match split_any_region(&self.client).await {
                // Balancing may have started to move the region. A refused split changes nothing.
                Err(ClientError::Refused(_)) if attempts < MAX_SPLIT_ATTEMPTS => attempts += 1,
                split => break split.map_err(|error| error.to_string())?,
            }
            sleep(POLL_INTERVAL).await;
        };
        let (left, right, at) = (split.left_region_id, split.right_region_id, format_bound(&split.at, true));
        let text = format!("region {left} was split at {at}; the new region is {right}");
        self.send(TourMessage::Event(text)).await;
        Ok(())
    }

    /// Resets the writer's recent pause. Returns the statistics at the start of the measurement.
    fn start_measurement(&self) -> WriterStats {
        self.tally.send_modify(|tally| tally.recent_gap = Duration::ZERO);
        *self.tally.borrow()
    }

    /// Waits for the cluster to recover, has all keys read back, and reports what changed since `before`.
    async fn finish_measurement(
        &mut self,
        before: WriterStats,
        is_last: bool,
    ) -> Result<Measurement, String> {
        self.wait_until("every region to have a writer", |seen| {
            seen.leader.as_ref().is_some_and(|it| it.regions > 0 && it.writable == it.regions)
        })
        .await?;
        sleep(SETTLE_TIME).await;
        let after = self.read_back(is_last).await?;
        let measured = Measurement { pause: after.recent_gap, lost: after.lost - before.lost };
        let writes = format_count(after.acknowledged - before.acknowledged, "write");
        let (pause, lost) = (measured.pause.as_millis(), measured.lost);
        self.send(TourMessage::Event(format!(
            "{writes} acknowledged, longest pause {pause} ms, {lost} lost"
        )))
        .await;
        Ok(measured)
    }

    async fn read_back(&self, is_last: bool) -> Result<WriterStats, String> {
        self.tally.send_modify(|tally| {
            (tally.checks_requested, tally.is_ending) = (tally.checks_requested + 1, is_last)
        });
        match timeout(STEP_TIMEOUT, self.tally.subscribe().wait_for(WriterStats::is_checked)).await {
            Ok(Ok(tally)) => Ok(*tally),
            _ => Err(timed_out("the writes to be read back")),
        }
    }

    async fn wait_until(
        &mut self,
        what: &str,
        holds: impl Fn(&Observation) -> bool,
    ) -> Result<Observation, String> {
        match timeout(STEP_TIMEOUT, self.observations.wait_for(holds)).await {
            Ok(Ok(seen)) => Ok(seen.clone()),
            _ => Err(timed_out(what)),
        }
    }

    async fn request(&self, request: Request) -> Result<(), String> {
        control::send_local(&self.playground, request).await.map(drop)
    }

    async fn send(&self, message: TourMessage) {
        // The receiver is gone if the playground is shutting down.
        let _ = self.messages.send(message).await;
    }
}

/// Splits the first region that is not migrating, in the middle of its hashes.
async fn split_any_region(client: &MetaClient) -> Result<SplitResponse, ClientError> {
    let shown = client.keyspaces().show(KEYSPACE).await?;
    // The route of a migrating region lists the target as a follower.
    let route = shown.routes.iter().min_by_key(|route| route.followers.len());
    let at = route.and_then(|route| route.range.as_ref()?.middle_of_hashes());
    let at =
        at.ok_or_else(|| ClientError::NotFound(format!("keyspace {KEYSPACE} has no region to split")))?;
    let request = SplitRequest { keyspace: KEYSPACE.to_owned(), at, region_id: 0, reason: "tour".to_owned() };
    client.keyspaces().split(request).await
}

fn nodes(seen: &Observation) -> &[ObservedDatanode] {
    seen.current_nodes().unwrap_or_default()
}

fn timed_out(what: &str) -> String {
    format!("timed out after {} s waiting for {what}", STEP_TIMEOUT.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_steps_that_cannot_run_are_skipped() {
        let skipped = |setup: &TourSetup| -> Vec<&str> {
            STEPS.into_iter().filter(|step| setup.obstacle(*step).is_some()).map(Step::fault).collect()
        };
        let full = TourSetup { fencing: true, replicas: 3, datanodes: 3, regions: 3, why_no_etcd: None };
        assert_eq!(skipped(&full), Vec::<&str>::new());
        let small = TourSetup { replicas: 1, regions: 2, why_no_etcd: Some("etcd is not in PATH"), ..full };
        assert_eq!(skipped(&small), ["etcd outage", "datanode added"]);
    }
}
