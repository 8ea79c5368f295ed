//! What is judged of datanodes, of their regions, of what is at work, and of what is stored.

use metasrv_core::verdict::Verdict;
use metasrv_proto::admin::Node;

use super::evidence::Evidence;
use super::{Judgement, some};
use crate::text::span;

/// A migration takes a second, a drain of fifty regions some; after this something keeps it.
const LONG_MS: u64 = 10 * 60 * 1000;

/// All of it.
pub fn judge(evidence: &Evidence, now_ms: u64) -> Vec<Judgement> {
    let mut judgements = vec![regions(evidence), nodes(evidence), failovers(evidence)];
    judgements.extend([waiting(evidence), procedures(evidence, now_ms), stored(evidence)]);
    judgements
}

fn unknown(check: &'static str, why: &str) -> Judgement {
    Judgement::bad(check, format!("not known: {why}"), "See the check `leader`.")
}

fn regions(evidence: &Evidence) -> Judgement {
    let assessed = crate::verdict::of(&evidence.survey);
    match Verdict::named(&assessed.verdict) {
        Verdict::Healthy => {
            Judgement::ok("regions", format!("all {} are writable", assessed.regions_confirmed))
        }
        Verdict::Settling | Verdict::Planned => Judgement::warning(
            "regions",
            assessed.summary,
            "`metactl wait --for healthy` ends when that is over.",
        ),
        Verdict::Unhealthy => Judgement::bad(
            "regions",
            assessed.summary,
            "`metactl region list --writer none,in_doubt`, then `metactl why region REGION`.",
        ),
    }
}

fn nodes(evidence: &Evidence) -> Judgement {
    let list = match &evidence.nodes {
        Ok(list) => list,
        Err(error) => return unknown("nodes", error),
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
        return Judgement::bad(
            "nodes",
            format!("lost, and routes still name them: {}", some(&held_by_lost)),
            "Their regions move by themselves, unless the check `failovers` says why not. `metactl node show NODE`.",
        );
    }
    if open.is_empty() && !datanodes.is_empty() {
        return Judgement::bad(
            "nodes",
            format!("none of {} datanodes is alive and takes regions", datanodes.len()),
            "`metactl node list` shows how each is; `metactl node uncordon NODE`.",
        );
    }
    if !suspect.is_empty() || !lost.is_empty() {
        return Judgement::warning(
            "nodes",
            format!("suspect: {}; lost, without regions: {}", none_or(&suspect), none_or(&lost)),
            "Is the process there, and does it reach metasrv? One that shall not come back: `metactl node cordon`, then `decommission`.",
        );
    }
    Judgement::ok("nodes", format!("{} datanodes, {} take regions", datanodes.len(), open.len()))
}

fn none_or(ids: &[u64]) -> String {
    if ids.is_empty() { "none".to_owned() } else { some(ids) }
}

fn failovers(evidence: &Evidence) -> Judgement {
    let failover = match &evidence.failover {
        Ok(failover) => failover,
        Err(error) => return unknown("failovers", error),
    };
    if failover.maintenance {
        return Judgement::warning(
            "failovers",
            format!("maintenance mode is on: nothing moves by itself ({})", failover.reason),
            "`metactl maintenance off` when it is over.",
        );
    }
    match failover.verdict.as_str() {
        "proceed" => Judgement::ok("failovers", "they proceed"),
        _ if failover.paused_until_ms > 0 => Judgement::warning(
            "failovers",
            format!("an operator paused them: {}", failover.why),
            "It ends by itself; `metactl failover resume` ends it now.",
        ),
        verdict => Judgement::bad(
            "failovers",
            format!("the brake holds them ({verdict}): {}", failover.why),
            "Many nodes are silent at once: look at the network first. Are they really gone: `metactl failover resume --for 10m`.",
        ),
    }
}

fn waiting(evidence: &Evidence) -> Judgement {
    let waiting = match &evidence.failover {
        Ok(failover) => &failover.waiting,
        Err(error) => return unknown("waiting", error),
    };
    match waiting.first() {
        None => Judgement::ok("waiting", "no region of a lost node waits"),
        Some(first) => Judgement::bad(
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

fn procedures(evidence: &Evidence, now_ms: u64) -> Judgement {
    let procedures = match &evidence.procedures {
        Ok(list) => &list.procedures,
        Err(error) => return unknown("procedures", error),
    };
    let stuck: usize = procedures.iter().map(|procedure| procedure.stuck.len()).sum();
    let long: Vec<String> = procedures
        .iter()
        .map(|procedure| (procedure, now_ms.saturating_sub(procedure.started_at_ms)))
        .filter(|(_, age)| *age > LONG_MS)
        .map(|(procedure, age)| format!("{} {} (since {})", procedure.kind, procedure.id, span(age)))
        .collect();
    if stuck == 0 && long.is_empty() {
        return Judgement::ok("procedures", format!("{} at work", procedures.len()));
    }
    Judgement::warning(
        "procedures",
        format!(
            "{stuck} regions are stuck; at work for long: {}",
            if long.is_empty() { "none".to_owned() } else { some(&long) }
        ),
        "`metactl procedure show PROCEDURE` says what each waits for; `metactl procedure cancel PROCEDURE` undoes it.",
    )
}

fn stored(evidence: &Evidence) -> Judgement {
    match &evidence.store {
        Err(error) => Judgement::bad(
            "stored",
            format!("what is stored could not be checked: {error}"),
            "`metactl fsck --etcd-endpoints …` reads it without a replica.",
        ),
        Ok(check) => match check.findings.first() {
            None => Judgement::ok("stored", format!("{} records fit together", check.records)),
            Some(first) => Judgement::bad(
                "stored",
                format!("{} findings; {}: {}", check.findings.len(), first.key, first.what),
                "`metactl fsck` lists them. Change nothing by hand: `metactl snapshot save` first, then report it.",
            ),
        },
    }
}
