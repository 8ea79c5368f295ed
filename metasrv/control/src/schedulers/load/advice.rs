//! Turns the decisions of sharding by load into the rows of `metactl keyspace advise`.

use metasrv_core::sharding::{self as rules, Failures, LeftAlone, Planned, SchedulingPause, Step, Trigger};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::Advice;

pub fn label(step: Step) -> &'static str {
    match step {
        Step::Split { .. } => "split",
        Step::Move { .. } => "move",
        Step::Merge { .. } => "merge",
    }
}

pub fn paused_advice(keyspace: &str, why: String) -> Advice {
    Advice { keyspace: keyspace.to_owned(), action: "stands_still".to_owned(), why, ..Advice::default() }
}

pub fn for_keyspace(
    id: u64,
    keyspace: &str,
    (advice, quiet): (&rules::Advice, Option<rules::SchedulingPause>),
    failures: Option<&Failures>,
    now: BootTime,
) -> Vec<Advice> {
    let still =
        quiet.or(advice.still).into_iter().map(|it| paused_advice(keyspace, describe_pause(&it, now)));
    let failed =
        failures.into_iter().flat_map(Failures::iter).filter(|failure| failure.planned.keyspace == id);
    let failed = failed.map(|failure| Advice {
        action: "failed".to_owned(),
        why: to_sentence(&failure.describe(now)),
        ..for_step(keyspace, &failure.planned)
    });
    // A step counts as failed until an attempt succeeds.
    let has_failed = |planned: &Planned| failures.is_some_and(|failures| failures.contains(planned.step));
    let taken = advice.steps.iter().filter(|step| !has_failed(step)).map(|step| (step, true));
    let steps = taken.chain(advice.advised.iter().map(|step| (step, false)));
    let steps = steps.filter(|(step, _)| step.keyspace == id);
    let steps = steps.map(|(step, is_taken)| Advice { is_taken, ..for_step(keyspace, step) });
    let left_alone = advice.left_alone.iter().filter(|left| left.keyspace == id);
    let left_alone = left_alone.map(|left| {
        let LeftAlone { region, load, .. } = left;
        let (action, why) = ("left_alone".to_owned(), left.describe(now));
        let keyspace = keyspace.to_owned();
        Advice { keyspace, action, region_id: region.0, load: *load, why, ..Advice::default() }
    });
    failed.chain(still).chain(steps).chain(left_alone).collect()
}

fn describe_pause(pause: &SchedulingPause, now: BootTime) -> String {
    match pause {
        SchedulingPause::NewLeader { until } => format!(
            "The new leader is still measuring load. Sharding resumes in {} s.",
            until.since(now).as_secs()
        ),
        SchedulingPause::Maintenance => {
            "Sharding waits while maintenance mode is on. To end it, run `metactl maintenance off`."
                .to_owned()
        }
        SchedulingPause::Quiet { .. } => to_sentence(&pause.describe(now)),
        _ => format!("Sharding waits while {}.", pause.describe(now)),
    }
}

/// Capitalizes a clause, and ends it with a full stop.
fn to_sentence(clause: &str) -> String {
    let mut characters = clause.trim_end_matches('.').chars();
    let first = characters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(characters).chain(['.']).collect()
}

fn for_step(keyspace: &str, planned: &Planned) -> Advice {
    let (region, merged, to) = match planned.step {
        Step::Split { region } => (region, 0, 0),
        Step::Move { region, to } => (region, 0, to.0),
        Step::Merge { left, right } => (left, right.0, 0),
    };
    Advice {
        keyspace: keyspace.to_owned(),
        action: label(planned.step).to_owned(),
        region_id: region.0,
        merged_region_id: merged,
        to_node: to,
        load: match planned.why {
            Trigger::Hot { load, .. } | Trigger::Uneven { load, .. } => load,
            Trigger::Idle { peak, .. } => peak,
            Trigger::Large { .. } => 0,
        },
        why: to_sentence(&planned.why.to_string()),
        is_taken: false,
    }
}
