//! What is judged of replicas: that all answer, that one leads, that the next one could, and what their etcd costs them.

use std::collections::BTreeSet;

use metasrv_proto::admin::{Condition, GetStatusResponse, InspectReplicaResponse};

use super::evidence::Evidence;
use super::{Judgement, some};
use crate::exposition::sum;
use crate::text::span;

/// A mirror that is so old would have to be read anew by whoever takes over with it.
const STALE_MS: u64 = 5_000;
/// Certificates are replaced in good time.
const EXPIRES_SOON_S: f64 = 7.0 * 24.0 * 60.0 * 60.0;
/// A heartbeat's worth of writes; more is a store that does not keep up.
const WRITE_BEHIND_KEYS: f64 = 10_000.0;
/// Machines whose clocks are kept differ by some milliseconds.
const CLOCKS_DIFFER_MS: i64 = 1_000;

/// All of it.
pub fn judge(evidence: &Evidence, now_ms: u64) -> Vec<Judgement> {
    let mut judgements = vec![answers(evidence), leader(evidence), standby(evidence), versions(evidence)];
    judgements.extend(ready(evidence));
    judgements.extend(conditions(evidence));
    judgements.extend([
        mirrors(evidence),
        space(evidence),
        certificates(evidence, now_ms),
        backlog(evidence),
    ]);
    judgements.extend([clocks(evidence), configuration(evidence), log_filters(evidence)]);
    judgements
}

fn statuses(evidence: &Evidence) -> impl Iterator<Item = &GetStatusResponse> {
    evidence.survey.replicas.iter().filter_map(|replica| replica.status.as_ref().ok())
}

fn answers(evidence: &Evidence) -> Judgement {
    let replicas = &evidence.survey.replicas;
    let silent: Vec<&str> = replicas
        .iter()
        .filter(|replica| replica.status.is_err())
        .map(|replica| replica.addr.as_str())
        .collect();
    if silent.is_empty() {
        return Judgement::ok("replicas", format!("{} answer", replicas.len()));
    }
    Judgement::bad(
        "replicas",
        format!("{} of {} do not answer: {}", silent.len(), replicas.len(), some(&silent)),
        "Is the process there, and its port open from here? `metasrv health` on its machine; its log says why it ended.",
    )
}

fn leader(evidence: &Evidence) -> Judgement {
    if let Some(differing) = evidence.survey.differing_prefixes() {
        return Judgement::bad(
            "leader",
            differing,
            "`metasrv config show` says where a prefix comes from. Restart the replica that has the wrong one.",
        );
    }
    let leaders: Vec<&GetStatusResponse> =
        statuses(evidence).filter(|status| status.role == "leader").collect();
    match leaders.as_slice() {
        [] => Judgement::bad(
            "leader",
            "no replica leads: no lease is renewed, and nothing can move",
            "An election takes seconds. If it lasts: the check `store` of each replica says whether etcd answers; then its log.",
        ),
        [leader] => Judgement::ok("leader", format!("{} leads term {}", leader.name, leader.term)),
        several => Judgement::warning(
            "leader",
            format!("{} say that they lead: {}", several.len(), some(several.iter().map(|one| &one.name))),
            "One of them has been replaced and has not noticed; its deadline ends that within seconds. Look again.",
        ),
    }
}

/// What replicas have found themselves; a line each.
fn conditions(evidence: &Evidence) -> Vec<Judgement> {
    let found = evidence.survey.conditions();
    if found.is_empty() {
        return vec![Judgement::ok("conditions", "no replica has found anything wrong")];
    }
    let judgement = |(replica, condition): (&str, &Condition)| {
        let Condition { name, severity, subject, what, remedy, .. } = condition;
        let what = match subject.is_empty() {
            true => format!("{name}: {what} (says {replica})"),
            false => format!("{name}: {subject}: {what} (says {replica})"),
        };
        match severity.as_str() {
            "warning" => Judgement::warning("conditions", what, remedy),
            _ => Judgement::bad("conditions", what, remedy),
        }
    };
    found.into_iter().map(judgement).collect()
}

fn standby(evidence: &Evidence) -> Judgement {
    let queue = evidence.survey.members();
    let candidates: Vec<&str> = statuses(evidence)
        .filter(|status| status.role == "candidate")
        .map(|status| status.name.as_str())
        .collect();
    // Embedded mode has one replica, and no queue to stand in.
    let is_embedded = evidence.inspected().any(|(_, replica)| {
        replica.settings.iter().any(|setting| setting.name == "embedded" && !setting.value.is_empty())
    });
    match queue.len() {
        _ if is_embedded => Judgement::ok("standby", "embedded mode: one replica, and nobody to take over"),
        0 | 1 => Judgement::warning(
            "standby",
            "nobody stands in the queue behind the leader: if it ends, there is none",
            "Start another replica; two more, and one may be lost during an upgrade of another.",
        ),
        _ if !candidates.is_empty() => Judgement::warning(
            "standby",
            format!("not in the queue for leadership: {}", some(&candidates)),
            "It fails its self-test or cannot write to etcd; its log says which.",
        ),
        count => Judgement::ok("standby", format!("{} could take over", count.saturating_sub(1))),
    }
}

fn versions(evidence: &Evidence) -> Judgement {
    let versions: BTreeSet<&str> =
        evidence.survey.members().iter().map(|member| member.version.as_str()).collect();
    if versions.len() <= 1 {
        return Judgement::ok("versions", some(&versions));
    }
    Judgement::warning(
        "versions",
        format!("replicas run {}", some(&versions)),
        "That is meant for the time of a rolling upgrade only: finish it.",
    )
}

/// What each replica finds wrong with itself.
fn ready(evidence: &Evidence) -> Vec<Judgement> {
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
            judgements.push(Judgement::bad(
                "ready",
                format!("{name}: {}: {}", check.name, check.what),
                remedy,
            ));
        }
    }
    for (replica, answer) in evidence.survey.replicas.iter().zip(&evidence.inspected) {
        if let (Ok(status), Err(error)) = (&replica.status, answer) {
            judgements.push(Judgement::warning(
                "ready",
                format!("{} does not say how it is: {error}", status.name),
                "An older version does not know the question. Else: look at /readyz?verbose on its HTTP port.",
            ));
        }
    }
    if judgements.is_empty() {
        judgements.push(Judgement::ok("ready", "each replica that answers says that it is"));
    }
    judgements
}

fn mirrors(evidence: &Evidence) -> Judgement {
    let stale: Vec<String> = statuses(evidence)
        .filter_map(|status| Some((&status.name, status.follower?.as_of_ms_ago)))
        .filter(|(_, age)| *age > STALE_MS)
        .map(|(name, age)| format!("{name} ({} old)", span(age)))
        .collect();
    if stale.is_empty() {
        return Judgement::ok("mirrors", "followers know the state");
    }
    Judgement::warning(
        "mirrors",
        format!("followers hear nothing from etcd: {}", some(&stale)),
        "They would have to read the state to lead. Is the etcd member that they use cut off? Its log and docs/etcd.md.",
    )
}

/// Replicas for whose metric something holds, with its value.
fn where_metric<'a>(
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

fn space(evidence: &Evidence) -> Judgement {
    let full = where_metric(evidence, "metasrv_store_out_of_space", |value| value > 0.0);
    if full.is_empty() {
        return Judgement::ok("space", "etcd takes writes");
    }
    Judgement::bad(
        "space",
        format!(
            "etcd is out of space, say {}: regions cannot be created or moved",
            some(full.iter().map(|(name, _)| name))
        ),
        "Compact, defragment each member, then `etcdctl alarm disarm`: docs/etcd.md, Out of space.",
    )
}

fn certificates(evidence: &Evidence, now_ms: u64) -> Judgement {
    let now = std::time::Duration::from_millis(now_ms).as_secs_f64();
    let ends =
        where_metric(evidence, "metasrv_tls_certificate_expiry_timestamp_seconds", |value| value > 0.0);
    let remedy = "Put new ones in the place of its files; they are used without a restart: docs/tls.md.";
    let expired: Vec<&str> = ends.iter().filter(|(_, end)| *end <= now).map(|(name, _)| *name).collect();
    if !expired.is_empty() {
        return Judgement::bad("certificates", format!("expired: {}", some(&expired)), remedy);
    }
    let soon: Vec<&str> =
        ends.iter().filter(|(_, end)| *end <= now + EXPIRES_SOON_S).map(|(name, _)| *name).collect();
    if !soon.is_empty() {
        return Judgement::warning(
            "certificates",
            format!("they end within a week: {}", some(&soon)),
            remedy,
        );
    }
    Judgement::ok(
        "certificates",
        if ends.is_empty() { "connections are plain" } else { "they are valid for a week and more" },
    )
}

fn backlog(evidence: &Evidence) -> Judgement {
    let behind = where_metric(evidence, "metasrv_write_behind_keys", |value| value > WRITE_BEHIND_KEYS);
    if behind.is_empty() {
        return Judgement::ok("backlog", "what is written behind keeps up");
    }
    Judgement::warning(
        "backlog",
        format!(
            "records wait to be written: {}",
            some(behind.iter().map(|(name, keys)| format!("{name} ({keys})")))
        ),
        "etcd is slow: its disk, `etcdctl endpoint status`. Leases and grants do not wait for this.",
    )
}

/// No decision compares clocks; whoever reads events and logs of several replicas does.
fn clocks(evidence: &Evidence) -> Judgement {
    let known = || {
        let replicas = evidence.survey.replicas.iter();
        replicas.filter_map(|replica| Some((replica.status.as_ref().ok()?.name.as_str(), replica.ahead_ms?)))
    };
    let (fast, slow) = (known().max_by_key(|(_, ahead)| ahead.0), known().min_by_key(|(_, ahead)| ahead.1));
    match (fast, slow) {
        (Some((fast, (least, _))), Some((slow, (_, most))))
            if least.saturating_sub(most) > CLOCKS_DIFFER_MS =>
        {
            let differ_ms = u64::try_from(least.saturating_sub(most)).unwrap_or_default();
            Judgement::warning(
                "clocks",
                format!("the wall clock of {fast} is at least {} ahead of that of {slow}", span(differ_ms)),
                "Keep the time of each machine by NTP: `timedatectl`. Times in events and logs of these replicas do not fit together.",
            )
        }
        _ => Judgement::ok("clocks", "no two replicas' wall clocks differ by more than a second"),
    }
}

/// Replicas may differ for the time of a rollout, and are waited for by their own numbers; what must not differ is where they look.
fn configuration(evidence: &Evidence) -> Judgement {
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
        return Judgement::ok("configuration", "replicas have the same prefix and the same timing");
    }
    Judgement::warning(
        "configuration",
        format!("replicas differ: {}", differing.join("; ")),
        "That is meant for the time of a rollout only: finish it. `metasrv config show` says where a value comes from.",
    )
}

fn log_filters(evidence: &Evidence) -> Judgement {
    let other: Vec<String> = evidence
        .inspected()
        .filter_map(|(name, replica)| Some((name, replica.log.as_ref().filter(|log| log.ends_in_ms > 0)?)))
        .map(|(name, log)| format!("{name} logs {} for {}", log.filter, span(log.ends_in_ms)))
        .collect();
    Judgement::ok("log", if other.is_empty() { "as configured".to_owned() } else { some(&other) })
}
