//! Explains to an operator which differences between datanodes a plan leaves, and why.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_base::format::{format_count, format_list, short_name, sidecar_name};
use metasrv_core::balance::{Obstacle, Plan, Shortfall};
use metasrv_core::id::NodeId;
use metasrv_core::placement::{Candidate, Exclusion, Load, Reach};
use metasrv_core::time::BootTime;
use metasrv_core::unnamed_storage::is_private;

use super::members::{Absence, Members};
use super::survey::Survey;

/// Maximum number of datanodes that are explained, and of pinned regions that one explanation names.
const MAX_EXPLAINED: usize = 8;

/// Returns a sentence for each datanode that stays well below the fullest one.
pub fn left_out(
    plan: &Plan,
    survey: &Survey<'_>,
    members: &Members,
    is_requested: bool,
    now: BootTime,
) -> Vec<String> {
    let mut spares: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut lines: Vec<String> = plan.shortfalls.iter().map(|short| shortfall(short, survey)).collect();
    let explained: BTreeSet<NodeId> = plan.shortfalls.iter().map(|short| short.node).collect();
    let mut counts: BTreeMap<NodeId, usize> =
        members.by_node.iter().map(|(id, it)| (*id, it.regions)).collect();
    for planned in &plan.moves {
        counts.entry(planned.from).and_modify(|count| *count = count.saturating_sub(1));
        counts.entry(planned.to).and_modify(|count| *count += 1);
    }
    let count = |candidate: &Candidate| counts.get(&candidate.node).copied().unwrap_or(0);
    let load = |candidate: &Candidate, more: usize| {
        Load::from_regions(count(candidate) + more, candidate.weight.into())
    };
    let mut fullest_by_storage: BTreeMap<&str, &Candidate> = BTreeMap::new();
    for candidate in survey.candidates.iter().filter(|it| it.weight > 0) {
        let fullest = fullest_by_storage.entry(&candidate.storage).or_insert(candidate);
        *fullest = std::cmp::max_by_key(candidate, *fullest, |it| load(it, 0));
    }
    let stores = fullest_by_storage.values().copied().filter(|it| !is_sidecar(it));
    let overall = stores.max_by_key(|it| load(it, 0));
    for candidate in survey.candidates.iter().filter(|it| !explained.contains(&it.node)) {
        // A fifth is the largest difference between two datanodes that are both within 10 % of their share.
        let is_far_above = |it: &&Candidate| load(it, 0).0 > load(candidate, 1).0.saturating_mul(6) / 5;
        let own = fullest_by_storage.get(candidate.storage.as_str()).copied();
        if is_sidecar(candidate) && candidate.max_regions == 1 {
            if count(candidate) == 0 && candidate.reach == Reach::Heard {
                spares.entry(&candidate.storage).or_default().push(name(candidate));
            }
            continue;
        }
        // A whole pool without regions may have a mistyped storage.
        let other = overall.filter(|_| !is_sidecar(candidate) && own.is_none_or(|it| count(it) == 0));
        let Some(fullest) = own.filter(is_far_above).or(other.filter(is_far_above)) else { continue };
        let why = match members.absent.get(&candidate.node) {
            // A lost datanode without regions is not expected to get any.
            Some(Absence::Excluded(Exclusion::Lost)) if count(candidate) == 0 => continue,
            Some(absence) => absence.describe(now),
            None => explain_member(plan, survey, members, (candidate, fullest), is_requested, now),
        };
        lines.push(stays_at((candidate.node, count(candidate)), (fullest.node, count(fullest)), &why));
    }
    if let Some(more) = lines.len().checked_sub(MAX_EXPLAINED).filter(|more| *more > 0) {
        lines.truncate(MAX_EXPLAINED);
        lines.push(format!("and {} with too few regions", format_count(more, "more datanode")));
    }
    // A spare is no obstacle to a requested rebalance.
    let spares = spares.into_iter().filter(|_| !is_requested).take(MAX_EXPLAINED);
    lines.extend(spares.map(|(keyspace, names)| {
        format!("keyspace {keyspace} has {}: {}", format_count(names.len(), "spare"), format_list(names))
    }));
    lines
}

fn is_sidecar(candidate: &Candidate) -> bool {
    candidate.keyspaces == [candidate.storage.as_str()]
}

/// Returns the short name of a sidecar.
fn name(sidecar: &Candidate) -> String {
    let name = sidecar_name(&sidecar.keyspaces, &sidecar.storage, [&sidecar.host, "", ""]);
    short_name(&name.unwrap_or_default(), sidecar.node.0)
}

/// Explains why a datanode that may receive regions gets no more from the fullest one.
fn explain_member(
    plan: &Plan,
    survey: &Survey<'_>,
    members: &Members,
    (candidate, fullest): (&Candidate, &Candidate),
    is_requested: bool,
    now: BootTime,
) -> String {
    let gives = members.by_node.get(&fullest.node).is_some_and(|member| member.takes_part);
    let weighed = survey.weighed_keyspaces();
    let (own, other) = (&candidate.storage, &fullest.storage);
    if own != other && (is_private(own) || is_private(other)) {
        "a datanode that reports no storage id shares none; implement RegionServer::storage, or set --unnamed-storage"
            .to_owned()
    } else if own != other {
        format!(
            "the datanode has another storage ({own}, not {other}), and a region never leaves its storage"
        )
    } else if let Some(absence) = members.absent.get(&fullest.node).filter(|_| !gives) {
        format!("datanode {} gives no regions, because {}", fullest.node, absence.describe(now))
    } else if plan.is_limited && is_requested {
        format!(
            "one rebalance starts at most {}, so run `metactl rebalance` again",
            format_count(plan.moves.len(), "move")
        )
    } else if plan.is_limited {
        "more moves follow after the listed ones".to_owned()
    } else if !weighed.is_empty() {
        format!(
            "regions of keyspaces with --auto on ({}) are balanced by load, not by count",
            format_list(&weighed)
        )
    } else {
        "the difference is within the tolerance".to_owned()
    }
}

/// Explains why a datanode receives none of the fullest datanode's regions.
pub fn shortfall(shortfall: &Shortfall, survey: &Survey<'_>) -> String {
    let describe = |obstacle: &Obstacle| match obstacle {
        Obstacle::NotAccepted(class) => {
            Some(survey.exclusion(survey.index_of(shortfall.node)?, *class)?.to_string())
        }
        Obstacle::Pinned => {
            let pinned = survey.pinned_regions(shortfall.fullest).take(MAX_EXPLAINED);
            let ids: Vec<String> = pinned.map(|region| region.to_string()).collect();
            Some(match ids.is_empty() {
                true => "the remaining regions are pinned".to_owned(),
                false => {
                    format!("regions are pinned, and `metactl region unpin {}` lets them move", ids.join(" "))
                }
            })
        }
        Obstacle::Remembered => Some(
            "a region that returns would restart the application; handle the hook close, or pass --stateless"
                .to_owned(),
        ),
        Obstacle::Spread => Some("a move would leave a group in fewer zones or on fewer hosts".to_owned()),
        _ => Some(
            "the remaining regions are being moved, split or merged, or their last move failed".to_owned(),
        ),
    };
    let reasons: BTreeSet<String> = shortfall.obstacles.iter().filter_map(describe).collect();
    let why = reasons.into_iter().collect::<Vec<_>>().join("; ");
    stays_at((shortfall.node, shortfall.regions), (shortfall.fullest, shortfall.fullest_regions), &why)
}

fn stays_at(
    (node, regions): (NodeId, usize),
    (fullest, fullest_regions): (NodeId, usize),
    why: &str,
) -> String {
    let regions = format_count(regions, "region");
    format!("datanode {node} stays at {regions} while datanode {fullest} has {fullest_regions}: {why}")
}
