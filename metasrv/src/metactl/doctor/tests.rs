//! A healthy system has no finding; each test makes one thing wrong.

use metasrv_client::NodeList;
use metasrv_proto::admin::{
    CheckStoreResponse, Finding, FollowerView, GetFailoverResponse, InspectReplicaResponse,
    ListProceduresResponse, LogFilter, Member, Node, ProcedureView, ReplicaCheck, ReplicaSetting,
    StuckRegion,
};

use super::*;
use crate::cli::Format;
use crate::output::document;
use crate::survey::Survey;
use crate::survey::tests::{answer, silence};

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
    let mut leader = answer("m1", "leader", 3, "m1");
    let member = |name: &str| Member { name: name.to_owned(), version: "1".to_owned(), ..Member::default() };
    leader.members = vec![member("m1"), member("m2")];
    if let Ok(status) = &mut leader.status {
        (status.regions, status.regions_writable) = (4, 4);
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
        survey: Survey { replicas: vec![leader, answer("m2", "follower", 3, "m1")] },
        inspected: vec![inspected("m1"), inspected("m2")],
        nodes: Ok(NodeList { nodes: vec![node(1), node(2)], term: 3, follower: None }),
        failover: Ok(GetFailoverResponse { verdict: "proceed".to_owned(), ..Default::default() }),
        procedures: Ok(ListProceduresResponse::default()),
        store: Ok(CheckStoreResponse { revision: 9, records: 20, findings: Vec::new() }),
    }
}

/// What a check says.
fn of(evidence: &Evidence, check: &str) -> Judgement {
    judge(evidence, NOW_MS).into_iter().find(|judgement| judgement.check == check).expect(check)
}

#[test]
fn a_healthy_system_has_no_finding_and_exits_well() {
    let judgements = judge(&healthy(), NOW_MS);
    assert!(judgements.len() >= 15, "{judgements:?}");
    assert!(
        judgements.iter().all(|judgement| judgement.verdict == Verdict::Ok && judgement.remedy.is_none()),
        "{judgements:#?}"
    );
    assert_eq!(verdict(&judgements), Ok(()));
}

/// Spoils one thing.
type Spoil = fn(&mut Evidence);

#[test]
fn each_thing_that_is_wrong_is_found_by_its_check_with_a_remedy() {
    fn first(evidence: &mut Evidence) -> &mut InspectReplicaResponse {
        evidence.inspected[0].as_mut().expect("it answers")
    }
    let spoiled: &[(&str, Verdict, &str, Spoil)] = &[
        ("replicas", Verdict::Bad, "m3:3002", |it| {
            it.survey.replicas.push(silence("m3"));
            it.inspected.push(Err("refused".to_owned()));
        }),
        ("leader", Verdict::Bad, "no replica leads", |it| {
            it.survey.replicas[0] = answer("m1", "follower", 3, "m9")
        }),
        ("leader", Verdict::Warning, "m1, m2", |it| it.survey.replicas[1] = answer("m2", "leader", 4, "m2")),
        ("standby", Verdict::Warning, "nobody stands", |it| it.survey.replicas[0].members.truncate(1)),
        ("standby", Verdict::Warning, "m2", |it| it.survey.replicas[1] = answer("m2", "candidate", 3, "m1")),
        ("versions", Verdict::Warning, "1, 2", |it| {
            it.survey.replicas[0].members[1].version = "2".to_owned()
        }),
        ("ready", Verdict::Bad, "m1: store: no answer", |it| {
            let check = &mut first(it).checks[0];
            (check.ok, check.what) = (false, "no answer".to_owned());
        }),
        ("ready", Verdict::Warning, "m1 does not say", |it| {
            it.inspected[0] = Err("unimplemented".to_owned())
        }),
        ("mirrors", Verdict::Warning, "m2 (9s old)", |it| {
            let status = it.survey.replicas[1].status.as_mut().expect("it answers");
            status.follower = Some(FollowerView { revision: 1, as_of_ms_ago: 9_000 });
        }),
        ("space", Verdict::Bad, "m1", |it| first(it).metrics = "metasrv_store_out_of_space 1\n".to_owned()),
        ("certificates", Verdict::Bad, "expired: m1", |it| {
            first(it).metrics = "metasrv_tls_certificate_expiry_timestamp_seconds 1699999999\n".to_owned();
        }),
        ("certificates", Verdict::Warning, "within a week", |it| {
            first(it).metrics = "metasrv_tls_certificate_expiry_timestamp_seconds 1700000099\n".to_owned();
        }),
        ("backlog", Verdict::Warning, "m1 (20000)", |it| {
            first(it).metrics = "metasrv_write_behind_keys 20000\n".to_owned()
        }),
        ("clocks", Verdict::Warning, "m2 is at least 2m ahead of that of m1", |it| {
            it.survey.replicas[0].ahead_ms = Some((-180_000, -179_900));
            it.survey.replicas[1].ahead_ms = Some((-10, 90));
        }),
        ("configuration", Verdict::Warning, "region-lease is 5s or 9s", |it| {
            first(it).settings[1].value = "9s".to_owned()
        }),
        ("regions", Verdict::Bad, "1 of 4", |it| {
            it.survey.replicas[0].status.as_mut().expect("it answers").regions_writable = 3;
        }),
        ("nodes", Verdict::Bad, "routes still name them: 1", |it| node(it).health = "lost".to_owned()),
        ("nodes", Verdict::Warning, "suspect: 1", |it| node(it).health = "suspect".to_owned()),
        ("nodes", Verdict::Bad, "none of 2", |it| {
            let nodes = it.nodes.as_mut().expect("they are listed");
            nodes.nodes.iter_mut().for_each(|node| node.duty = "cordoned".to_owned());
        }),
        ("failovers", Verdict::Bad, "half are silent", |it| {
            failover(it).verdict = "hold".to_owned();
            failover(it).why = "half are silent".to_owned();
        }),
        ("failovers", Verdict::Warning, "paused", |it| {
            failover(it).verdict = "hold".to_owned();
            failover(it).paused_until_ms = 1;
        }),
        ("failovers", Verdict::Warning, "maintenance", |it| failover(it).maintenance = true),
        ("waiting", Verdict::Bad, "region 7: no node", |it| {
            failover(it).waiting = vec![StuckRegion { region_id: 7, why: "no node".to_owned() }];
        }),
        ("procedures", Verdict::Warning, "drain 9 (since 11m)", |it| {
            let drain = ProcedureView {
                id: 9,
                kind: "drain".to_owned(),
                started_at_ms: NOW_MS - 11 * 60_000,
                ..Default::default()
            };
            it.procedures = Ok(ListProceduresResponse { procedures: vec![drain], ..Default::default() });
        }),
        ("stored", Verdict::Bad, "1 findings; k: bad", |it| {
            it.store.as_mut().expect("it is checked").findings =
                vec![Finding { key: "k".to_owned(), what: "bad".to_owned() }];
        }),
        ("stored", Verdict::Bad, "could not be checked", |it| it.store = Err("nobody".to_owned())),
    ];
    fn node(evidence: &mut Evidence) -> &mut Node {
        &mut evidence.nodes.as_mut().expect("they are listed").nodes[0]
    }
    fn failover(evidence: &mut Evidence) -> &mut GetFailoverResponse {
        evidence.failover.as_mut().expect("it answers")
    }
    for (check, wanted, part, spoil) in spoiled {
        let mut evidence = healthy();
        spoil(&mut evidence);
        let found = of(&evidence, check);
        assert_eq!(found.verdict, *wanted, "{check}: {found:?}");
        assert!(found.what.contains(part) && found.remedy.is_some(), "{check}, {part}: {found:?}");
        let judgements = judge(&evidence, NOW_MS);
        let exit = verdict(&judgements).err().map(|failure| failure.exit);
        let bad = judgements.iter().any(|judgement| judgement.verdict == Verdict::Bad);
        assert_eq!(exit, bad.then_some(Exit::Unhealthy), "{check}");
        let worst = judgements.first().map(|judgement| judgement.verdict);
        assert_eq!(worst == Some(Verdict::Bad), bad, "the worst comes first");
    }
}

#[test]
fn the_names_of_its_fields_stay() {
    let json = document(&Judgement::bad("leader", "none", "wait"), Format::Jsonl);
    let expected = "{\"check\":\"leader\",\"verdict\":\"bad\",\"what\":\"none\",\"remedy\":\"wait\",\"because_of\":null,\"command\":null,\"causes\":[]}\n";
    assert_eq!(json.as_deref(), Ok(expected));
}

#[test]
fn many_are_named_by_some() {
    assert_eq!(some([1, 2]), "1, 2");
    assert_eq!(some(1..=5), "1, 2, 3, 4, 5");
    assert_eq!(some(1..=7), "1, 2, 3, 4, 5 and 2 more");
}
