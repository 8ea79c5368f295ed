//! Trace context from end to end: what names a trace is found under its name in the logs of every process that had to do with it.

use std::time::Duration;

use metasrv_client::{MetaClient, MetaClientConfig, TraceContext, TraceSource};
use metasrv_proto::admin::{CreateRegionsRequest, MigrateRegionRequest};
use metasrv_proto::meta::{HeartbeatRequest, Role};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::command;
use metasrv_tests::wait::eventually;

const SOON: Duration = Duration::from_secs(20);

/// The lines of a log that name a trace.
fn lines<'a>(log: &'a str, trace: &str) -> Vec<&'a str> {
    log.lines().filter(|line| line.contains(trace)).collect()
}

/// Goal: whoever names a trace finds what was done for it, and who does not leaves no mark. Method: an embedder's client that names
/// one, metactl with TRACEPARENT, and the same client without; a heartbeat of each; the replica's log.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_done_for_a_trace_is_found_under_its_name() {
    let cluster = Cluster::steady().datanodes(1).start().await;
    cluster.connected(&[1]).await;

    let client = |trace: Option<TraceContext>| {
        let mut config = MetaClientConfig::new(cluster.addrs(), Role::Frontend, 0);
        config.trace = TraceSource::from_fn(move || trace);
        MetaClient::try_new(config).unwrap()
    };
    let trace = TraceContext::from_numbers(0xfeed, 0xbeef, false).unwrap();
    let name = trace.trace_id();
    for client in [client(None), client(Some(trace))] {
        client.admin().create_regions(CreateRegionsRequest { count: 1, ..Default::default() }).await.unwrap();
        let (_sender, mut stream) = client.heartbeat(HeartbeatRequest::default()).await.unwrap();
        stream.next().await.unwrap();
    }
    let operator = "00-0123456789abcdef0123456789abcdef-0123456789abcdef-00";
    let mut listed = command("region list -o json");
    listed.env("METACTL_METASRV", cluster.addrs().join(",")).env("TRACEPARENT", operator);
    assert_eq!(metasrv_tests::metactl::run(listed).await.code, 0);

    let replica = cluster.replicas[0].process();
    let has_span =
        |log: &str, trace: &str, part: &str| lines(log, trace).iter().any(|line| line.contains(part));
    replica.wait_until_log("list_regions", |log| has_span(log, &operator[3..35], "list_regions")).await;
    for part in ["create_regions", "heartbeat{"] {
        let log = replica.wait_until_log(part, |log| has_span(log, &name, part)).await;
        assert!(
            lines(&log, part).iter().all(|line| line.contains(&name)),
            "a call without a trace has a span:\n{log}"
        );
    }
}

/// Goal: a procedure is one trace on all processes that work on it, by a name that its id tells. Method: a migration; the logs of the
/// leader and of both datanodes.
#[tokio::test(flavor = "multi_thread")]
async fn a_procedure_is_one_trace_on_leader_and_datanodes() {
    let builder =
        Cluster::steady().datanodes(2).on_leases().argument("--log-level", "info,metasrv_control=debug");
    let mut cluster = builder.datanode_argument("--log-level", "info,datanode=debug").start().await;
    cluster.connected(&[1, 2]).await;
    let region = cluster.create_regions(1, Some(1)).await.remove(0).region_id;
    cluster.all_writable(1, SOON).await;
    let request = MigrateRegionRequest { region_id: region, to_node: Some(2), reason: "a test".to_owned() };
    let begun = cluster.operations().await.migrate_region(request).await.unwrap().into_inner();
    let installation = cluster.replicas[0].status().await.unwrap().installation;
    let trace = TraceContext::from_numbers(installation, begun.procedure_id, false).unwrap().trace_id();
    eventually(SOON, "the region has moved", async || {
        let regions = cluster.regions(0).await.map_err(|status| status.to_string())?;
        if regions[0].node_id == 2 && regions[0].writable { Ok(()) } else { Err(format!("{regions:?}")) }
    })
    .await;
    // An instruction is logged when it has been executed or answered, which can be after the region has become writable.
    eventually(SOON, "every instruction is logged under the trace", async || {
        let source = cluster.datanode(1).process().log();
        let target = cluster.datanode(2).process().log();
        let leader = cluster.replicas[0].process().log();
        for (log, subjects) in [
            (&leader, &["open_candidate", "flush", "downgrade", "catch_up", "upgrade"][..]),
            (&source, &["flush", "downgrade"]),
            (&target, &["open_candidate", "catch_up", "upgrade"]),
        ] {
            for subject in subjects {
                if !lines(log, &trace).iter().any(|line| line.contains(subject)) {
                    return Err(format!("{subject} is not under {trace}:\n{log}"));
                }
            }
        }
        Ok(())
    })
    .await;
}
