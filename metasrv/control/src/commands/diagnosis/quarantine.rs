//! Names the quarantined regions, in one cause.

use std::collections::BTreeMap;

use metasrv_base::clock::wall_clock_after;
use metasrv_base::fault_table::Situation;
use metasrv_base::format::format_named;
use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;
use metasrv_leader::{Leader, Node, Quarantined};
use metasrv_proto::admin::Cause;

/// Maximum number of regions in the offered command, which then takes about two lines.
const MAX_NAMED: usize = 24;

/// The quarantined regions that one diagnosis has found.
#[derive(Default)]
pub struct QuarantinedRegions(BTreeMap<RegionId, Quarantined>);

impl QuarantinedRegions {
    /// Adds those of a datanode's `regions` that are quarantined. An older storage has its own cause and cure.
    pub fn collect(
        &mut self,
        leader: &Leader,
        node: &Node,
        regions: impl Iterator<Item = RegionId>,
        now: BootTime,
    ) {
        let regions = regions.filter(|id| {
            !leader.recovery().status().behind.contains_key(id) && !node.regions.lacks_data_of(*id)
        });
        self.0.extend(
            regions
                .filter_map(|id| Some((id, leader.quarantine().quarantined(node, id, now)?)))
                .take(MAX_NAMED),
        );
    }

    pub fn contains(&self, region: RegionId) -> bool {
        self.0.contains_key(&region)
    }

    pub fn into_cause(self, now: BootTime) -> Option<Cause> {
        let (region, example) = self.0.iter().max_by_key(|(id, it)| {
            (it.is_crash, it.retry_at.is_none(), it.retry_at, std::cmp::Reverse(**id))
        })?;
        let ids: Vec<RegionId> = self.0.keys().copied().take(MAX_NAMED).collect();
        let text = match ids.len() {
            1 => format!("region {region} is quarantined, because {}", example.describe(now)),
            _ => format!(
                "{} are quarantined. For region {region}, {}",
                format_named("region", &ids),
                example.describe(now)
            ),
        };
        let situation = match example.is_crash {
            true => Situation::KillsDatanodes,
            // No retry helps if the quoted error names this cure.
            false if text.contains("`metactl recover`") => Situation::NeedsRecovery,
            false => Situation::FailsEverywhere,
        };
        let ids: Vec<String> = ids.iter().map(RegionId::to_string).collect();
        Some(Cause {
            until_ms: example.retry_at.map_or(0, |at| wall_clock_after(at.since(now))),
            ..situation.cause(text, &[("regions", &ids.join(" "))])
        })
    }
}
