//! The tour: the order of its announcements and effects, its table, and its exit code.

use metasrv_proto::admin::PutRequest;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_tests::wait::eventually;

use super::{LONG, Playground, row};

/// Fails unless `output` has the `parts` in this order.
fn assert_in_order(output: &str, parts: &[&str]) {
    let mut rest = output;
    for part in parts {
        rest =
            rest.split_once(part).unwrap_or_else(|| panic!("{part:?} is missing or too early:\n{output}")).1;
    }
}

/// Returns the rows of the final table: the fault, the pause and the lost writes.
fn table(output: &str) -> Vec<[&str; 3]> {
    let mut lines = output.lines().skip_while(|line| !line.starts_with("FAULT"));
    assert_eq!(lines.next(), Some("FAULT               PAUSE   WRITES LOST"), "{output}");
    let rows = lines.take_while(|line| !line.is_empty());
    rows.map(|line| [&line[..16], &line[16..25], &line[25..]].map(str::trim)).collect()
}

/// Goal: each step is announced before its effects, only events are printed, no fault makes a writer
/// wait for a lease, and no write is lost. Method: the default tour, and the logs of its processes.
#[tokio::test(flavor = "multi_thread")]
async fn the_tour_ends_with_nothing_lost() {
    let playground = Playground::start(&["tour"]);
    playground.says(&["STEP 3"]).await;
    let listing = playground.place.done("ls");
    let log = |name| std::fs::read_to_string(row(&listing, name).last().unwrap()).unwrap();
    eventually(LONG, "the failover did not wait for a lease, and writes need none", async || {
        let saw_closed_port =
            ["m1", "m2", "m3"].into_iter().any(|name| log(name).contains("its port refuses connections"));
        let need_no_lease = ["d2", "d3"].into_iter().all(|name| log(name).contains("until_refused=true"));
        if saw_closed_port && need_no_lease {
            Ok(())
        } else {
            Err(format!("{saw_closed_port}, {need_no_lease}"))
        }
    })
    .await;
    playground.says(&["STEP 5"]).await;
    let (status, said) = playground.ended().await;
    assert!(status.success() && said.ends_with(" 0 lost\n"), "{said}");
    assert_in_order(
        &said,
        &[
            "export METACTL_METASRV=",
            "The storage fences",
            "STEP 1 of 5: Kill the leader",
            ", the leader, was killed",
            "leader changed from m",
            "STEP 2 of 5: Kill a datanode",
            "datanode 1 was killed",
            "datanode 1 is lost: its 4 regions moved to datanodes 2 and 3",
            "STEP 3 of 5: Kill etcd",
            "etcd was killed",
            "writes acknowledged without etcd",
            "etcd was started",
            "STEP 4 of 5: Add a datanode",
            "datanode 4 was started",
            "datanode 4 now has 4 of 12 regions",
            "STEP 5 of 5: Split a region",
            "; the new region is 13",
            "FAULT",
        ],
    );
    assert!(!said.contains(" 0 writes acknowledged"), "{said}");
    assert!(!said.contains("heartbeats/s") && !said.contains("replicas up"), "{said}");
    let rows = table(&said);
    let faults =
        ["none", "leader killed", "datanode killed", "etcd outage", "datanode added", "region split"];
    assert_eq!(rows.iter().map(|[fault, ..]| *fault).collect::<Vec<_>>(), faults);
    for [fault, pause, lost] in rows {
        assert!(pause.strip_suffix(" ms").unwrap().parse::<u64>().is_ok() && lost == "0", "{fault}:\n{said}");
    }
}

/// Goal: a missing write is counted in the table and fails the tour, and steps that cannot run are skipped with
/// a reason. Method: another client overwrites the writer's keys, in a small cluster without etcd.
#[tokio::test(flavor = "multi_thread")]
async fn a_tour_that_misses_a_write_fails() {
    let playground = Playground::start(&["tour", "--embedded", "--regions", "2"]);
    playground.says(&["STEP 1"]).await;
    let addr = &row(&playground.place.done("ls"), "d2")[4];
    let mut datanode = KeyValueClient::new(metasrv_tests::replica::channel(addr));
    let mut spoilt = 0;
    for (region_id, key) in (1..=2).flat_map(|region| (0..40).map(move |key| (region, key))) {
        let put = PutRequest { region_id, key: format!("key-{key}").into_bytes(), value: b"spoilt".to_vec() };
        spoilt += usize::from(datanode.put(put).await.is_ok());
    }
    assert!(spoilt > 0);
    let (status, said) = playground.ended().await;
    assert!(status.code() == Some(1) && said.contains("the writer could not read back"), "{said}");
    assert_in_order(
        &said,
        &[
            "no standby to take over",
            "STEP 3 of 5: Kill etcd\nSkipped: with --embedded, the cluster has no etcd.",
            "STEP 4 of 5: Add a datanode\nSkipped: there are fewer regions than datanodes",
        ],
    );
    let rows = table(&said);
    assert_eq!((rows[0][2], rows[3]), ("0", ["etcd outage", "skipped", "-"]), "{said}");
    assert!(rows[1][2].parse::<u64>().unwrap() > 0, "{said}");
}
