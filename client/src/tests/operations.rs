//! Tests of which `Operations` calls are retried after a lost response, and which need no leader.

use std::time::Duration;

use metasrv_fakes::operations::{FakeOperations, ScriptedReply};
use metasrv_fakes::replica::{FakeMetasrv, SilentPeer, eventually, reserved_addr, within};
use metasrv_proto::admin::operations_client::OperationsClient as OperationsStub;
use metasrv_proto::admin::{
    AnnounceRestartRequest, CancelProcedureRequest, CordonNodeRequest, DecommissionNodeRequest,
    DrainNodeRequest, DropRegionRequest, Event, ListEventsRequest, ListEventsResponse, MigrateRegionRequest,
    MigrateRegionResponse, RebalanceRequest, RecoverRequest, SetFailoverRequest, SetFollowersRequest,
    SetMaintenanceRequest,
};
use metasrv_proto::meta::Role;
use tonic::Code;

use super::client_with;
use crate::error::never_sent;
use crate::{ClientError, OperationsClient};

const LONG: Duration = Duration::from_secs(15);

async fn replica(plan: impl FnMut() -> ScriptedReply + Send + 'static) -> (FakeMetasrv, FakeOperations) {
    let mut plan = plan;
    let operations = FakeOperations::new(move |_| plan());
    let service = operations.service();
    let fake = FakeMetasrv::start_with(|routes| {
        routes.add_service(service);
    })
    .await;
    (fake, operations)
}

fn client<'a>(peers: impl IntoIterator<Item = &'a str>) -> OperationsClient {
    client_with(peers, Role::Frontend, |_| {}).operations().with_deadline(LONG)
}

/// Makes the call with the RPC name `name`, using a default request.
async fn call(client: &OperationsClient, name: &str) -> Result<(), ClientError> {
    match name {
        "migrate_region" => client.migrate_region(MigrateRegionRequest::default()).await.map(drop),
        "drop_region" => client.drop_region(DropRegionRequest::default()).await.map(drop),
        "explain_region" => client.explain_region(7).await.map(drop),
        "cordon_node" => client.cordon_node(CordonNodeRequest::default()).await,
        "drain_node" => client.drain_node(DrainNodeRequest::default()).await.map(drop),
        "decommission_node" => client.decommission_node(DecommissionNodeRequest::default()).await,
        "announce_restart" => client.announce_restart(AnnounceRestartRequest::default()).await.map(drop),
        "get_failover" => client.failover(0).await.map(drop),
        "set_failover" => client.set_failover(SetFailoverRequest::default()).await.map(drop),
        "set_maintenance" => client.set_maintenance(SetMaintenanceRequest::default()).await.map(drop),
        "set_followers" => client.set_followers(SetFollowersRequest::default()).await.map(drop),
        "rebalance" => client.rebalance(RebalanceRequest::default()).await.map(drop),
        "list_procedures" => client.procedures().await.map(drop),
        "cancel_procedure" => client.cancel_procedure(CancelProcedureRequest::default()).await,
        "list_events" => client.events(ListEventsRequest::default()).await.map(drop),
        "check_store" => client.check_store().await.map(drop),
        other => panic!("{other} is no call"),
    }
}

const TWICE_IS_ONCE: [&str; 8] = [
    "explain_region",
    "cordon_node",
    "announce_restart",
    "get_failover",
    "set_failover",
    "set_maintenance",
    "set_followers",
    "list_procedures",
];
const NEVER_TWICE: [&str; 6] =
    ["migrate_region", "drop_region", "drain_node", "decommission_node", "rebalance", "cancel_procedure"];
const ANY_REPLICA: [&str; 2] = ["list_events", "check_store"];

/// Checks that each client method invokes the matching RPC.
#[tokio::test]
async fn every_call_reaches_its_namesake() {
    let (fake, operations) = replica(|| ScriptedReply::Empty).await;
    let client = client([fake.addr.as_str()]);
    let names = || TWICE_IS_ONCE.into_iter().chain(NEVER_TWICE).chain(ANY_REPLICA);
    for name in names() {
        call(&client, name).await.expect(name);
    }
    let asked: Vec<_> = operations.calls().into_iter().map(|asked| asked.call).collect();
    assert_eq!(asked, names().collect::<Vec<_>>());
}

/// Checks that only idempotent calls are retried after the leader reports an unknown outcome.
#[tokio::test]
async fn a_lost_answer_is_asked_for_again_only_where_twice_is_once() {
    let mut first = true;
    let (fake, operations) = replica(move || {
        first = !first;
        if first {
            ScriptedReply::Empty
        } else {
            ScriptedReply::Error(Code::Aborted, "leadership ended".to_owned())
        }
    })
    .await;
    let client = client([fake.addr.as_str()]);
    for name in TWICE_IS_ONCE {
        call(&client, name).await.expect(name);
    }
    assert_eq!(operations.calls().len(), 2 * TWICE_IS_ONCE.len());
    operations.set_plan(|_| ScriptedReply::Error(Code::Aborted, "leadership ended".to_owned()));
    for name in NEVER_TWICE {
        let error = call(&client, name).await.expect_err(name);
        assert!(matches!(error, ClientError::Unknown { .. }), "{name}: {error}");
    }
    assert_eq!(operations.calls().len(), 2 * TWICE_IS_ONCE.len() + NEVER_TWICE.len());
}

/// The leader of an erased store steps down during the call, and has no successor. The replica then needs a moment to
/// notice the loss.
#[tokio::test]
async fn a_recovery_outlasts_the_leader_of_an_erased_store() {
    let not_leader = || ScriptedReply::NotLeader;
    let (fake, operations) = replica(not_leader).await;
    let erase = async {
        eventually("the leader is called", || !operations.calls().is_empty()).await;
        fake.set_leader(None);
        let called = operations.calls().len();
        eventually("the replica is called again", || operations.calls().len() > called + 2).await;
        operations.set_plan(|_| ScriptedReply::Empty);
    };
    let client = client([fake.addr.as_str()]);
    tokio::join!(async { client.recover(RecoverRequest::default()).await.unwrap() }, erase);

    operations.set_plan(move |_| not_leader());
    let error = client.recover(RecoverRequest::default()).await.unwrap_err();
    assert!(matches!(error, ClientError::NoLeader { .. }), "{error:?}");
}

/// Checks that `never_sent` is false for a call in flight when the replica dies, and true for later calls on
/// that channel.
#[tokio::test]
async fn what_was_never_sent_is_told_apart_from_a_lost_answer() {
    let (fake, operations) = replica(|| ScriptedReply::Hang).await;
    let client = client_with([fake.addr.as_str()], Role::Frontend, |_| {});
    let channel = client.channels().connect(&fake.addr).await.expect("connected");
    let mut stub = OperationsStub::new(channel);
    let under_way = tokio::spawn({
        let mut stub = stub.clone();
        async move { stub.drop_region(DropRegionRequest::default()).await }
    });
    let came = async {
        while operations.calls().is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    within("the call comes", came).await;
    fake.kill();
    let lost = within("the call fails", under_way).await.expect("no panic").expect_err("nobody answered");
    assert!(!never_sent(&lost), "it was taken, and may have been done: {lost:?}");
    // The replica's listener may stay open slightly longer than its connections.
    let kept = async {
        while !never_sent(&stub.drop_region(DropRegionRequest::default()).await.expect_err("dead")) {}
    };
    within("nobody is there to send it to", kept).await;
}

/// Checks that a dry run is retried after an unknown outcome, because it changes nothing.
#[tokio::test]
async fn a_dry_run_is_a_read() {
    let mut first = true;
    let (fake, operations) = replica(move || {
        first = !first;
        if first {
            ScriptedReply::Empty
        } else {
            ScriptedReply::Error(Code::Aborted, "leadership ended".to_owned())
        }
    })
    .await;
    let client = client([fake.addr.as_str()]);
    client.drain_node(DrainNodeRequest { dry_run: true, ..Default::default() }).await.expect("planned");
    client.rebalance(RebalanceRequest { dry_run: true, ..Default::default() }).await.expect("planned");
    assert_eq!(operations.calls().len(), 4);
}

#[tokio::test]
async fn the_leader_is_found_and_its_refusal_is_final() {
    let (leader, on_leader) = replica(|| {
        ScriptedReply::answer(MigrateRegionResponse { procedure_id: 9, from_node: 1, to_node: 2 })
    })
    .await;
    let addr = leader.addr.clone();
    let (follower, on_follower) = replica(move || ScriptedReply::Redirect(addr.clone())).await;
    let client = client([follower.addr.as_str()]);
    let begun = client.migrate_region(MigrateRegionRequest::default()).await.expect("begun");
    assert_eq!(begun.procedure_id, 9);
    assert_eq!((on_follower.calls().len(), on_leader.calls().len()), (1, 1));
    follower.set_leader(Some((&leader.addr, 1)));
    for (code, message) in [
        (Code::FailedPrecondition, "node 2 is cordoned"),
        (Code::NotFound, "no region 7"),
        (Code::InvalidArgument, "reason: too long"),
    ] {
        on_leader.set_plan(move |_| ScriptedReply::Error(code, message.to_owned()));
        let error = client.migrate_region(MigrateRegionRequest::default()).await.expect_err("refused");
        assert_eq!(error.to_string(), message);
        let typed = match code {
            Code::NotFound => matches!(error, ClientError::NotFound(_)),
            Code::InvalidArgument => matches!(error, ClientError::InvalidArgument(_)),
            _ => matches!(error, ClientError::Refused(_)),
        };
        assert!(typed, "{code:?}: {error:?}");
    }
    assert_eq!(on_leader.calls().len(), 4, "none was repeated");
}

/// Checks that listing events needs no leader, and quickly skips replicas that are silent, dead or
/// unavailable.
#[tokio::test]
async fn events_come_from_whichever_replica_answers() {
    let (cannot, _) =
        replica(|| ScriptedReply::Error(Code::Unavailable, "etcd does not answer".to_owned())).await;
    let event = Event { id: 5, ..Default::default() };
    let (fake, operations) =
        replica(move || ScriptedReply::answer(ListEventsResponse { events: vec![event.clone()] })).await;
    for replica in [&cannot, &fake] {
        replica.set_leader(None);
    }
    let (silent, gone) = (SilentPeer::start(), reserved_addr());
    let all = client([silent.addr.as_str(), gone.as_str(), &cannot.addr, &fake.addr]);
    let events = within("the last one answers", all.events(ListEventsRequest::default())).await;
    assert_eq!(events.expect("listed").len(), 1);
    assert_eq!(operations.calls().len(), 1);

    let error = client([gone.as_str(), &cannot.addr]).events(ListEventsRequest::default()).await;
    match error {
        Err(ClientError::Failed(why)) => assert!(why.contains("etcd does not answer"), "{why}"),
        other => panic!("who answers and cannot is the reason: {other:?}"),
    }
    let error = client([gone.as_str()]).check_store().await.expect_err("nobody");
    assert!(matches!(error, ClientError::NobodyReachable { .. }), "{error}");
    operations.set_plan(|_| ScriptedReply::Error(Code::InvalidArgument, "limit: at most 10000".to_owned()));
    let error = client([fake.addr.as_str()]).events(ListEventsRequest::default()).await.expect_err("refused");
    assert!(matches!(error, ClientError::InvalidArgument(_)), "{error}");
}
