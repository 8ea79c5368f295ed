//! The `doctor` checks for replicas: reachability, leadership, standbys, configuration and etcd.

use std::collections::BTreeSet;

use metasrv_base::conditions::Kind;
use metasrv_proto::admin::{Condition, GetStatusResponse, InspectReplicaResponse};
use metasrv_report::text::format_span;
use metasrv_report::verdict;

use super::evidence::Evidence;
use super::{CheckOutcome, Symptom, join_truncated};
use crate::exposition::sum;

/// Age above which a standby's copy of the store is stale. The standby would have to reload it to take over.
const STALE_MS: u64 = 5_000;
/// Remaining certificate lifetime below which `doctor` warns. A week leaves time to replace the certificate.
const EXPIRES_SOON_S: f64 = 7.0 * 24.0 * 60.0 * 60.0;
/// Number of queued write-behind keys above which the store is not keeping up: about one heartbeat round of
/// writes.
const MAX_WRITE_BEHIND_KEYS: f64 = 10_000.0;
/// Clock skew between replicas above which `doctor` warns. Synchronized clocks differ by a few milliseconds.
const MAX_CLOCK_SKEW_MS: i64 = 1_000;

/// Evaluates all checks for replicas.
pub fn check_replicas(evidence: &Evidence, now_ms: u64) -> Vec<CheckOutcome> {
    let mut judgements = vec![
        check_reachability(evidence),
        check_leader(evidence),
        check_standby(evidence),
        check_versions(evidence),
    ];
    judgements.extend(check_readiness(evidence));
    judgements.extend(check_conditions(evidence));
    judgements.extend([
        check_mirrors(evidence),
        check_space(evidence),
        check_certificates(evidence, now_ms),
        check_backlog(evidence),
    ]);
    judgements.extend([check_clocks(evidence), check_configuration(evidence), check_log_filters(evidence)]);
    judgements
}

fn statuses(evidence: &Evidence) -> impl Iterator<Item = &GetStatusResponse> {
    evidence.survey.replicas.iter().filter_map(|replica| replica.status.as_ref().ok())
}

fn check_reachability(evidence: &Evidence) -> CheckOutcome {
    let replicas = &evidence.survey.replicas;
    let silent: Vec<&str> = replicas
        .iter()
        .filter(|replica| replica.status.is_err())
        .map(|replica| replica.addr.as_str())
        .collect();
    if silent.is_empty() {
        return CheckOutcome::ok("replicas", format!("{} answer", replicas.len()));
    }
    CheckOutcome::bad(
        "replicas",
        format!("{} of {} do not answer: {}", silent.len(), replicas.len(), join_truncated(&silent)),
        "Is the process there, and its port open from here? `metasrv health` on its machine; its log says why it ended.",
    )
}

fn check_leader(evidence: &Evidence) -> CheckOutcome {
    if let Some(differing) = evidence.survey.differing_prefixes() {
        return CheckOutcome::bad(
            "leader",
            differing,
            "`metasrv config show` says where a prefix comes from. Restart the replica that has the wrong one.",
        );
    }
    let leaders: Vec<&GetStatusResponse> =
        statuses(evidence).filter(|status| status.role == "leader").collect();
    match leaders.as_slice() {
        [] => CheckOutcome::bad(
            "leader",
            "no replica leads: no lease is renewed, and nothing can move",
            "An election takes seconds. If it lasts: the check `store` of each replica says whether etcd answers; then its log.",
        ),
        [leader] => CheckOutcome::ok("leader", format!("{} leads term {}", leader.name, leader.term)),
        several => CheckOutcome::warning(
            "leader",
            format!(
                "{} say that they lead: {}",
                several.len(),
                join_truncated(several.iter().map(|one| &one.name))
            ),
            "One of them has been replaced and has not noticed; its deadline ends that within seconds. Look again.",
        ),
    }
}

/// Returns one result for each problem that the replicas report themselves.
fn check_conditions(evidence: &Evidence) -> Vec<CheckOutcome> {
    let found = evidence.survey.conditions();
    if found.is_empty() {
        return vec![CheckOutcome::ok("conditions", "no replica has found anything wrong")];
    }
    let causes = verdict::assess_cluster(&evidence.survey).causes;
    let judgement = |(replica, condition): (&str, &Condition)| {
        let Condition { name, severity, subject, what, remedy, .. } = condition;
        let what = match subject.is_empty() {
            true => format!("{name}: {what} (says {replica})"),
            false => format!("{name}: {subject}: {what} (says {replica})"),
        };
        let judgement = match severity.as_str() {
            "warning" => CheckOutcome::warning("conditions", what, remedy),
            _ => CheckOutcome::bad("conditions", what, remedy),
        };
        let symptom = match verdict::is_explained_by(condition, &causes) {
            true => Some(Symptom::CannotWrite),
            false => (name == Kind::OpeningsFail.name()).then_some(Symptom::OpeningsFail),
        };
        CheckOutcome { symptom, ..judgement }
    };
    found.into_iter().map(judgement).collect()
}

fn check_standby(evidence: &Evidence) -> CheckOutcome {
    let queue = evidence.survey.members();
    let candidates: Vec<&str> = statuses(evidence)
        .filter(|status| status.role == "candidate")
        .map(|status| status.name.as_str())
        .collect();
    // Embedded mode has one replica and no election queue.
    let is_embedded = evidence.inspected().any(|(_, replica)| {
        replica.settings.iter().any(|setting| setting.name == "embedded" && !setting.value.is_empty())
    });
    match queue.len() {
        _ if is_embedded => {
            CheckOutcome::ok("standby", "embedded mode: one replica, and nobody to take over")
        }
        0 | 1 => CheckOutcome::warning(
            "standby",
            "nobody stands in the queue behind the leader: if it ends, there is none",
            "Start another replica; two more, and one may be lost during an upgrade of another.",
        ),
        _ if !candidates.is_empty() => CheckOutcome::warning(
            "standby",
            format!("not in the queue for leadership: {}", join_truncated(&candidates)),
            "It fails its self-test or cannot write to etcd; its log says which.",
        ),
        count => CheckOutcome::ok("standby", format!("{} could take over", count.saturating_sub(1))),
    }
}

fn check_versions(evidence: &Evidence) -> CheckOutcome {
    let versions: BTreeSet<&str> =
        evidence.survey.members().iter().map(|member| member.version.as_str()).collect();
    if versions.len() <= 1 {
        return CheckOutcome::ok("versions", join_truncated(&versions));
    }
    CheckOutcome::warning(
        "versions",
        format!("replicas run {}", join_truncated(&versions)),
        "That is meant for the time of a rolling upgrade only: finish it.",
    )
}

/// Returns one result for each failed readiness check of a replica.
fn check_readiness(evidence: &Evidence) -> Vec<CheckOutcome> {
    let mut judgements = Vec::new();
    for (name, replica) in evidence.inspected() {
        for check in replica.checks.iter().filter(|check| !check.ok) {
            let remedy = match check.name.as_str() {
                "store" => {
                    "Does etcd have a quorum? `etcdctl endpoint health --cluster`; docs/etcd.md says what each fault costs."
                }
                "mirror" => {
                    "It reads the state when etcd answers. If it does, its log says what it cannot understand."
                }
                "leader" => "See the check `leader`.",
                "leaving" => "It was told to end. If nobody meant that, who sent it a signal?",
                _ => "Its log says more.",
            };
            let what = format!("{name}: {}: {}", check.name, check.what);
            let symptom = (check.name == "leader").then_some(Symptom::NoLeader);
            judgements.push(CheckOutcome { symptom, ..CheckOutcome::bad("ready", what, remedy) });
        }
    }
    for (replica, answer) in evidence.survey.replicas.iter().zip(&evidence.inspected) {
        if let (Ok(status), Err(error)) = (&replica.status, answer) {
            judgements.push(CheckOutcome::warning(
                "ready",
                format!("{} does not say how it is: {error}", status.name),
                "An older version does not know the question. Else: look at /readyz?verbose on its HTTP port.",
            ));
        }
    }
    if judgements.is_empty() {
        judgements.push(CheckOutcome::ok("ready", "each replica that answers says that it is"));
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
        return CheckOutcome::ok("mirrors", "followers know the state");
    }
    CheckOutcome::warning(
        "mirrors",
        format!("followers hear nothing from etcd: {}", join_truncated(&stale)),
        "They would have to read the state to lead. Is the etcd member that they use cut off? Its log and docs/etcd.md.",
    )
}

/// Returns the name and metric value of each replica whose metric `name` satisfies `holds`.
fn filter_by_metric<'a>(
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
        return CheckOutcome::ok("space", "etcd takes writes");
    }
    CheckOutcome::bad(
        "space",
        format!(
            "etcd is out of space, say {}: regions cannot be created or moved",
            join_truncated(full.iter().map(|(name, _)| name))
        ),
        "Compact, defragment each member, then `etcdctl alarm disarm`: docs/etcd.md, Out of space.",
    )
}

fn check_certificates(evidence: &Evidence, now_ms: u64) -> CheckOutcome {
    let now = std::time::Duration::from_millis(now_ms).as_secs_f64();
    let ends =
        filter_by_metric(evidence, "metasrv_tls_certificate_expiry_timestamp_seconds", |value| value > 0.0);
    let remedy = "Put new ones in the place of its files; they are used without a restart: docs/tls.md.";
    let expired: Vec<&str> = ends.iter().filter(|(_, end)| *end <= now).map(|(name, _)| *name).collect();
    if !expired.is_empty() {
        return CheckOutcome::bad("certificates", format!("expired: {}", join_truncated(&expired)), remedy);
    }
    let soon: Vec<&str> =
        ends.iter().filter(|(_, end)| *end <= now + EXPIRES_SOON_S).map(|(name, _)| *name).collect();
    if !soon.is_empty() {
        return CheckOutcome::warning(
            "certificates",
            format!("they end within a week: {}", join_truncated(&soon)),
            remedy,
        );
    }
    CheckOutcome::ok(
        "certificates",
        if ends.is_empty() { "connections are plain" } else { "they are valid for a week and more" },
    )
}

fn check_backlog(evidence: &Evidence) -> CheckOutcome {
    let behind =
        filter_by_metric(evidence, "metasrv_write_behind_keys", |value| value > MAX_WRITE_BEHIND_KEYS);
    if behind.is_empty() {
        return CheckOutcome::ok("backlog", "what is written behind keeps up");
    }
    CheckOutcome::warning(
        "backlog",
        format!(
            "records wait to be written: {}",
            join_truncated(behind.iter().map(|(name, keys)| format!("{name} ({keys})")))
        ),
        "etcd is slow: its disk, `etcdctl endpoint status`. Leases and grants do not wait for this.",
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
                    "the wall clock of {fast} is at least {} ahead of that of {slow}",
                    format_span(differ_ms)
                ),
                "Keep the time of each machine by NTP: `timedatectl`. Times in events and logs of these replicas do not fit together.",
            )
        }
        _ => CheckOutcome::ok("clocks", "no two replicas' wall clocks differ by more than a second"),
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
        format!("replicas differ: {}", differing.join("; ")),
        "That is meant for the time of a rollout only: finish it. `metasrv config show` says where a value comes from.",
    )
}

fn check_log_filters(evidence: &Evidence) -> CheckOutcome {
    let other: Vec<String> = evidence
        .inspected()
        .filter_map(|(name, replica)| Some((name, replica.log.as_ref().filter(|log| log.ends_in_ms > 0)?)))
        .map(|(name, log)| format!("{name} logs {} for {}", log.filter, format_span(log.ends_in_ms)))
        .collect();
    CheckOutcome::ok(
        "log",
        if other.is_empty() { "as configured".to_owned() } else { join_truncated(&other) },
    )
}
