//! The leader's verdict: it counts regions by their writers, and names the causes where some have none.

use std::time::Duration;

use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::time::BootTime;
use metasrv_core::verdict::{Census, Verdict};
use metasrv_proto::admin::Assessment;

use super::{Control, causes};
use crate::leader::Node;
use crate::words::{counted, lasting};

/// A count serves all readers for so long, for each node and region that it looked at. So counting takes a hundredth of the loop's time, and a small
/// fleet is never called healthy by a count from before the command that a script has just run.
const KEPT_PER_STEP: Duration = Duration::from_micros(50);

/// And never for longer than this.
const KEPT_AT_MOST: Duration = Duration::from_millis(200);

/// Datanodes whose faults are named.
const MOST_NAMED: usize = 5;

/// The last count, and until when it serves.
#[derive(Default)]
pub struct Last(Assessment, BootTime);

/// How the fleet is now.
pub(super) fn assess(control: &mut Control, now: BootTime) -> Assessment {
    if now < control.assessed.1 {
        return control.assessed.0.clone();
    }
    let (mut census, mut steps) = (Census::default(), 0_usize);
    let mut faults: Vec<(bool, NodeKey, RegionId)> = Vec::new();
    for mut entry in control.leader.nodes().iter_mut() {
        let key = *entry.key();
        let Node { taken_over, regions, .. } = &mut **entry;
        if !taken_over.is_empty() {
            taken_over.retain(|id, _| {
                control.failover.is_in_flight(*id)
                    || (regions.contains_key(id) && regions.granted_at(id).is_none())
            });
        }
        let restarts = control.orders.restarts_until(&key, now).is_some();
        let (missing, looked_at) = control.leader.count_writers(&mut entry, restarts, &mut census, now);
        faults.extend(missing.map(|region| (restarts, key, region)));
        steps = steps.saturating_add(looked_at).saturating_add(1);
    }
    // What nobody planned comes first.
    faults.sort_unstable();
    let named = faults.iter().take(MOST_NAMED).map(|(_, node, region)| (*node, *region));
    let assessment = Assessment {
        verdict: census.verdict.name().to_owned(),
        since_ms: 0,
        summary: summary(control, &census, now),
        regions_confirmed: census.confirmed,
        regions_unconfirmed: census.unconfirmed,
        regions_in_doubt: census.in_doubt,
        regions_without_writer: census.without_writer,
        causes: causes::of(control, named, now),
    };
    let kept = KEPT_PER_STEP.saturating_mul(u32::try_from(steps).unwrap_or(u32::MAX)).min(KEPT_AT_MOST);
    control.assessed = Last(assessment.clone(), now + kept);
    assessment
}

fn summary(control: &Control, census: &Census, now: BootTime) -> String {
    let (missing, all) = (census.missing(), counted(census.regions, "region"));
    match census.verdict {
        Verdict::Healthy if census.regions == 0 => "there are no regions yet".to_owned(),
        Verdict::Healthy => "every region has a writer".to_owned(),
        Verdict::Settling if census.unconfirmed > 0 => {
            let led = control.leader.nodes().listening().listened(now);
            format!(
                "the leader began {} ago. {} of {all} keep their leases of an earlier term, for at most another {}",
                lasting(led),
                census.unconfirmed,
                lasting(control.leader.timing().region_lease.saturating_sub(led)),
            )
        }
        Verdict::Settling => format!("{} of {all} are being opened or moved", census.under_way),
        Verdict::Planned => format!("{missing} of {all} wait for an announced restart"),
        Verdict::Unhealthy if census.in_doubt > 0 => format!("{missing} of {all} may have no writer"),
        Verdict::Unhealthy => format!("{missing} of {all} have no writer"),
    }
}
