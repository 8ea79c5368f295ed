//! Assesses the cluster's health: counts regions by the state of their writers, and names the causes for
//! regions without one.

use std::time::Duration;

use metasrv_base::format::{format_count, format_duration};
use metasrv_core::health_verdict::{Verdict, WriterCounts};
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::procedure::Kind as ProcedureKind;
use metasrv_core::time::BootTime;
use metasrv_leader::Leader;
use metasrv_proto::admin::Assessment;

use super::causes::{self, Scope};
use crate::context::Context;
use crate::state::{CachedAssessment, ControlState};

/// Lifetime of a cached assessment, per node and region that it examined. Counting thus takes a hundredth of
/// the control loop's time. In a small fleet the cache expires so fast that a script never sees a result from
/// before its last command.
const CACHE_TTL_PER_ITEM: Duration = Duration::from_micros(50);

/// Maximum lifetime of a cached assessment, unless the leader sheds.
const MAX_CACHE_TTL: Duration = Duration::from_millis(200);

/// Returns the current health assessment, from the cache if that is still valid.
pub fn assess(state: &mut ControlState, now: BootTime) -> Assessment {
    let ControlState { cx, assessment: cached, .. } = state;
    let settings_version = cx.settings.version();
    if now < cached.expires_at && cached.settings_version == settings_version {
        return cached.value.clone();
    }
    let (mut census, mut faults) = (WriterCounts::default(), Vec::new());
    let restarts = |node: &NodeKey| cx.settings.restarts_until(node, now).is_some();
    let is_failing_over = |region| cx.claims.has(ProcedureKind::Failover, region);
    let found = |node, region| faults.push((restarts(&node), node, region));
    let steps = cx.leader.leases().count_writers(&mut census, restarts, is_failing_over, found, now);
    let assessment = describe(cx, &census, faults, Scope::Datanode, now);
    let ttl = CACHE_TTL_PER_ITEM.saturating_mul(u32::try_from(steps).unwrap_or(u32::MAX)).min(MAX_CACHE_TTL);
    let ttl = ttl.max(cx.walk_gap() * 2);
    *cached = CachedAssessment { value: assessment.clone(), expires_at: now + ttl, settings_version };
    assessment
}

/// Builds an assessment. Each of `faults` is a region without a writer, with its datanode and whether that has announced
/// a restart.
pub(super) fn describe(
    cx: &Context,
    census: &WriterCounts,
    mut faults: Vec<(bool, NodeKey, RegionId)>,
    scope: Scope,
    now: BootTime,
) -> Assessment {
    // Unplanned faults sort before announced restarts.
    faults.sort_unstable();
    let named = faults.iter().map(|(_, node, region)| (*node, *region));
    Assessment {
        verdict: census.verdict.name().to_owned(),
        since_ms: 0,
        summary: summary(&cx.leader, census, now),
        regions_confirmed: census.confirmed,
        regions_unconfirmed: census.unconfirmed,
        regions_in_doubt: census.in_doubt,
        regions_without_writer: census.without_writer,
        causes: causes::for_regions(cx, named, scope, now),
    }
}

fn summary(leader: &Leader, census: &WriterCounts, now: BootTime) -> String {
    let (missing, all) = (census.missing(), format_count(census.regions, "region"));
    let inflect = |count, one, several| if count == 1 { one } else { several };
    match census.verdict {
        Verdict::Healthy if census.regions == 0 => "there are no regions yet".to_owned(),
        Verdict::Healthy => "every region has a writer".to_owned(),
        Verdict::Settling if census.unconfirmed > 0 => {
            let led = leader.nodes().silence_clock().elapsed(now);
            format!(
                "the leader was elected {} ago, and has not confirmed the writers of {} of {all} yet. Their earlier \
                 leases last at most another {}",
                format_duration(led),
                census.unconfirmed,
                format_duration(leader.nodes().silence_clock().lease().saturating_sub(led)),
            )
        }
        Verdict::Settling => format!(
            "{} of {all} {} being opened or moved",
            census.under_way,
            inflect(census.under_way, "is", "are")
        ),
        Verdict::Planned => {
            format!("{missing} of {all} {} for an announced restart", inflect(missing, "waits", "wait"))
        }
        Verdict::Unhealthy if census.in_doubt > 0 => format!("{missing} of {all} may have no writer"),
        Verdict::Unhealthy => format!("{missing} of {all} {} no writer", inflect(missing, "has", "have")),
    }
}
