//! The playground's section of the web console: its processes with their buttons, a chart of the writer's
//! rate, and suggested commands.

use std::collections::VecDeque;
use std::time::Duration;

use metasrv_console as console;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};

use super::control::{self, Listing, PendingControlRequest, Request};
use super::screen::Snapshot;

/// Number of seconds covered by the chart of the write rate.
const CHART_SECONDS: usize = 120;

/// A write gap is attributed to a fault only if it began at most this long after the fault: one lease plus a
/// margin.
const FAULT_WINDOW: Duration = Duration::from_secs(8);

/// Experiments that the console suggests to the user.
const SUGGESTIONS: [&str; 5] = [
    "Kill the leader. A standby takes over, and writes continue",
    "Kill a datanode. Its regions move to the others",
    "Kill etcd. Writes continue without a leader",
    "Start the killed processes again. The leader refills the datanode",
    "Open the keyspace to find its hottest key",
];

/// Maintains the JSON state of the playground's section of the web console.
#[derive(Default)]
pub struct ConsoleSection {
    state: watch::Sender<Value>,
    /// Number of writes in each whole second, oldest first.
    writes: VecDeque<u64>,
    /// The second currently being counted, and the total number of writes before it.
    counted: (u64, u64),
    /// Time and description of each action on a process. Holds at most `CHART_SECONDS` entries.
    faults: VecDeque<(Duration, String)>,
    /// The longest write gap, and the fault to which it is attributed.
    gap: (Duration, Option<String>),
}

impl ConsoleSection {
    /// Returns the handle through which the web console reads this state and sends requests to the
    /// playground.
    pub fn console_handle(
        &self,
        playground: mpsc::Sender<PendingControlRequest>,
    ) -> Box<dyn console::Playground> {
        Box::new(ConsoleHandle { state: self.state.subscribe(), playground })
    }

    /// Records an action on a process, to be marked on the chart.
    pub fn record_fault(&mut self, at: Duration, what: String) {
        self.faults.push_back((at, what));
        self.faults.drain(..self.faults.len().saturating_sub(CHART_SECONDS));
    }

    /// Publishes the current state. `command` is the template of a playground command line, with `{}` in
    /// place of the subcommand.
    pub fn publish(&mut self, snapshot: &Snapshot, listing: &Listing, command: &str) {
        let Snapshot { elapsed, writes, events, commands, .. } = snapshot;
        if let seconds @ 1.. = elapsed.as_secs() - self.counted.0 {
            let rate = (writes.acknowledged - self.counted.1) / seconds;
            self.writes.extend((0..seconds).take(CHART_SECONDS).map(|_| rate));
            self.writes.drain(..self.writes.len().saturating_sub(CHART_SECONDS));
            self.counted = (elapsed.as_secs(), writes.acknowledged);
        }
        if writes.longest_gap > self.gap.0 {
            let began = elapsed.saturating_sub(writes.longest_gap);
            let near = self.faults.iter().filter(|(at, _)| *at + FAULT_WINDOW >= began);
            self.gap = (
                writes.longest_gap,
                near.min_by_key(|(at, _)| at.abs_diff(began)).map(|(_, what)| what.clone()),
            );
        }
        let marks = self.faults.iter().map(|(at, what)| json!({ "second": at.as_secs(), "what": what }));
        let processes =
            listing.processes.iter().map(|it| json!({ "name": it.name, "what": it.what, "state": it.state }));
        self.state.send_replace(json!({
            "command": command,
            "metactl": commands.metactl,
            "try": [commands.export, commands.put_and_get[0], commands.put_and_get[1]],
            "processes": processes.collect::<Value>(),
            "acknowledged": writes.acknowledged,
            "lost": writes.lost,
            "longest_gap": {
                "ms": writes.longest_gap.as_millis(),
                "region_id": writes.longest_gap_region,
                "when": self.gap.1,
            },
            "second": elapsed.as_secs(),
            "writes": self.writes,
            "marks": marks.collect::<Value>(),
            "tour": SUGGESTIONS,
            "latest": events.last().map(|event| &event.text),
        }));
    }
}

struct ConsoleHandle {
    state: watch::Receiver<Value>,
    playground: mpsc::Sender<PendingControlRequest>,
}

#[async_trait::async_trait]
impl console::Playground for ConsoleHandle {
    fn state(&self) -> Value {
        self.state.borrow().clone()
    }

    async fn act(&self, request: Value) -> Result<String, String> {
        const EXPECTED: &str = "expected exactly the fields do (kill, start, pause or resume) and name";
        // Reject extra fields: silently ignoring `dry_run` would really kill the process.
        if request.as_object().is_none_or(|fields| fields.len() != 2) {
            return Err(EXPECTED.to_owned());
        }
        match serde_json::from_value(request) {
            Ok(Request::List | Request::Add) | Err(_) => Err(EXPECTED.to_owned()),
            Ok(request) => control::send_local(&self.playground, request).await,
        }
    }
}
