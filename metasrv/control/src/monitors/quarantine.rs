//! Advances the quarantine of regions, and instructs datanodes to open those whose turn has come.

use std::time::Duration;

use metasrv_core::grant::Reported;
use metasrv_core::time::BootTime;

use crate::context::Context;

/// Minimum interval between two observations.
const INTERVAL: Duration = Duration::from_millis(20);

/// Additional interval for each watched region. Observing then takes about a hundredth of the control loop's time.
const INTERVAL_PER_REGION: Duration = Duration::from_micros(50);

/// The schedule of the observations.
#[derive(Default)]
pub struct QuarantineMonitor {
    due_at: BootTime,
}

impl QuarantineMonitor {
    /// Observes the watched regions if that is due.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        if now < self.due_at {
            return;
        }
        let (watched, admitted) = cx.leader.quarantine().advance_quarantine(now);
        self.due_at =
            now + INTERVAL + INTERVAL_PER_REGION.saturating_mul(u32::try_from(watched).unwrap_or(u32::MAX));
        for batch in admitted.chunk_by(|(_, one), (_, other)| one == other) {
            let Some(entry) = batch.first().and_then(|(_, node)| cx.leader.nodes().get(node)) else {
                continue;
            };
            let routed = |(region, _): &(_, _)| {
                Some(Reported { region: *region, epoch: entry.regions.get(region)?.epoch })
            };
            let (node, regions) = (*entry.key(), batch.iter().filter_map(routed).collect::<Vec<_>>());
            drop(entry);
            cx.leader.opener().send_open_instruction(&cx.mailbox, &node, &regions);
        }
    }
}
