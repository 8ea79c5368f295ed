//! The `doctor` checks for datanodes, regions, failovers, procedures and stored metadata.

use metasrv_core::health_verdict::Verdict;
use metasrv_proto::admin::Node;
use metasrv_report::text::format_span;

use super::evidence::Evidence;
use super::{CheckOutcome, join_truncated};

/// Age at which a procedure counts as stalled. A migration takes about a second, and a drain of fifty regions
/// a few seconds.
const STALLED_AFTER_MS: u64 = 10 * 60 * 1000;

/// Evaluates all checks for datanodes, regions, failovers, procedures and stored metadata.
pub fn check_fleet(evidence: &Evidence, now_ms: u64) -> Vec<CheckOutcome> {
    let mut judgements = vec![check_regions(evidence), check_nodes(evidence), check_failovers(evidence)];
    judgements.extend([check_waiting(evidence), check_procedures(evidence, now_ms), check_stored(evidence)]);
    judgements
}

fn query_failed(check: &'static str, why: &str) -> CheckOutcome {
    CheckOutcome::bad(check, format!("not known: {why}"), "See the check `leader`.")
}

fn check_regions(evidence: &Evidence) -> CheckOutcome {
    let assessed = metasrv_report::verdict::assess_cluster(&evidence.survey);
    match Verdict::named(&assessed.verdict) {
        Verdict::Healthy => {
            CheckOutcome::ok("regions", format!("all {} are writable", assessed.regions_confirmed))
        }
        Verdict::Settling | Verdict::Planned => CheckOutcome::warning(
            "regions",
            assessed.summary,
            "`metactl wait --for healthy` ends when that is over.",
        ),
        Verdict::Unhealthy => CheckOutcome::bad(
            "regions",
            assessed.summary,
            "`metactl region list --writer none,in_doubt`, then `metactl why region REGION`.",
        ),
    }
}

fn check_nodes(evidence: &Evidence) -> CheckOutcome {
    let list = match &evidence.nodes {
        Ok(list) => list,
        Err(error) => return query_failed("nodes", error),
    };
    let datanodes: Vec<&Node> = list.nodes.iter().filter(|node| node.role == "datanode").collect();
    let ids = |wanted: &dyn Fn(&Node) -> bool| -> Vec<u64> {
        datanodes.iter().filter(|node| wanted(node)).map(|node| node.node_id).collect()
    };
    let held_by_lost = ids(&|node| node.health == "lost" && node.regions > 0);
    let lost = ids(&|node| node.health == "lost");
    let suspect = ids(&|node| node.health == "suspect");
    let open = ids(&|node| node.duty == "open" && node.health == "alive");
    if !held_by_lost.is_empty() {
        return CheckOutcome::bad(
            "nodes",
            format!("lost, and routes still name them: {}", join_truncated(&held_by_lost)),
            "Their regions move by themselves, unless the check `failovers` says why not. `metactl node show NODE`.",
        );
    }
    if open.is_empty() && !datanodes.is_empty() {
        return CheckOutcome::bad(
            "nodes",
            format!("none of {} datanodes is alive and takes regions", datanodes.len()),
            "`metactl node list` shows how each is; `metactl node uncordon NODE`.",
        );
    }
    if !suspect.is_empty() || !lost.is_empty() {
        return CheckOutcome::warning(
            "nodes",
            format!("suspect: {}; lost, without regions: {}", none_or(&suspect), none_or(&lost)),
            "Is the process there, and does it reach metasrv? One that shall not come back: `metactl node cordon`, then `decommission`.",
        );
    }
    // The check `conditions` warns of impaired datanodes, so they only change the count here.
    let unfit = ids(&|node| ["impaired", "probation"].contains(&node.fitness.as_str()));
    let taking = open.iter().filter(|id| !unfit.contains(id)).count();
    let mut what = format!("{} datanodes, {taking} take regions", datanodes.len());
    if !unfit.is_empty() {
        what.push_str(&format!("; impaired or on probation: {}", join_truncated(&unfit)));
    }
    CheckOutcome::ok("nodes", what)
}

fn none_or(ids: &[u64]) -> String {
    if ids.is_empty() { "none".to_owned() } else { join_truncated(ids) }
}

fn check_failovers(evidence: &Evidence) -> CheckOutcome {
    let failover = match &evidence.failover {
        Ok(failover) => failover,
        Err(error) => return query_failed("failovers", error),
    };
    if failover.maintenance {
        return CheckOutcome::warning(
            "failovers",
            format!("maintenance mode is on: nothing moves by itself ({})", failover.reason),
            "`metactl maintenance off` when it is over.",
        );
    }
    match failover.verdict.as_str() {
        "proceed" => CheckOutcome::ok("failovers", "they proceed"),
        _ if failover.paused_until_ms > 0 => CheckOutcome::warning(
            "failovers",
            format!("an operator paused them: {}", failover.why),
            "It ends by itself; `metactl failover resume` ends it now.",
        ),
        verdict => CheckOutcome::bad(
            "failovers",
            format!("the brake holds them ({verdict}): {}", failover.why),
            "Many nodes are silent at once: look at the network first. Are they really gone: `metactl failover resume --for 10m`.",
        ),
    }
}

fn check_waiting(evidence: &Evidence) -> CheckOutcome {
    let waiting = match &evidence.failover {
        Ok(failover) => &failover.waiting,
        Err(error) => return query_failed("waiting", error),
    };
    match waiting.first() {
        None => CheckOutcome::ok("waiting", "no region of a lost node waits"),
        Some(first) => CheckOutcome::bad(
            "waiting",
            format!(
                "{} regions of lost nodes wait; region {}: {}",
                waiting.len(),
                first.region_id,
                first.why
            ),
            "`metactl failover show` lists them; `metactl why region REGION`.",
        ),
    }
}

fn check_procedures(evidence: &Evidence, now_ms: u64) -> CheckOutcome {
    let procedures = match &evidence.procedures {
        Ok(list) => &list.procedures,
        Err(error) => return query_failed("procedures", error),
    };
    let stuck: usize = procedures.iter().map(|procedure| procedure.stuck.len()).sum();
    let long: Vec<String> = procedures
        .iter()
        .map(|procedure| (procedure, now_ms.saturating_sub(procedure.started_at_ms)))
        .filter(|(_, age)| *age > STALLED_AFTER_MS)
        .map(|(procedure, age)| format!("{} {} (since {})", procedure.kind, procedure.id, format_span(age)))
        .collect();
    if stuck == 0 && long.is_empty() {
        return CheckOutcome::ok("procedures", format!("{} at work", procedures.len()));
    }
    CheckOutcome::warning(
        "procedures",
        format!(
            "{stuck} regions are stuck; at work for long: {}",
            if long.is_empty() { "none".to_owned() } else { join_truncated(&long) }
        ),
        "`metactl procedure show PROCEDURE` says what each waits for; `metactl procedure cancel PROCEDURE` undoes it.",
    )
}

fn check_stored(evidence: &Evidence) -> CheckOutcome {
    match &evidence.store {
        Err(error) => CheckOutcome::bad(
            "stored",
            format!("what is stored could not be checked: {error}"),
            "`metactl fsck --etcd-endpoints …` reads it without a replica.",
        ),
        Ok(check) => match check.findings.first() {
            None => CheckOutcome::ok("stored", format!("{} records fit together", check.records)),
            Some(first) => CheckOutcome::bad(
                "stored",
                format!("{} findings; {}: {}", check.findings.len(), first.key, first.what),
                "`metactl fsck` lists them. Change nothing by hand: `metactl snapshot save` first, then report it.",
            ),
        },
    }
}
