//! Tests of the `doctor` checks. Each test injects one fault into the responses of a healthy cluster.

use metasrv_base::conditions::Kind;
use metasrv_client::NodeList;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_proto::admin::{
    Assessment, BackupRecord, Cause, CheckStoreResponse, Condition, EtcdMember, FencingSummary, Finding,
    FollowerView, GetFailoverResponse, InspectReplicaResponse, InspectStoreResponse, ListProceduresResponse,
    LogFilter, Member, MissingMember, Node, ProcedureView, ReplicaCheck, ReplicaSetting, StuckRegion,
};

use super::*;
use crate::cli::Format;
use crate::output::render_json;
use crate::survey::Survey;
use crate::survey::tests::{reachable_replica, unreachable_replica};

mod checklist;

const NOW_MS: u64 = 1_700_000_000_000;

fn inspected(name: &str) -> Result<InspectReplicaResponse, String> {
    let checks = ["store", "mirror", "leader"].map(|check| ReplicaCheck {
        name: check.to_owned(),
        ok: true,
        what: "fine".to_owned(),
    });
    let setting = |name: &str, value: &str| ReplicaSetting {
        name: name.to_owned(),
        value: value.to_owned(),
        source: "default".to_owned(),
    };
    Ok(InspectReplicaResponse {
        name: name.to_owned(),
        checks: checks.to_vec(),
        settings: vec![setting("prefix", "/metasrv"), setting("region-lease", "5s")],
        metrics: "metasrv_store_out_of_space 0\nmetasrv_write_behind_keys 3\n".to_owned(),
        log: Some(LogFilter { filter: "info".to_owned(), configured: "info".to_owned(), ends_in_ms: 0 }),
    })
}

fn healthy() -> Evidence {
    let mut leader = reachable_replica("m1", "leader", 3, "m1");
    let member = |name: &str| Member { name: name.to_owned(), version: "1".to_owned(), ..Member::default() };
    leader.members = vec![member("m1"), member("m2")];
    if let Ok(status) = &mut leader.status {
        (status.regions, status.regions_writable) = (4, 4);
        status.assessment.as_mut().expect("it leads").regions_confirmed = 4;
    }
    let node = |node_id| Node {
        node_id,
        role: "datanode".to_owned(),
        health: "alive".to_owned(),
        duty: "open".to_owned(),
        regions: 2,
        ..Node::default()
    };
    Evidence {
        survey: Survey { replicas: vec![leader, reachable_replica("m2", "follower", 3, "m1")] },
        inspected: vec![inspected("m1"), inspected("m2")],
        nodes: Ok(NodeList { nodes: vec![node(1), node(2)], term: 3, follower: None }),
        failover: Ok(GetFailoverResponse { verdict: "proceed".to_owned(), ..Default::default() }),
        procedures: Ok(ListProceduresResponse::default()),
        store: Ok(CheckStoreResponse { revision: 9, records: 20, findings: Vec::new() }),
        store_report: Ok(InspectStoreResponse {
            etcd_members: ["e1", "e2", "e3"]
                .map(|name| EtcdMember { name: name.to_owned(), ..Default::default() })
                .to_vec(),
            snapshot: Some(BackupRecord { finished_at_ms: NOW_MS, ..Default::default() }),
            backups: Vec::new(),
        }),
        own_certificates: Vec::new(),
    }
}

/// Runs all checks, and returns the first result of the check named `check`.
fn find_check(evidence: &Evidence, check: &str) -> CheckOutcome {
    run_checks(evidence, NOW_MS).into_iter().find(|judgement| judgement.check == check).expect(check)
}

#[test]
fn a_healthy_system_has_no_finding_and_exits_well() {
    let judgements = run_checks(&healthy(), NOW_MS);
    assert!(judgements.len() >= 15, "{judgements:?}");
    assert!(
        judgements
            .iter()
            .all(|judgement| judgement.verdict == CheckSeverity::Ok && judgement.remedy.is_none()),
        "{judgements:#?}"
    );
    assert_eq!(fail_on_faults(&judgements), Ok(()));
}

fn screen(evidence: &Evidence) -> String {
    screen::render(&run_checks(evidence, NOW_MS), 80)
}

/// Returns the screen as one line, so that a test does not depend on where it wraps.
fn unwrapped(evidence: &Evidence) -> String {
    screen(evidence).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// A function that injects one fault into the responses of a healthy cluster.
type InjectFault = fn(&mut Evidence);

fn first(evidence: &mut Evidence) -> &mut InspectReplicaResponse {
    evidence.inspected[0].as_mut().expect("it answers")
}

fn node(evidence: &mut Evidence) -> &mut Node {
    &mut evidence.nodes.as_mut().expect("they are listed").nodes[0]
}

fn failover(evidence: &mut Evidence) -> &mut GetFailoverResponse {
    evidence.failover.as_mut().expect("it answers")
}

#[test]
fn each_thing_that_is_wrong_is_found_by_its_check_with_a_remedy() {
    let spoiled: &[(&str, CheckSeverity, &str, InjectFault)] = &[
        ("replicas", CheckSeverity::Bad, "at m3:3002 is unreachable: ", |it| {
            it.survey.replicas.push(unreachable_replica("m3"));
            it.inspected.push(Err("refused".to_owned()));
        }),
        ("leader", CheckSeverity::Bad, "no replica leads", |it| {
            it.survey.replicas[0] = reachable_replica("m1", "follower", 3, "m9")
        }),
        ("leader", CheckSeverity::Warning, "m1 and m2", |it| {
            it.survey.replicas[1] = reachable_replica("m2", "leader", 4, "m2")
        }),
        ("standby", CheckSeverity::Warning, "no standby", |it| it.survey.replicas[0].members.truncate(1)),
        ("standby", CheckSeverity::Warning, "m2", |it| {
            it.survey.replicas[1] = reachable_replica("m2", "candidate", 3, "m1")
        }),
        ("versions", CheckSeverity::Warning, "1 and 2", |it| {
            it.survey.replicas[0].members[1].version = "2".to_owned()
        }),
        ("ready", CheckSeverity::Bad, "m1: store: no answer", |it| {
            let check = &mut first(it).checks[0];
            (check.ok, check.what) = (false, "no answer".to_owned());
        }),
        ("ready", CheckSeverity::Warning, "readiness of m1", |it| {
            it.inspected[0] = Err("unimplemented".to_owned())
        }),
        ("mirrors", CheckSeverity::Warning, "m2 (9s old)", |it| {
            let status = it.survey.replicas[1].status.as_mut().expect("it answers");
            status.follower = Some(FollowerView { revision: 1, as_of_ms_ago: 9_000 });
        }),
        ("space", CheckSeverity::Bad, "m1", |it| {
            first(it).metrics = "metasrv_store_out_of_space 1\n".to_owned()
        }),
        ("certificates", CheckSeverity::Bad, "expired on m1", |it| {
            first(it).metrics = "metasrv_tls_certificate_expiry_timestamp_seconds 1699999999\n".to_owned();
        }),
        ("certificates", CheckSeverity::Warning, "within a week", |it| {
            first(it).metrics = "metasrv_tls_certificate_expiry_timestamp_seconds 1700000099\n".to_owned();
        }),
        ("backlog", CheckSeverity::Warning, "m1 (20000 records)", |it| {
            first(it).metrics = "metasrv_write_behind_keys 20000\n".to_owned()
        }),
        ("clocks", CheckSeverity::Warning, "m2 is at least 2m ahead of m1", |it| {
            it.survey.replicas[0].ahead_ms = Some((-180_000, -179_900));
            it.survey.replicas[1].ahead_ms = Some((-10, 90));
        }),
        ("configuration", CheckSeverity::Warning, "region-lease is 5s or 9s", |it| {
            first(it).settings[1].value = "9s".to_owned()
        }),
        ("regions", CheckSeverity::Bad, "1 of 4", |it| {
            let assessment = it.survey.replicas[0].status.as_mut().unwrap().assessment.as_mut().unwrap();
            (assessment.verdict, assessment.summary) = ("unhealthy".into(), "1 of 4 has no writer".into());
        }),
        ("nodes", CheckSeverity::Bad, "routed to lost datanode 1", |it| node(it).health = "lost".to_owned()),
        ("nodes", CheckSeverity::Warning, "suspect: datanode 1", |it| node(it).health = "suspect".to_owned()),
        ("nodes", CheckSeverity::Bad, "no datanode is both", |it| {
            let nodes = it.nodes.as_mut().expect("they are listed");
            nodes.nodes.iter_mut().for_each(|node| node.duty = "cordoned".to_owned());
        }),
        ("failovers", CheckSeverity::Bad, "half are silent", |it| {
            failover(it).verdict = "hold".to_owned();
            failover(it).why = "half are silent".to_owned();
        }),
        ("failovers", CheckSeverity::Warning, "paused by an operator for another 9.0 s", |it| {
            failover(it).verdict = "hold".to_owned();
            failover(it).why = "paused by an operator for another 9.0 s".to_owned();
            failover(it).paused_until_ms = 1;
        }),
        ("failovers", CheckSeverity::Warning, "maintenance", |it| failover(it).maintenance = true),
        ("waiting", CheckSeverity::Bad, "region 7: no node", |it| {
            failover(it).waiting = vec![StuckRegion { region_id: 7, why: "no node".to_owned() }];
        }),
        ("procedures", CheckSeverity::Warning, "drain 9 has been running for 11m", |it| {
            let drain = ProcedureView {
                id: 9,
                kind: "drain".to_owned(),
                started_at_ms: NOW_MS - 11 * 60_000,
                ..Default::default()
            };
            it.procedures = Ok(ListProceduresResponse { procedures: vec![drain], ..Default::default() });
        }),
        ("stored", CheckSeverity::Bad, "1 error in the stored records; k: bad", |it| {
            it.store.as_mut().expect("it is checked").findings =
                vec![Finding { key: "k".to_owned(), what: "bad".to_owned() }];
        }),
        ("stored", CheckSeverity::Bad, "could not be checked", |it| it.store = Err("nobody".to_owned())),
    ];
    for (check, wanted, part, spoil) in spoiled {
        let mut evidence = healthy();
        spoil(&mut evidence);
        let found = find_check(&evidence, check);
        assert_eq!(found.verdict, *wanted, "{check}: {found:?}");
        assert!(found.what.contains(part) && found.remedy.is_some(), "{check}, {part}: {found:?}");
        let judgements = run_checks(&evidence, NOW_MS);
        let exit = fail_on_faults(&judgements).err().map(|failure| failure.exit);
        let bad = judgements.iter().any(|judgement| judgement.verdict == CheckSeverity::Bad);
        assert_eq!(exit, bad.then_some(Exit::Unhealthy), "{check}");
        let worst = judgements.first().map(|judgement| judgement.verdict);
        assert_eq!(worst == Some(CheckSeverity::Bad), bad, "the worst comes first");
    }
}

#[test]
fn a_missing_leader_explains_only_the_readiness_check_for_a_leader() {
    for (failing, because_of) in [("leader", Some("leader")), ("store", None)] {
        let mut evidence = healthy();
        evidence.survey.replicas[0] = reachable_replica("m1", "follower", 3, "m9");
        for check in &mut evidence.inspected[0].as_mut().expect("it answers").checks {
            check.ok = check.name != failing;
        }
        assert_eq!(find_check(&evidence, "ready").because_of, because_of, "{failing}");
    }
}

/// Returns a cluster whose leader reports these causes and conditions, each about one datanode.
fn with_faults(causes: &[(&str, u64)], conditions: &[(Kind, u64)]) -> Evidence {
    let mut evidence = healthy();
    let status = evidence.survey.replicas[0].status.as_mut().expect("it answers");
    let cause = |&(code, node_id): &(&str, u64)| Cause {
        code: code.to_owned(),
        text: format!("cause {code}"),
        advice: "Cure it.".to_owned(),
        command: "metactl cure".to_owned(),
        node_id,
        node_ids: vec![node_id],
        ..Cause::default()
    };
    let condition = |&(kind, id): &(Kind, u64)| Condition {
        name: kind.name().to_owned(),
        severity: kind.severity().name().to_owned(),
        subject: NodeKey::datanode(ClusterId(0), NodeId(id)).to_string(),
        what: "it fails".to_owned(),
        remedy: kind.remedy().to_owned(),
        command: kind.command("").unwrap_or_default(),
        ..Condition::default()
    };
    status.conditions = conditions.iter().map(condition).collect();
    status.assessment = Some(Assessment {
        verdict: if causes.is_empty() { "healthy" } else { "unhealthy" }.to_owned(),
        causes: causes.iter().map(cause).collect(),
        ..Assessment::default()
    });
    evidence
}

/// Checks `doctor` and `status`: a condition is hidden only by a cause with the same fault of the same datanode.
#[test]
fn a_datanode_that_cannot_write_is_reported_once() {
    use Kind::{NodeImpaired, PortUnreachable, StorageDown, WritesStuck};
    type Conditions = &'static [(Kind, u64)];
    let cases: [(&str, Conditions, usize); 7] = [
        ("writes_stuck", &[(WritesStuck, 1)], 0),
        ("node_impaired", &[(NodeImpaired, 1), (WritesStuck, 1)], 0),
        ("port_unreachable", &[(PortUnreachable, 1), (NodeImpaired, 1)], 0),
        ("storage_down", &[(StorageDown, 0), (NodeImpaired, 2)], 1),
        ("node_impaired", &[(NodeImpaired, 1), (NodeImpaired, 12)], 1),
        ("node_impaired", &[(NodeImpaired, 1), (PortUnreachable, 1)], 1),
        ("writes_stuck", &[(WritesStuck, 1), (Kind::FleetUneven, 1)], 1),
    ];
    for (code, conditions, warnings) in cases {
        let evidence = with_faults(&[(code, 1)], conditions);
        let screen = screen(&evidence);
        assert!(screen.starts_with(&format!("BAD   cause {code}\n")), "{screen}");
        assert!(screen.contains(&format!("1 fault, {warnings} warning")), "{conditions:?}: {screen}");
        assert!(screen.ends_with("DO         Cure it:\n           metactl cure\n"), "{screen}");
        let overview = metasrv_report::status::Overview::from_survey(&evidence.survey);
        assert_eq!(overview.independent_warnings.len(), warnings, "{conditions:?}");
        assert_eq!(overview.warnings.len(), conditions.len(), "scripts get every warning");
    }
}

#[test]
fn a_held_evacuation_is_a_finding_of_its_own() {
    let evidence = with_faults(&[("node_impaired", 1), ("evacuation_held", 1)], &[]);
    assert_eq!(find_check(&evidence, "nodes").what, "cause node_impaired");
    assert_eq!(find_check(&evidence, "waiting").what, "cause evacuation_held");
}

#[test]
fn an_uneven_fleet_is_a_warning_with_the_command_that_balances() {
    let evidence = with_faults(&[], &[(Kind::FleetUneven, 0)]);
    assert_eq!(find_check(&evidence, "conditions").command.as_deref(), Some("metactl balance on"));
    assert_eq!(fail_on_faults(&run_checks(&evidence, NOW_MS)), Ok(()));
}

/// Returns a cluster whose leader reports these counts of followers.
fn with_followers(warm: u64, wanted: u64) -> Evidence {
    let mut evidence = healthy();
    let status = evidence.survey.replicas[0].status.as_mut().expect("it answers");
    (status.followers_warm, status.followers_wanted) = (warm, wanted);
    evidence
}

/// Returns the texts of all warnings, and checks that `doctor` exits with 0.
fn warnings(evidence: &Evidence) -> Vec<String> {
    let judgements = run_checks(evidence, NOW_MS);
    assert_eq!(fail_on_faults(&judgements), Ok(()));
    let is_warning = |it: &CheckOutcome| it.verdict == CheckSeverity::Warning && it.because_of.is_none();
    judgements.into_iter().filter(is_warning).map(|it| it.what).collect()
}

#[test]
fn missing_followers_are_one_warning() {
    assert!(run_checks(&healthy(), NOW_MS).iter().all(|it| it.check != "followers"));
    assert_eq!(find_check(&with_followers(4, 4), "followers").verdict, CheckSeverity::Ok);
    let mut evidence = with_followers(3, 4);
    assert_eq!(warnings(&evidence), ["3 of 4 warm"]);
    let condition = Condition {
        name: "followers_missing".to_owned(),
        severity: "warning".to_owned(),
        what: "one is missing".to_owned(),
        ..Condition::default()
    };
    evidence.survey.replicas[0].status.as_mut().expect("it answers").conditions.push(condition);
    assert_eq!(warnings(&evidence), ["followers_missing: one is missing (reported by m1)"]);
}

#[test]
fn an_impaired_datanode_does_not_count_as_taking_regions() {
    let mut evidence = healthy();
    node(&mut evidence).fitness = "impaired".to_owned();
    assert_eq!(
        find_check(&evidence, "nodes").what,
        "2 datanodes, 1 open for new regions; impaired or on probation: datanode 1"
    );
}

#[test]
fn the_names_of_its_fields_stay() {
    let json = render_json(&CheckOutcome::bad("leader", "none", "wait"), Format::Jsonl);
    let expected = "{\"check\":\"leader\",\"verdict\":\"bad\",\"what\":\"none\",\"remedy\":\"wait\",\"because_of\":null,\"command\":null,\"causes\":[]}\n";
    assert_eq!(json.as_deref(), Ok(expected));
}

#[test]
fn an_emptied_etcd_is_one_fault_with_the_restore_as_its_cure() {
    let conditions =
        [(Kind::OtherInstallation, 1), (Kind::OtherInstallation, 2), (Kind::InstallationMissing, 0)];
    let mut evidence = with_faults(&[], &[&conditions[..], &[(Kind::EtcdVersion, 0)]].concat());
    evidence.survey.replicas[0].status.as_mut().unwrap().role = "candidate".to_owned();
    (evidence.nodes, evidence.failover) = (Err("no leader".to_owned()), Err("no leader".to_owned()));
    let replica = first(&mut evidence);
    replica.checks = ["leader", "installation"]
        .map(|name| ReplicaCheck { name: name.into(), ..Default::default() })
        .into();
    replica.settings.push(ReplicaSetting {
        name: "etcd-endpoints".into(),
        value: "http://e:2379".into(),
        source: String::new(),
    });
    let screen = unwrapped(&evidence);
    assert!(
        screen.starts_with("BAD installation_missing")
            && screen.contains("1 fault, 1 warning (etcd_version)"),
        "{screen}"
    );
    assert!(
        screen.contains("`metactl snapshot restore FILE --etcd-endpoints http://e:2379 --prefix /metasrv`")
            && screen.ends_with(" metactl recover"),
        "{screen}"
    );
    assert!(!screen.contains("Upgrade etcd"), "{screen}");
}

#[test]
fn equal_findings_are_grouped() {
    let evidence = with_faults(&[], &[1, 2, 3].map(|id| (Kind::DuplicateNodeId, id)));
    let screen = unwrapped(&evidence);
    let start = "BAD duplicate_node_id: datanode 1, datanode 2 and datanode 3: it fails 1 fault,";
    assert!(screen.starts_with(start) && screen.ends_with(Kind::DuplicateNodeId.remedy()), "{screen}");
    assert_eq!(run_checks(&evidence, NOW_MS).iter().filter(|it| it.check == "conditions").count(), 3);
}

#[test]
fn a_missing_replica_is_a_fault_for_an_hour_and_then_a_warning() {
    for (minutes, severity) in [(59, CheckSeverity::Bad), (60, CheckSeverity::Warning)] {
        let mut evidence = healthy();
        let since_ms = NOW_MS - minutes * 60_000;
        evidence.survey.replicas[1].missing =
            vec![MissingMember { name: "m3".into(), addr: "m3:3002".into(), since_ms }];
        let found = find_check(&evidence, "replicas");
        assert!(found.verdict == severity && found.what.starts_with("m3 at m3:3002 is missing"), "{found:?}");
    }
}

#[test]
fn the_storages_and_the_port_probe_are_shown_and_a_proxy_is_a_warning() {
    let mut evidence = healthy();
    let fencing = FencingSummary::default();
    evidence.survey.replicas[0].status.as_mut().unwrap().fencing = Some(fencing);
    node(&mut evidence).port_probe = "verified".to_owned();
    let screen = unwrapped(&evidence);
    assert!(
        screen.contains("NOTE fencing: No datanode") && screen.contains("NOTE port_probe: datanode 1: "),
        "{screen}"
    );
    node(&mut evidence).port_probe = "proxied".to_owned();
    let screen = unwrapped(&evidence);
    assert!(screen.starts_with("WARN port_probe: datanode 1: ") && screen.contains("proxy"), "{screen}");
}

#[test]
fn commands_have_real_arguments() {
    let mut evidence = healthy();
    evidence.nodes.as_mut().unwrap().nodes.iter_mut().for_each(|node| node.duty = "cordoned".to_owned());
    node(&mut evidence).cluster_id = 7;
    assert!(screen(&evidence).ends_with(" metactl node uncordon 1 --cluster 7\n"), "{}", screen(&evidence));
}
