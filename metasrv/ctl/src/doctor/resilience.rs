//! The `doctor` checks that show whether the cluster would survive a loss: etcd's members, room for a failover, and
//! the age of the snapshot and the backups.

use std::collections::BTreeMap;

use metasrv_base::conditions::Kind;
use metasrv_base::format::{format_count, format_list};
use metasrv_proto::admin::{BackupRecord, EtcdMember, InspectStoreResponse, Node};
use metasrv_report::text::format_ago;

use super::CheckOutcome;
use super::evidence::Evidence;
use super::fleet::name_datanodes;

const HOUR_MS: u64 = 60 * 60 * 1_000;

/// Age above which a snapshot is overdue: the hourly timer has missed a run.
const MAX_SNAPSHOT_AGE_MS: u64 = 2 * HOUR_MS;

/// Age above which a backup is overdue: a day, and the time that a backup may take.
const MAX_BACKUP_AGE_MS: u64 = 30 * HOUR_MS;

/// Number of datanodes on one storage below which the leader cannot tell a failing datanode from a failing storage.
const MIN_DATANODES: usize = 3;

/// Evaluates the checks `etcd_members`, `snapshot`, `backup` and `room`.
pub fn check_resilience(evidence: &Evidence, now_ms: u64) -> Vec<CheckOutcome> {
    let mut storages: BTreeMap<(u64, &str), Vec<&Node>> = BTreeMap::new();
    let nodes = evidence.nodes.iter().flat_map(|list| &list.nodes);
    for node in
        nodes.filter(|node| node.role == "datanode" && node.health != "lost" && !node.storage.is_empty())
    {
        storages.entry((node.cluster_id, &node.storage)).or_default().push(node);
    }
    let mut outcomes = match &evidence.store_report {
        Ok(report) => {
            let mut outcomes =
                vec![check_etcd_members(evidence, report), check_snapshot(evidence, report, now_ms)];
            outcomes.extend(storages.values().filter_map(|nodes| check_backup(nodes, report, now_ms)));
            outcomes
        }
        Err(error) => vec![CheckOutcome::warning(
            "snapshot",
            format!("the snapshot, the backups and etcd's members cannot be checked: {error}"),
            "Run this command again.",
        )],
    };
    outcomes.extend(storages.values().map(|nodes| check_room(nodes)));
    // A replica's condition describes the same problem, and its cure is more specific.
    for (check, kind) in [("etcd_members", Kind::EtcdMemberDown), ("room", Kind::NoSuccessor)] {
        if evidence.survey.conditions().iter().any(|(_, it)| it.name == kind.name()) {
            let found = outcomes.iter_mut().filter(|it| it.check == check && it.remedy.is_some());
            found.for_each(|it| it.follow_from("conditions", kind.name()));
        }
    }
    outcomes
}

fn check_etcd_members(evidence: &Evidence, report: &InspectStoreResponse) -> CheckOutcome {
    const CHECK: &str = "etcd_members";
    let voters: Vec<&EtcdMember> = report.etcd_members.iter().filter(|member| !member.is_learner).collect();
    let name = |member: &EtcdMember| match member.name.as_str() {
        "" => member.peer_urls.join(","),
        name => name.to_owned(),
    };
    let failing = voters.iter().filter(|member| !member.problem.is_empty());
    let failing: Vec<String> =
        failing.map(|it| format!("{} does not serve: {}", name(it), it.problem)).collect();
    let count = format_count(voters.len(), "member");
    match voters.len() {
        0 if evidence.setting("embedded").is_some() => CheckOutcome::ok(CHECK, "embedded mode uses no etcd"),
        0 => CheckOutcome::ok(CHECK, "etcd does not list its members to the replicas' user"),
        _ if !failing.is_empty() => CheckOutcome::warning(
            CHECK,
            failing.join("; "),
            "Start the member, or repair the network to it. If its machine is lost, replace it \
             (docs/operate/maintenance.md).",
        ),
        voters if voters < 3 || voters.is_multiple_of(2) => CheckOutcome::warning(
            CHECK,
            format!("etcd has {count}, and survives the loss of {}", (voters - 1) / 2),
            "Run three or five members (docs/deploy/etcd.md).",
        ),
        _ => CheckOutcome::ok(
            CHECK,
            format!("{count} serve: {}", format_list(voters.iter().map(|it| name(it)))),
        ),
    }
}

/// Describes the latest snapshot or backup. The result is an error if that is missing, or older than `max_age_ms`.
fn describe_age(latest: Option<&BackupRecord>, max_age_ms: u64, now_ms: u64) -> Result<String, String> {
    let latest = latest.ok_or("none is on record")?;
    let age = now_ms.saturating_sub(latest.finished_at_ms);
    let what = format!("the latest was written {}, to {}", format_ago(age), latest.place);
    if age > max_age_ms { Err(what) } else { Ok(what) }
}

fn check_snapshot(evidence: &Evidence, report: &InspectStoreResponse, now_ms: u64) -> CheckOutcome {
    let (max_age_ms, remedy) = match evidence.setting("embedded") {
        // Each snapshot of an embedded store needs an outage, so no schedule is expected.
        Some(_) => (u64::MAX, "Stop the replica, and run `metactl snapshot save` (docs/operate/backup.md)."),
        None => (
            MAX_SNAPSHOT_AGE_MS,
            "Run `metactl snapshot save` every hour (docs/operate/backup.md). If the package's timer should do that, \
             `systemctl status metasrv-snapshot.service` shows why it does not.",
        ),
    };
    match describe_age(report.snapshot.as_ref(), max_age_ms, now_ms) {
        Ok(what) => CheckOutcome::ok("snapshot", what),
        Err(what) => CheckOutcome::warning("snapshot", what, remedy),
    }
}

/// Checks the backup of the storage that `nodes` share. Only a bucket's backups are reported to metasrv.
fn check_backup(nodes: &[&Node], report: &InspectStoreResponse, now_ms: u64) -> Option<CheckOutcome> {
    let storage = &nodes.iter().find(|node| node.storage_is_bucket)?.storage;
    let latest = report.backups.iter().find(|backup| backup.storage == *storage);
    let about = |what| format!("for the bucket of {}, {what}", name_datanodes(nodes));
    Some(match describe_age(latest, MAX_BACKUP_AGE_MS, now_ms) {
        Ok(what) => CheckOutcome::ok("backup", about(what)),
        Err(what) => CheckOutcome::warning(
            "backup",
            about(what),
            "Run `datanode storage backup` every day, with a connection to metasrv (docs/operate/backup.md).",
        ),
    })
}

/// Checks that the datanodes of one storage can take the regions of any one machine, and of any one zone.
fn check_room(nodes: &[&Node]) -> CheckOutcome {
    const ADD: &str = "Start another datanode with the same storage on another machine, and in another zone if you \
                       use zones. Or raise --max-regions.";
    if nodes.len() < MIN_DATANODES {
        let what = format!("the storage of {} has fewer than three datanodes", name_datanodes(nodes));
        return CheckOutcome::warning("room", what, "Run at least three datanodes on each storage.");
    }
    let free = |node: &&Node| match node.max_regions {
        _ if node.duty != "open" || node.health != "alive" || node.fitness == "impaired" => 0,
        0 => u64::from(u32::MAX),
        limit => u64::from(limit).saturating_sub(node.regions),
    };
    let total: u64 = nodes.iter().map(free).sum();
    // A label that all datanodes share says that no zone may fail.
    let has_zones = nodes.windows(2).any(|pair| pair[0].zone != pair[1].zone);
    let mut domains: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    for node in nodes {
        let zone = if has_zones { node.zone.as_str() } else { "" };
        for domain in
            [("machine", node.host.as_str()), ("zone", zone)].into_iter().filter(|it| !it.1.is_empty())
        {
            let (regions, places) = domains.entry(domain).or_default();
            (*regions, *places) = (*regions + node.regions, *places + free(node));
        }
    }
    for ((kind, name), (regions, places)) in domains {
        if total - places < regions {
            let (regions, room) = (format_count(regions, "region"), total - places);
            let what = format!("{kind} {name} has {regions}, but the other datanodes have room for {room}");
            return CheckOutcome::warning("room", what, ADD);
        }
    }
    let domain = if has_zones { "machine or zone" } else { "machine" };
    CheckOutcome::ok(
        "room",
        format!("{} have room for the regions of any one {domain}", name_datanodes(nodes)),
    )
}
