//! Turns the decisions of sharding by load into the rows of `metactl keyspace advise`.

use metasrv_core::sharding::{self as rules, Failures, LeftAlone, Planned, Step, Trigger};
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
    advice: &rules::Advice,
    failures: Option<&Failures>,
    now: BootTime,
) -> Vec<Advice> {
    let still = advice.still.iter().map(|still| paused_advice(keyspace, still.describe(now)));
    let failed =
        failures.into_iter().flat_map(Failures::iter).filter(|failure| failure.planned.keyspace == id);
    let failed = failed.map(|failure| Advice {
        action: "failed".to_owned(),
        why: failure.describe(now),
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
        why: planned.why.to_string(),
        is_taken: false,
    }
}
