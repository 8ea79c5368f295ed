//! What the playground adds to the web console: its processes with their buttons, its writer with a curve, and the tour.

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};

use super::control::{self, Asked, Listing, Request};
use super::screen::Snapshot;
use super::tour::STEPS;
use crate::console;

/// Seconds of the writer's curve.
const SECONDS: usize = 120;

/// A gap is put down to a fault if it began no later than this after it: a lease, and room.
const AFTERMATH: Duration = Duration::from_secs(8);

/// Keeps the page current.
#[derive(Default)]
pub struct Page {
    state: watch::Sender<Value>,
    /// Writes in each whole second, the latest last.
    writes: VecDeque<u64>,
    /// The second that is being counted, and the writes before it.
    counted: (u64, u64),
    /// What was done to processes, and when. No more than the curve has seconds.
    faults: VecDeque<(Duration, String)>,
    /// The longest gap, and the fault that it followed.
    gap: (Duration, Option<String>),
}

impl Page {
    /// The console's end.
    pub fn for_console(&self, playground: mpsc::Sender<Asked>) -> Box<dyn console::Playground> {
        Box::new(Remote { state: self.state.subscribe(), playground })
    }

    /// Something was done to a process.
    pub fn mark(&mut self, at: Duration, what: String) {
        self.faults.push_back((at, what));
        self.faults.drain(..self.faults.len().saturating_sub(SECONDS));
    }

    /// Takes the present. `command` is a line for a second terminal, with `{}` for its words.
    pub fn show(&mut self, snapshot: &Snapshot, listing: &Listing, command: &str) {
        let Snapshot { elapsed, writes, events, .. } = snapshot;
        if let seconds @ 1.. = elapsed.as_secs() - self.counted.0 {
            let rate = (writes.acknowledged - self.counted.1) / seconds;
            self.writes.extend((0..seconds).take(SECONDS).map(|_| rate));
            self.writes.drain(..self.writes.len().saturating_sub(SECONDS));
            self.counted = (elapsed.as_secs(), writes.acknowledged);
        }
        if writes.longest_gap > self.gap.0 {
            let began = elapsed.saturating_sub(writes.longest_gap);
            let near = self.faults.iter().filter(|(at, _)| *at + AFTERMATH >= began);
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
            "tour": STEPS,
            "latest": events.last().map(|event| &event.text),
        }));
    }
}

struct Remote {
    state: watch::Receiver<Value>,
    playground: mpsc::Sender<Asked>,
}

#[async_trait::async_trait]
impl console::Playground for Remote {
    fn state(&self) -> Value {
        self.state.borrow().clone()
    }

    async fn act(&self, request: Value) -> Result<String, String> {
        // A dry_run that is overlooked would kill.
        if request.as_object().is_none_or(|fields| fields.len() != 2) {
            return Err("give do (kill, start, pause or resume) and name, and nothing else".to_owned());
        }
        let request: Request = serde_json::from_value(request).map_err(|error| error.to_string())?;
        control::act(&self.playground, request).await
    }
}
