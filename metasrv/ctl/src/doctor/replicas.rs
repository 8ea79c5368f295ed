//! The `doctor` checks for replicas: reachability, leadership, standbys, configuration and etcd.

use std::collections::BTreeSet;

use metasrv_base::conditions::{self, Kind};
use metasrv_base::fault_table::{CauseEntry, PREFIX_REMEDY, Situation};
use metasrv_base::format::{format_count, format_list};
use metasrv_proto::admin::{Condition, GetStatusResponse, InspectReplicaResponse};
use metasrv_report::survey::{describe_condition, describe_subject};
use metasrv_report::text::{format_ago, format_span, non_empty};
use metasrv_report::verdict;
use metasrv_settings::build::format_version;
use metasrv_settings::shell;

use super::evidence::Evidence;
use super::{CheckOutcome, CheckSeverity};
use crate::exposition::sum;

/// Age above which a standby's copy of the store is stale. The standby would have to reload it to take over.
const STALE_MS: u64 = 5_000;
/// Time for which a missing replica is a fault. After that it is a warning, because it may have been removed
/// on purpose.
const MISSING_FAULT_MS: u64 = 60 * 60 * 1_000;
/// Number of queued write-behind keys above which the store is not keeping up: about one heartbeat round of
/// writes.
const MAX_WRITE_BEHIND_KEYS: f64 = 10_000.0;
/// Clock skew between replicas above which `doctor` warns. Synchronized clocks differ by a few milliseconds.
const MAX_CLOCK_SKEW_MS: i64 = 1_000;

/// The command in a remedy that `doctor` completes with the replicas' own settings.
const RESTORE_COMMAND: &str = "metactl snapshot restore FILE";

/// Evaluates all checks for replicas.
pub fn check_replicas(evidence: &Evidence, now_ms: u64) -> Vec<CheckOutcome> {
    let mut judgements = vec![
        check_reachability(evidence, now_ms),
        check_leader(evidence),
        check_standby(evidence),
        check_versions(evidence),
    ];
    judgements.extend(check_readiness(evidence));
    judgements.extend(check_conditions(evidence));
    judgements.extend([check_mirrors(evidence), check_space(evidence), check_backlog(evidence)]);
    judgements.extend([check_clocks(evidence), check_configuration(evidence), check_log_filters(evidence)]);
    judgements
}

fn statuses(evidence: &Evidence) -> impl Iterator<Item = &GetStatusResponse> {
    evidence.survey.replicas.iter().filter_map(|replica| replica.status.as_ref().ok())
}

/// Checks that every replica responds: those on the command line, those in the election, and those that have
/// left it without a replacement.
fn check_reachability(evidence: &Evidence, now_ms: u64) -> CheckOutcome {
    let (survey, missing) = (&evidence.survey, evidence.survey.missing_replicas());
    let age = |since_ms| now_ms.saturating_sub(since_ms);
    let silent = survey.replicas.iter().filter_map(|replica| {
        let error = replica.status.as_ref().err()?;
        let members = survey.members().iter().map(|it| (&it.name, &it.addr));
        let mut known = members.chain(missing.iter().map(|it| (&it.name, &it.addr)));
        let name = known.find(|(_, addr)| **addr == replica.addr).map_or("a replica", |(name, _)| name);
        Some(format!("{name} at {} is unreachable: {error}", replica.addr))
    });
    let mut found: Vec<String> = silent.collect();
    let is_any_silent = !found.is_empty();
    let is_fault = is_any_silent || missing.iter().any(|gone| age(gone.since_ms) < MISSING_FAULT_MS);
    let unqueried = missing
        .iter()
        .filter(|gone| survey.replicas.iter().all(|it| it.addr != gone.addr || it.status.is_ok()));
    found.extend(unqueried.map(|gone| {
        format!(
            "{} at {} is missing: it left the election {}",
            gone.name,
            gone.addr,
            format_ago(age(gone.since_ms))
        )
    }));
    if found.is_empty() {
        return CheckOutcome::ok(
            "replicas",
            format!("{} responding", format_count(survey.replicas.len(), "replica")),
        );
    }
    let remedy = match is_any_silent {
        true => {
            "Start the replica again, or another one in its place if its machine is lost. If `metasrv health` \
             succeeds on its machine, correct its address or repair the network to it."
        }
        false => {
            "Start the replica again, or another one in its place. If it was removed on purpose, no action is \
             needed: it counts as a fault for an hour, and is forgotten after a day."
        }
    };
    let verdict = if is_fault { CheckSeverity::Bad } else { CheckSeverity::Warning };
    CheckOutcome { verdict, ..CheckOutcome::bad("replicas", found.join("; "), remedy) }
}

fn check_leader(evidence: &Evidence) -> CheckOutcome {
    if let Some(differing) = evidence.survey.differing_prefixes() {
        return CheckOutcome {
            topic: "prefix".to_owned(),
            ..CheckOutcome::bad("leader", differing, PREFIX_REMEDY)
        };
    }
    let leaders: Vec<&GetStatusResponse> =
        statuses(evidence).filter(|status| status.role == "leader").collect();
    match leaders.as_slice() {
        [] => CheckOutcome::bad(
            "leader",
            "no replica leads, so no lease is renewed and no region can move",
            "Wait a few seconds for the election. If no leader follows, fix the error that the replicas log as \
             \"cannot take over\".",
        ),
        [leader] => CheckOutcome::ok("leader", format!("{} leads term {}", leader.name, leader.term)),
        several => CheckOutcome::warning(
            "leader",
            format!("{} each claim to lead", format_list(several.iter().map(|one| &one.name))),
            "No action is needed: a replaced leader steps down within seconds.",
        ),
    }
}

/// Returns one result for each problem that the replicas report themselves.
fn check_conditions(evidence: &Evidence) -> Vec<CheckOutcome> {
    let found = evidence.survey.conditions();
    if found.is_empty() {
        return vec![CheckOutcome::ok("conditions", "no replica reports a problem")];
    }
    let causes = verdict::assess_cluster(&evidence.survey).causes;
    let restore = format!("{RESTORE_COMMAND}{}", evidence.store_flags());
    let outcome = |(replica, condition): (&str, &Condition)| {
        let verdict =
            if condition.severity == "warning" { CheckSeverity::Warning } else { CheckSeverity::Bad };
        let outcome = CheckOutcome::bad(
            "conditions",
            describe_condition(replica, condition),
            conditions::advice(condition).replace(RESTORE_COMMAND, &restore),
        );
        let mut outcome = CheckOutcome {
            verdict,
            topic: condition.name.clone(),
            detail: Some((describe_subject(&condition.subject), condition.what.clone())),
            ..outcome.with_command(non_empty(condition.command.clone()))
        };
        if let Some(cause) = verdict::explanation(condition, &causes) {
            let check = CauseEntry::named(&cause.code).check;
            outcome.follow_from(check, check);
        }
        outcome
    };
    found.into_iter().map(outcome).collect()
}

fn check_standby(evidence: &Evidence) -> CheckOutcome {
    let candidates: Vec<&str> = statuses(evidence)
        .filter(|status| status.role == "candidate")
        .map(|status| status.name.as_str())
        .collect();
    match evidence.survey.members().len() {
        _ if evidence.setting("embedded").is_some() => {
            CheckOutcome::ok("standby", "embedded mode has one replica and no standby")
        }
        _ if !candidates.is_empty() => CheckOutcome::warning(
            "standby",
            format!("running, but not in the election: {}", format_list(&candidates)),
            "This is normal for a second after a leadership transfer. Otherwise the replica cannot write to \
             etcd, or does not respond to its own probes: fix the error in its log.",
        ),
        0 | 1 => CheckOutcome::warning(
            "standby",
            "there is no standby to take over if the leader fails",
            "Start two more replicas.",
        ),
        count => {
            CheckOutcome::ok("standby", format!("{} in the election", format_count(count - 1, "standby")))
        }
    }
}

fn check_versions(evidence: &Evidence) -> CheckOutcome {
    let versions: BTreeSet<String> = evidence
        .survey
        .members()
        .iter()
        .map(|member| format_version(&member.version, &member.commit))
        .collect();
    if versions.len() <= 1 {
        return CheckOutcome::ok("versions", format_list(&versions));
    }
    let what = format!("the replicas run different versions: {}", format_list(&versions));
    CheckOutcome::warning("versions", what, "Finish the rolling upgrade, or roll it back.")
}

/// Returns one result for each failed readiness check of a replica.
fn check_readiness(evidence: &Evidence) -> Vec<CheckOutcome> {
    let mut judgements = Vec::new();
    for (name, replica) in evidence.inspected() {
        for check in replica.checks.iter().filter(|check| !check.ok) {
            let remedy = match check.name.as_str() {
                "store" => "Restore the replica's connection to etcd.",
                "mirror" => {
                    "Wait until the replica has loaded the stored state, or fix the error in its log."
                }
                "leader" => {
                    "Wait a few seconds for the election, or restore the replica's connection to etcd."
                }
                "installation" => Kind::InstallationMissing.remedy(),
                "leaving" => "The replica received a stop signal. Start it again when it has exited.",
                _ => "Fix the error in the replica's log.",
            };
            let detail = format!("{}: {}", check.name, check.what);
            let outcome = CheckOutcome::bad("ready", format!("{name}: {detail}"), remedy);
            let (topic, detail) = (format!("ready/{}", check.name), Some((name.to_owned(), detail)));
            judgements.push(CheckOutcome { topic, detail, ..outcome });
        }
    }
    for (replica, answer) in evidence.survey.replicas.iter().zip(&evidence.inspected) {
        if let (Ok(status), Err(error)) = (&replica.status, answer) {
            judgements.push(CheckOutcome::warning(
                "ready",
                format!("cannot get the readiness of {}: {error}", status.name),
                "Run this command again.",
            ));
        }
    }
    if judgements.is_empty() {
        judgements.push(CheckOutcome::ok("ready", "every responding replica is ready"));
    }
    judgements
}

fn check_mirrors(evidence: &Evidence) -> CheckOutcome {
    let stale: Vec<String> = statuses(evidence)
        .filter_map(|status| Some((&status.name, status.follower?.as_of_ms_ago)))
        .filter(|(_, age)| *age > STALE_MS)
        .map(|(name, age)| format!("{name} ({} old)", format_span(age)))
        .collect();
    if stale.is_empty() {
        return CheckOutcome::ok("mirrors", "no standby has a stale copy of the stored state");
    }
    CheckOutcome::warning(
        "mirrors",
        format!(
            "the copy of the stored state is stale on {}, which would slow a takeover",
            format_list(&stale)
        ),
        "Restore the standby's connection to etcd, or restart the standby.",
    )
}

/// Returns the name and metric value of each replica whose metric `name` satisfies `holds`.
pub fn filter_by_metric<'a>(
    evidence: &'a Evidence,
    name: &'a str,
    holds: impl Fn(f64) -> bool + 'a,
) -> Vec<(&'a str, f64)> {
    let value = |replica: &InspectReplicaResponse| sum(&replica.metrics, name, &[]);
    evidence
        .inspected()
        .filter_map(|(at, replica)| Some((at, value(replica)?)))
        .filter(|(_, found)| holds(*found))
        .collect()
}

fn check_space(evidence: &Evidence) -> CheckOutcome {
    let full = filter_by_metric(evidence, "metasrv_store_out_of_space", |value| value > 0.0);
    if full.is_empty() {
        return CheckOutcome::ok("space", "the store has space");
    }
    let reporters = format_list(full.iter().map(|(name, _)| name));
    let what =
        format!("the store is out of space, so regions cannot be created or moved (reported by {reporters})");
    match evidence.setting("etcd-endpoints") {
        Some(endpoints) => {
            let words = [("endpoints", &*shell::quote(endpoints))];
            CheckOutcome::of_situation(("space", CheckSeverity::Bad), what, Situation::EtcdFull, &words)
        }
        None => CheckOutcome::bad("space", what, Kind::StoreFailed.remedy()),
    }
}

fn check_backlog(evidence: &Evidence) -> CheckOutcome {
    let behind =
        filter_by_metric(evidence, "metasrv_write_behind_keys", |value| value > MAX_WRITE_BEHIND_KEYS);
    if behind.is_empty() {
        return CheckOutcome::ok("backlog", "the store keeps up with background writes");
    }
    CheckOutcome::warning(
        "backlog",
        format!(
            "background writes are queued on {}",
            format_list(behind.iter().map(|(name, keys)| format!("{name} ({keys} records)")))
        ),
        "Give etcd a faster disk or network. Leases do not depend on these writes.",
    )
}

/// Checks for clock skew between replicas. No decision compares their clocks, but operators compare times in
/// events and logs.
fn check_clocks(evidence: &Evidence) -> CheckOutcome {
    let known = || {
        let replicas = evidence.survey.replicas.iter();
        replicas.filter_map(|replica| Some((replica.status.as_ref().ok()?.name.as_str(), replica.ahead_ms?)))
    };
    let (fast, slow) = (known().max_by_key(|(_, ahead)| ahead.0), known().min_by_key(|(_, ahead)| ahead.1));
    match (fast, slow) {
        (Some((fast, (least, _))), Some((slow, (_, most))))
            if least.saturating_sub(most) > MAX_CLOCK_SKEW_MS =>
        {
            let differ_ms = u64::try_from(least.saturating_sub(most)).unwrap_or_default();
            CheckOutcome::warning(
                "clocks",
                format!(
                    "the wall clock of {fast} is at least {} ahead of {slow}, so times in events and logs disagree",
                    format_span(differ_ms)
                ),
                "Synchronize the clocks of the replicas' machines with NTP.",
            )
        }
        _ => CheckOutcome::ok("clocks", "the replicas' wall clocks agree within a second"),
    }
}

/// Checks that replicas agree on the prefix and on timing. Timing may differ during a rollout, because waits
/// use each replica's own values. The prefix must never differ.
fn check_configuration(evidence: &Evidence) -> CheckOutcome {
    let mut differing = Vec::new();
    for name in ["prefix", "etcd-lease-ttl", "region-lease", "heartbeat-interval"] {
        let values: BTreeSet<&str> = evidence
            .inspected()
            .flat_map(|(_, replica)| &replica.settings)
            .filter(|setting| setting.name == name)
            .map(|setting| setting.value.as_str())
            .collect();
        if values.len() > 1 {
            differing.push(format!("{name} is {}", values.into_iter().collect::<Vec<_>>().join(" or ")));
        }
    }
    if differing.is_empty() {
        return CheckOutcome::ok("configuration", "replicas have the same prefix and the same timing");
    }
    CheckOutcome::warning(
        "configuration",
        format!("the replicas' settings differ: {}", differing.join("; ")),
        "Finish the rollout, or restart the replicas with the same values.",
    )
}

fn check_log_filters(evidence: &Evidence) -> CheckOutcome {
    let other: Vec<String> = evidence
        .inspected()
        .filter_map(|(name, replica)| Some((name, replica.log.as_ref().filter(|log| log.ends_in_ms > 0)?)))
        .map(|(name, log)| format!("{name} logs {} for {}", log.filter, format_span(log.ends_in_ms)))
        .collect();
    CheckOutcome::ok("log", if other.is_empty() { "as configured".to_owned() } else { format_list(&other) })
}
