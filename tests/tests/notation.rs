//! Every key, bound, id, duration, size and time that a tool prints can be typed back, and means the same.

use std::process::Stdio;
use std::time::Duration;

use metasrv_base::format::format_duration;
use metasrv_core::id::{ClusterId, NodeId, NodeKey, Role};
use metasrv_proto::key_text::{format_bound, format_key};
use metasrv_report::text::{Timestamp, cell, format_estimate, format_remaining, format_size, format_span};
use metasrv_settings::shell::quote;
use metasrv_settings::value;
use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::{Run, on, run};
use metasrv_tests::wait::eventually;
use proptest::prelude::*;
use rustix::process::Signal;
use serde_json::Value;

const LONG: Duration = Duration::from_secs(30);

/// Returns binary keys, arbitrary text, and text made of the characters that shells and the notation treat specially.
fn keys() -> impl Strategy<Value = Vec<u8>> {
    let special = [
        "0x", "ab", "-", " ", "'", "\"", "\\", "$(", "`", "*", "~", "#", "!", ",", "=", "ü", "\u{202e}", "\n",
    ];
    prop_oneof![
        prop::collection::vec(any::<u8>(), 1..20),
        prop::collection::vec(any::<char>(), 1..8).prop_map(|text| String::from_iter(text).into_bytes()),
        prop::collection::vec(prop::sample::select(special.to_vec()), 1..6)
            .prop_map(|text| text.concat().into_bytes()),
    ]
}

/// Returns durations in milliseconds, spread over all magnitudes up to decades.
fn millis() -> impl Strategy<Value = u64> {
    (0_u32..40).prop_flat_map(|bits| 0..2_u64 << bits)
}

fn parsed_millis(text: &str) -> u64 {
    let duration = value::duration(text).unwrap_or_else(|why| panic!("{text}: {why}"));
    duration.as_millis().try_into().unwrap()
}

proptest! {
    #[test]
    fn keys_and_bounds_read_back(key in keys(), hashed: bool) {
        prop_assert_eq!(value::key(&cell(&format_key(&key))), Ok(key.clone()));
        prop_assert_eq!(value::key(&cell(&format_bound(&key, hashed))), Ok(key));
    }

    #[test]
    fn ids_read_back(node in 1_u64.., cluster in prop_oneof![Just(0_u64), any::<u64>()]) {
        let key = NodeKey { cluster: ClusterId(cluster), role: Role::Datanode, id: NodeId(node) };
        for printed in [format!("{key}"), format!("{key:#}")] {
            let parsed = value::node_in_cluster(&printed).map(|(node, cluster)| (node, cluster.unwrap_or(0)));
            prop_assert_eq!(parsed, Ok((node, cluster)), "{}", printed);
        }
        for printed in [format!("{node}"), format!("d{node}"), format!("datanode {node}")] {
            prop_assert_eq!(value::node_id(&printed), Ok(node));
        }
        prop_assert_eq!(value::region_id(&format!("region {node}")), Ok(node));
        prop_assert_eq!(value::procedure_id(&format!("procedure {node}")), Ok(node));
    }

    /// A duration is rounded for printing, so it reads back to within its last printed unit.
    #[test]
    fn durations_read_back(ms in millis()) {
        let unit = |limits: &[(u64, u64)]| limits.iter().rfind(|(from, _)| ms >= *from).unwrap().1;
        let precise = format_duration(Duration::from_millis(ms));
        prop_assert!(parsed_millis(&precise).abs_diff(ms) < unit(&[(0, 100), (60_000, 1_000), (3_600_000, 60_000)]));
        let span = format_span(ms);
        prop_assert_eq!(format_span(parsed_millis(&span)), span);
        let estimate = format_estimate(ms);
        prop_assert_eq!(format_estimate(parsed_millis(&estimate)), estimate);
        let remaining = format_remaining(Timestamp(ms + 1), 0);
        prop_assert_eq!(format_remaining(Timestamp(parsed_millis(&remaining)), 0), remaining);
        prop_assert_eq!(parsed_millis(&value::format_duration(Duration::from_millis(ms))), ms);
    }

    #[test]
    fn sizes_read_back(amount: u16, unit in prop::sample::select(vec![1_u64, 1_000, 1 << 20, 1_000_000_000, 1 << 40])) {
        let bytes = u64::from(amount) * unit;
        prop_assert_eq!(value::bytes(&format_size(bytes)), Ok(bytes));
    }

    #[test]
    fn times_and_ages_read_back(
        now_ms in 1_700_000_000_000_u64..2_000_000_000_000,
        distance in millis(),
        is_future: bool,
        quarter_hours in -48_i32..=56,
    ) {
        use metasrv_report::text::time;
        let zone = jiff::tz::Offset::from_seconds(quarter_hours * 900).unwrap().to_time_zone();
        let now = jiff::Timestamp::from_millisecond(now_ms.try_into().unwrap()).unwrap().to_zoned_datetime(zone);
        let parsed = |text: &str| time::parse(text, &now).unwrap_or_else(|why| panic!("{text}: {why}")).at_ms;
        let at_ms = if is_future { now_ms + distance } else { now_ms - distance };
        prop_assert_eq!(parsed(&time::format(at_ms, true, &now).unwrap()), at_ms);
        prop_assert_eq!(parsed(&time::format(at_ms, false, &now).unwrap()), at_ms / 1_000 * 1_000);
        prop_assert_eq!(parsed(&Timestamp(at_ms).format_utc()), at_ms / 1_000 * 1_000);
        prop_assert_eq!(parsed(serde_json::json!(Timestamp(at_ms)).as_str().unwrap()), at_ms);
        let age = Timestamp(now_ms - distance).age(now_ms);
        prop_assert_eq!(Timestamp(parsed(&age)).age(now_ms), age);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn keys_in_an_offered_command_survive_the_shell(keys in prop::collection::vec(keys(), 50)) {
        let words: Vec<String> = keys.iter().map(|key| quote(&format_key(key))).collect();
        let script = format!("printf '%s\\n' {}", words.join(" "));
        let printed = std::process::Command::new("sh").args(["-c", &script]).output().unwrap().stdout;
        let parsed: Result<Vec<_>, _> = String::from_utf8(printed).unwrap().lines().map(value::key).collect();
        prop_assert_eq!(parsed, Ok(keys));
    }
}

async fn cluster() -> Cluster {
    let cluster =
        Cluster::builder().etcd(0).replicas(1).datanodes(2).timing("2s", "2s", "200ms").start().await;
    cluster.connected(&[1, 2]).await;
    cluster
}

/// Runs a shell command line as the user Jürgen, in a time zone far from UTC.
async fn shell(cluster: &Cluster, line: &str) -> Run {
    let path =
        format!("{}:{}", binary("metactl").parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = tokio::process::Command::new("sh");
    command.args(["-c", line]).stdin(Stdio::null()).kill_on_drop(true);
    command.env("PATH", path).env("METACTL_METASRV", cluster.addrs().join(","));
    command.env("TZ", "IST-5:30").env("USER", "Jürgen");
    run(command).await
}

async fn succeed(cluster: &Cluster, line: &str) -> Run {
    let ran = shell(cluster, line).await;
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    ran
}

/// Returns the cells of a table's column, without its title.
fn column(table: &str, index: usize) -> Vec<&str> {
    let rows = table.lines().skip(1).take_while(|line| !line.is_empty());
    rows.map(|row| row.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).nth(index).unwrap())
        .collect()
}

fn last_line(ran: &Run) -> &str {
    ran.said.lines().last().unwrap_or_default()
}

/// Goal: the keys that `metactl` prints select the same regions when they are typed back. Method: a range keyspace with
/// awkward bounds; its table and its events are fed to `locate` and `merge`.
#[tokio::test(flavor = "multi_thread")]
async fn printed_keys_select_the_same_regions() {
    let cluster = cluster().await;
    let create = "metactl keyspace create names --range --text --at 0xzz Müller 'new york' --wait";
    assert!(!succeed(&cluster, create).await.said.contains("warning"));
    let split = succeed(&cluster, "metactl keyspace split names --at 0x74800001 --wait").await;
    assert_eq!(last_line(&split), "all regions of keyspace names are writable");
    let table = eventually(LONG, "the replica lists the split", async || {
        let table = succeed(&cluster, "metactl keyspace show names").await.data;
        if column(&table, 0).len() == 5 { Ok(table) } else { Err(table) }
    })
    .await;
    let bounds = &column(&table, 0)[1..];
    assert_eq!(bounds, ["0x30787a7a", "Müller", "new york", "0x74800001"]);
    let words = bounds.iter().map(|bound| quote(bound)).collect::<Vec<_>>().join(" ");
    for line in [
        format!("metactl keyspace locate names {words}"),
        format!("printf '%s\\r\\n\\r\\n' {words} | metactl keyspace locate names"),
    ] {
        let located = succeed(&cluster, &line).await.data;
        assert_eq!(
            (column(&located, 0), column(&located, 1)),
            (bounds.to_vec(), column(&table, 2)[1..].to_vec())
        );
    }
    let many = succeed(&cluster, "seq 2500 | metactl keyspace locate names -o json").await.rows();
    assert_eq!((many.len(), &many[2499]["key"]), (2500, &Value::from("2500")));
    shell(&cluster, "metactl keyspace locate names 0xzz").await.fails(2, &["add --text"]);
    shell(&cluster, "metactl keyspace locate names").await.fails(2, &["no keys were given"]);
    let event = succeed(&cluster, "metactl events --kind region_split").await.data;
    assert!(event.contains("at 0x74800001"), "{event}");
    succeed(&cluster, "metactl keyspace merge names --at 0x74800001 --wait").await;

    let warning = succeed(&cluster, "metactl keyspace create commas --range --at g,n,t").await.said;
    succeed(&cluster, "metactl keyspace drop commas --yes").await;
    let corrected = warning.split('`').nth(1).unwrap_or_else(|| panic!("{warning}"));
    assert_eq!(succeed(&cluster, &format!("{corrected} -o json")).await.json()["regions"], 4);
}

/// Goal: in a hash keyspace, `--at` takes a key or a printed bound. Method: split at a key, then locate and merge by
/// both the key and its hash.
#[tokio::test(flavor = "multi_thread")]
async fn a_hash_keyspace_takes_keys_and_printed_hashes() {
    let cluster = cluster().await;
    succeed(&cluster, "metactl keyspace create orders --hash --regions 2 --wait").await;
    for (key, merges_by_key) in [("user-17", true), ("customer", false)] {
        let split =
            succeed(&cluster, &format!("metactl keyspace split orders --at {key} --wait -o json")).await;
        let (hash, region) =
            (split.json()["at"].as_str().unwrap().to_owned(), split.json()["new_region_id"].clone());
        assert!(split.said.contains(&format!("key {key} stands for its hash {hash}")), "{split:?}");
        for words in [key.to_owned(), format!("--hash {hash}")] {
            eventually(LONG, "the replica lists the split", async || {
                let found =
                    on(&cluster, &format!("keyspace locate orders {words} -o json")).await.rows().remove(0);
                if found["region_id"] == region && found["hash"] == hash {
                    Ok(())
                } else {
                    Err(found.to_string())
                }
            })
            .await;
        }
        let at = if merges_by_key { key } else { &hash };
        let merged = on(&cluster, &format!("keyspace merge orders --at {at} --wait -o json")).await.json();
        assert_eq!((&merged["merged_region_id"], &merged["at"]), (&region, &Value::from(hash)));
    }
    let set = on(&cluster, "keyspace set orders --max-bytes 10GiB --weight 7").await.data;
    assert!(set.contains("MAX BYTES  10GiB\n") && set.contains("WEIGHT     7\n"), "{set}");
}

/// Goal: `events` and `history` print the same times, which select the same rows, and keep names and reasons intact.
/// Method: move a region outside UTC, with an umlaut in the user's name and U+202E in the reason.
#[tokio::test(flavor = "multi_thread")]
async fn printed_times_and_ids_select_the_same_rows() {
    let cluster = cluster().await;
    let region =
        on(&cluster, "region create --count 1 --on 1 --wait -o json").await.rows()[0]["region_id"].clone();
    let migrate =
        format!("metactl region migrate 'region {region}' --to datanode 2 --reason 'a\u{202e}b' --wait");
    succeed(&cluster, &migrate).await;
    let history = succeed(&cluster, &format!("metactl history region {region}")).await.data;
    assert_eq!(column(&history, 0), ["1", "2"]);
    for (node, from) in column(&history, 0).into_iter().zip(column(&history, 2)) {
        let holder = succeed(&cluster, &format!("metactl history region {region} --at {from}")).await.data;
        assert_eq!(column(&holder, 0), [node], "{history}");
        let events = format!("metactl events --region {region} --since {from} --until {from}");
        assert_eq!(column(&succeed(&cluster, &events).await.data, 0).first(), Some(&from));
    }
    let events = succeed(&cluster, "metactl events --actor Jürgen").await.data;
    assert!(events.contains("by Jürgen@") && events.contains(r"a\u{202e}b"), "{events}");
}

/// Goal: a name that matches nothing is pointed out with the names that exist, under the released exit code. Method:
/// one misspelled name or unused id of each kind.
#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_name_is_reported_with_the_existing_names() {
    let cluster = cluster().await;
    on(&cluster, "keyspace create orders --hash --regions 2 --wait -o json").await.json();
    for (line, code, existing) in [
        ("events --kind node-lost", 0, "Did you mean node_lost?"),
        ("events --actor metasvr", 0, "Did you mean metasrv?"),
        ("events --node 9", 0, "Existing datanodes: 1, 2"),
        ("events --region 99", 0, "region 99"),
        ("balance show --cluster 9", 0, "Existing clusters: 0"),
        ("keyspace show ordres", 4, "orders"),
        ("keyspace locate ordres a", 4, "orders"),
        ("keyspace split ordres --at a", 4, "orders"),
        ("keyspace set ordres --weight 5", 4, "orders"),
        ("keyspace drop ordres --yes", 4, "orders"),
        ("keyspace advise ordres", 4, "orders"),
        ("route list --region 99", 4, "Existing regions: "),
        ("procedure show 1", 4, "There are no running procedures"),
        ("node decommission 9 --dry-run", 4, "Existing datanodes: 1, 2"),
    ] {
        let ran = on(&cluster, line).await;
        assert!(ran.code == code && ran.said.contains(existing), "{line}: {ran:?}");
    }
}

/// Goal: `rebalance --wait` returns once regions have moved, and `keyspace show` and `locate` mark the keys that cannot
/// be written. Method: fill an empty datanode, pause failovers, and kill it.
#[tokio::test(flavor = "multi_thread")]
async fn keys_without_a_writer_are_marked_after_a_rebalance() {
    let mut cluster = cluster().await;
    for line in
        ["balance off", "node cordon 2", "keyspace create names --range --at g --wait", "node uncordon 2"]
    {
        assert_eq!(on(&cluster, line).await.code, 0, "{line}");
    }
    let moved = on(&cluster, "rebalance --wait -o json").await;
    assert_eq!((moved.rows().len(), last_line(&moved)), (1, "moved 1 region"), "{moved:?}");
    assert_eq!(on(&cluster, "failover pause --for 5m").await.code, 0);
    cluster.datanode(2).process().signal(Signal::KILL);
    for line in ["keyspace show names", "keyspace locate names a z"] {
        eventually(LONG, "one region is marked", async || {
            let rows = on(&cluster, &format!("{line} -o json")).await.rows();
            let state =
                |row: &Value| (row["node_id"].clone(), row["writer"].clone(), row["writable"].clone());
            let has = |node: u64, writer: &str, writable: bool| {
                rows.iter().any(|row| state(row) == (node.into(), writer.into(), writable.into()))
            };
            let ran = on(&cluster, line).await;
            let is_marked =
                ran.data.contains("  none  ") && format!("{ran:?}").contains("has no healthy writer");
            if has(1, "confirmed", true) && has(2, "none", false) && is_marked {
                Ok(())
            } else {
                Err(format!("{ran:?}"))
            }
        })
        .await;
    }
}

/// Goal: an operator's text forges no line, and controls no terminal. Method: a reason with a line break, an escape
/// sequence, a C1 control and a bidirectional override, in the replica's log and in each command that shows it.
#[tokio::test(flavor = "multi_thread")]
async fn a_reason_stays_text() {
    let cluster = cluster().await;
    let reason = quote("before\nFORGED\u{1b}[2J\u{9b}\u{202e}");
    for change in
        ["keyspace create users --hash --wait", "node cordon 2", "balance advise", "failover pause --for 5m"]
    {
        let run = shell(&cluster, &format!("metactl {change} --reason {reason}")).await;
        assert_eq!(run.code, 0, "{change}: {}", run.said);
    }
    let mut texts = vec![("the log", cluster.replicas[0].process().wait_for_log("FORGED").await)];
    let commands = [
        "logs",
        "events",
        "events -o json",
        "status",
        "doctor",
        "balance show",
        "failover show",
        "node show 2",
        "keyspace show users",
        "history region 1",
    ];
    for command in commands {
        let run = on(&cluster, command).await;
        assert_ne!(run.code, 64, "{command}: {}", run.said);
        texts.push((command, run.data + &run.said));
    }
    for (source, text) in texts {
        let is_text = !text.contains(['\u{1b}', '\u{9b}', '\u{202e}']);
        assert!(
            is_text && text.matches("FORGED").count() == text.matches(r"\nFORGED").count(),
            "{source}: {text}"
        );
    }
}
