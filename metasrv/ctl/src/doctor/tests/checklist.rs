//! Tests of the checks that replace a production checklist.

use std::time::{Duration, UNIX_EPOCH};

use super::*;

const HOUR_MS: u64 = 3_600_000;

/// Returns a cluster with four datanodes on one bucket, each on its own machine and with two regions.
fn production() -> Evidence {
    let mut evidence = healthy();
    let template = node(&mut evidence).clone();
    *nodes(&mut evidence) = (1..=4)
        .map(|node_id| Node {
            node_id,
            host: format!("db{node_id}"),
            storage: "abc".to_owned(),
            storage_is_bucket: true,
            ..template.clone()
        })
        .collect();
    let backup =
        BackupRecord { storage: "abc".to_owned(), place: "file:///b".to_owned(), finished_at_ms: NOW_MS };
    report(&mut evidence).backups = vec![backup];
    evidence
}

fn nodes(evidence: &mut Evidence) -> &mut Vec<Node> {
    &mut evidence.nodes.as_mut().unwrap().nodes
}

fn report(evidence: &mut Evidence) -> &mut InspectStoreResponse {
    evidence.store_report.as_mut().unwrap()
}

#[test]
fn a_prepared_cluster_has_no_finding() {
    let outcomes = run_checks(&production(), NOW_MS);
    assert!(outcomes.iter().all(|it| it.verdict == CheckSeverity::Ok), "{outcomes:#?}");
    assert!(unwrapped(&production()).contains("the latest was written 0s ago, to file:///b"));
}

#[test]
fn each_gap_is_a_warning() {
    let gaps: &[(&str, &str, InjectFault)] = &[
        ("snapshot", "none is on record", |it| report(it).snapshot = None),
        ("snapshot", "3h ago", |it| report(it).snapshot.as_mut().unwrap().finished_at_ms -= 3 * HOUR_MS),
        ("snapshot", "cannot be checked", |it| it.store_report = Err("Unimplemented".to_owned())),
        ("backup", "2d ago", |it| report(it).backups[0].finished_at_ms -= 48 * HOUR_MS),
        ("backup", "none is on record", |it| report(it).backups[0].storage = "another".to_owned()),
        ("etcd_members", "e2 does not serve: refused", |it| {
            report(it).etcd_members[1].problem = "refused".to_owned()
        }),
        ("etcd_members", "has 2 members, and survives the loss of 0", |it| {
            report(it).etcd_members[2].is_learner = true
        }),
        ("room", "fewer than three", |it| nodes(it).truncate(2)),
        ("room", "machine db1 has 8 regions", |it| {
            nodes(it).iter_mut().for_each(|node| node.host = "db1".to_owned())
        }),
        ("room", "zone a has 6 regions, but the other datanodes have room for 1", |it| {
            for (node, zone) in nodes(it).iter_mut().zip(["a", "a", "a", "b"]) {
                (node.zone, node.max_regions) = (zone.to_owned(), 3);
            }
        }),
        ("certificates", "within a week on the CA", |it| {
            it.own_certificates = vec![("the CA", UNIX_EPOCH + Duration::from_millis(NOW_MS + HOUR_MS))];
        }),
        ("certificates", "can read the console", |it| {
            let (name, value) = ("http-addr".to_owned(), "[::]:3003".to_owned());
            first(it).settings.push(ReplicaSetting { name, value, ..Default::default() });
        }),
        ("certificates", "require no client certificate", |it| {
            let (name, value) = ("grpc-addr".to_owned(), "0.0.0.0:3002".to_owned());
            first(it).settings.push(ReplicaSetting { name, value, ..Default::default() });
        }),
    ];
    for (check, text, inject) in gaps {
        let mut evidence = production();
        inject(&mut evidence);
        let found = find_check(&evidence, check);
        assert!(found.verdict == CheckSeverity::Warning && found.what.contains(text), "{text}: {found:?}");
    }
}
