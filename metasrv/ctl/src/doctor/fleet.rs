//! The `doctor` checks for datanodes, regions, failovers, procedures and stored metadata.

use metasrv_base::fault_table::Situation;
use metasrv_base::format::{format_count, format_list, format_named};
use metasrv_core::health_verdict::Verdict;
use metasrv_proto::admin::{Node, ProcedureView};
use metasrv_report::text::format_span;

use super::CheckOutcome;
use super::CheckSeverity::{Bad, Warning};
use super::evidence::Evidence;

/// Age at which a procedure counts as stalled. A migration takes about a second, and a drain of fifty regions
/// a few seconds.
const STALLED_AFTER_MS: u64 = 10 * 60 * 1000;

/// Evaluates all checks for datanodes, regions, failovers, procedures and stored metadata.
pub fn check_fleet(evidence: &Evidence, now_ms: u64) -> Vec<CheckOutcome> {
    let mut judgements = vec![check_regions(evidence), check_nodes(evidence), check_failovers(evidence)];
    judgements.extend([check_waiting(evidence), check_procedures(evidence, now_ms), check_stored(evidence)]);
    judgements
}

/// Names datanodes for a sentence, such as `datanodes 1, 2 and 3`.
pub fn name_datanodes(nodes: &[&Node]) -> String {
    let ids = nodes.iter().map(|node| match node.cluster_id {
        0 => node.node_id.to_string(),
        cluster => format!("{} of cluster {cluster}", node.node_id),
    });
    format_named("datanode", ids)
}

/// Returns the `metactl node` command with this verb for a datanode.
fn node_command(verb: &str, node: &Node) -> String {
    match node.cluster_id {
        0 => format!("metactl node {verb} {}", node.node_id),
        cluster => format!("metactl node {verb} {} --cluster {cluster}", node.node_id),
    }
}

fn query_failed(check: &'static str, why: &str) -> CheckOutcome {
    let remedy =
        "Check the network to the leader. If the leader is only slow, give this command a longer --timeout.";
    CheckOutcome::bad(check, format!("cannot be checked: {why}"), remedy)
}

/// Reports regions without a writer. If the leader names causes, their texts and remedies replace these.
fn without_target(check: &'static str, what: String) -> CheckOutcome {
    let words = [("repair", "Start the datanodes of these regions"), ("where", " with the same storage")];
    CheckOutcome::of_situation((check, Bad), what, Situation::NoDatanode, &words)
}

fn check_regions(evidence: &Evidence) -> CheckOutcome {
    let assessed = metasrv_report::verdict::assess_cluster(&evidence.survey);
    match Verdict::named(&assessed.verdict) {
        Verdict::Healthy => CheckOutcome::ok(
            "regions",
            format!("{}, all writable", format_count(assessed.regions_confirmed, "region")),
        ),
        Verdict::Settling | Verdict::Planned => CheckOutcome::warning(
            "regions",
            assessed.summary,
            "No action is needed: this state is temporary.",
        ),
        Verdict::Unhealthy => without_target("regions", assessed.summary),
    }
}

fn check_nodes(evidence: &Evidence) -> CheckOutcome {
    let list = match &evidence.nodes {
        Ok(list) => list,
        Err(error) => return query_failed("nodes", error),
    };
    let datanodes: Vec<&Node> = list.nodes.iter().filter(|node| node.role == "datanode").collect();
    let select = |wanted: &dyn Fn(&Node) -> bool| -> Vec<&Node> {
        datanodes.iter().copied().filter(|node| wanted(node)).collect()
    };
    let lost_with_regions = select(&|node| node.health == "lost" && node.regions > 0);
    if !lost_with_regions.is_empty() {
        let nodes = name_datanodes(&lost_with_regions);
        let words =
            [("nodes", nodes.as_str()), ("it", if lost_with_regions.len() == 1 { "it" } else { "them" })];
        let what = format!("regions are still routed to lost {nodes}");
        return CheckOutcome::of_situation(("nodes", Bad), what, Situation::Silent, &words);
    }
    let open = select(&|node| node.duty == "open" && node.health == "alive");
    if open.is_empty() && !datanodes.is_empty() {
        let what = "no datanode is both alive and open for new regions";
        return match select(&|node| node.duty == "cordoned" && node.health == "alive").first() {
            Some(node) => CheckOutcome::bad("nodes", what, "Uncordon a datanode.")
                .with_command(node_command("uncordon", node)),
            None => CheckOutcome::bad("nodes", what, "Start a datanode."),
        };
    }
    let (suspect, lost) = (select(&|node| node.health == "suspect"), select(&|node| node.health == "lost"));
    if !suspect.is_empty() || !lost.is_empty() {
        return warn_of_silent_nodes(&suspect, &lost);
    }
    // The check `conditions` warns of impaired datanodes, so they only change the count here.
    let is_unfit = |node: &Node| ["impaired", "probation"].contains(&node.fitness.as_str());
    let taking = open.iter().filter(|node| !is_unfit(node)).count();
    let mut what = format!("{}, {taking} open for new regions", format_count(datanodes.len(), "datanode"));
    let unfit = select(&is_unfit);
    if !unfit.is_empty() {
        what.push_str(&format!("; impaired or on probation: {}", name_datanodes(&unfit)));
    }
    CheckOutcome::ok("nodes", what)
}

fn warn_of_silent_nodes(suspect: &[&Node], lost: &[&Node]) -> CheckOutcome {
    let states = [("suspect", suspect), ("lost, without regions", lost)];
    let found = states.iter().filter(|(_, nodes)| !nodes.is_empty());
    let what: Vec<String> =
        found.map(|(state, nodes)| format!("{state}: {}", name_datanodes(nodes))).collect();
    let remedy = "Restart the silent datanodes, or repair their network to metasrv.";
    let Some(gone) = lost.first() else { return CheckOutcome::warning("nodes", what.join("; "), remedy) };
    let remedy = format!("{remedy} If {} will not return, remove it.", name_datanodes(&[*gone]));
    let command = format!("{} && {}", node_command("cordon", gone), node_command("decommission", gone));
    CheckOutcome::warning("nodes", what.join("; "), remedy).with_command(command)
}

fn check_failovers(evidence: &Evidence) -> CheckOutcome {
    let failover = match &evidence.failover {
        Ok(failover) => failover,
        Err(error) => return query_failed("failovers", error),
    };
    if failover.maintenance {
        let reason =
            if failover.reason.is_empty() { String::new() } else { format!(" ({})", failover.reason) };
        let what = format!("maintenance mode is on{reason}, so no region moves automatically");
        return CheckOutcome::of_situation(("failovers", Warning), what, Situation::Maintenance, &[]);
    }
    let why = &failover.why;
    match failover.verdict.as_str() {
        "proceed" => CheckOutcome::ok("failovers", "neither paused nor held"),
        _ if failover.paused_until_ms > 0 => {
            CheckOutcome::of_situation(("failovers", Warning), why, Situation::Paused, &[])
        }
        _ => CheckOutcome::of_situation(
            ("failovers", Bad),
            format!("held by the brake: {why}"),
            Situation::Braked,
            &[],
        ),
    }
}

fn check_waiting(evidence: &Evidence) -> CheckOutcome {
    let waiting = match &evidence.failover {
        Ok(failover) => &failover.waiting,
        Err(error) => return query_failed("waiting", error),
    };
    match waiting.first() {
        None => CheckOutcome::ok("waiting", "no region is waiting for a failover"),
        Some(first) => without_target(
            "waiting",
            format!(
                "the failover of {} is pending; region {}: {}",
                format_count(waiting.len(), "region"),
                first.region_id,
                first.why
            ),
        ),
    }
}

fn check_procedures(evidence: &Evidence, now_ms: u64) -> CheckOutcome {
    let procedures = match &evidence.procedures {
        Ok(list) => &list.procedures,
        Err(error) => return query_failed("procedures", error),
    };
    let age = |procedure: &ProcedureView| now_ms.saturating_sub(procedure.started_at_ms);
    let stalled: Vec<&ProcedureView> =
        procedures.iter().filter(|it| !it.stuck.is_empty() || age(it) > STALLED_AFTER_MS).collect();
    let Some(first) = stalled.first() else {
        return CheckOutcome::ok("procedures", format!("{} running", procedures.len()));
    };
    let mut what = format_list(
        stalled
            .iter()
            .map(|it| format!("{} {} has been running for {}", it.kind, it.id, format_span(age(it)))),
    );
    if let Some(region) = stalled.iter().find_map(|it| it.stuck.first()) {
        what.push_str(&format!("; region {} is stuck: {}", region.region_id, region.why));
    }
    let remedy = "Start or uncordon a datanode that can take the regions, or cancel the procedure.";
    CheckOutcome::warning("procedures", what, remedy)
        .with_command(format!("metactl procedure cancel {}", first.id))
}

fn check_stored(evidence: &Evidence) -> CheckOutcome {
    match &evidence.store {
        Err(error) => CheckOutcome::bad(
            "stored",
            format!("the stored records could not be checked: {error}"),
            "Check the replicas' connection to the store. If the store is large, give this command a longer --timeout.",
        ),
        Ok(check) => match check.findings.first() {
            None => CheckOutcome::ok(
                "stored",
                format!("{}, all consistent", format_count(check.records, "record")),
            ),
            Some(first) => CheckOutcome::bad(
                "stored",
                format!(
                    "{} in the stored records; {}: {}",
                    format_count(check.findings.len(), "error"),
                    first.key,
                    first.what
                ),
                "Do not edit the records by hand. Save a snapshot, and report a bug with the output of `metactl fsck`.",
            ),
        },
    }
}
