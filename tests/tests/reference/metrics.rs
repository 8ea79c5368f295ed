//! Generates the tables of `docs/reference/metrics.md`, and checks the documented label values against the code that exports them.

use std::collections::BTreeSet;

use metasrv_base::metrics::{FAMILIES, Family, Values};
use metasrv_tests::cluster::Cluster;

use super::{check_generated, table};
use crate::architecture::{Source, code, sources};

/// The file that documents the label values.
const LABELS: &str = "metasrv/base/src/metrics/labels.rs";

/// The functions that choose a label's values: the metric, the file, and text at the start of the function or its `impl`.
const NAMING_FUNCTIONS: [(&str, &str, &str); 8] = [
    ("step_downs_total", "metasrv/core/src/election/events.rs", "impl StepDown {"),
    ("balance_moves_total", "metasrv/core/src/balance/moves.rs", "impl MoveReason {"),
    ("mirror_restarts_total", "metasrv/store/src/store/reflector.rs", "impl RestartReason {"),
    ("route_board_restarts_total", "metasrv/store/src/store/reflector.rs", "impl RestartReason {"),
    ("instructions_total", "metasrv/control/src/procedures/instructions.rs", "fn instruction_name("),
    ("sharding_steps_total", "metasrv/control/src/schedulers/load/advice.rs", "pub fn label("),
    ("heartbeat_refused_total", "metasrv/server/src/heartbeat/stream_close.rs", "pub fn metric_label("),
    ("tls_refused_total", "tls/src/server.rs", "pub fn reason("),
];

/// The files whose calls to etcd are counted. The name of a call, with underscores for spaces, is its label.
const ETCD_CALLERS: [&str; 3] = ["election", "store", "watch"];

fn metric_row(family: &Family) -> [String; 4] {
    let labels: Vec<String> =
        family.labels.iter().map(|label| format!("[`{label}`](#{})", family.name)).collect();
    [format!("`{}`", family.name), family.kind.to_owned(), labels.join(", "), family.help.to_owned()]
}

fn value_section(family: &Family) -> String {
    let mut rows = Vec::new();
    for (label, values) in family.labels.iter().zip(family.values) {
        let row = |value: String, meaning: &str| [format!("`{label}`"), value, meaning.to_owned()];
        match values {
            Values::Listed(values) => {
                rows.extend(values.iter().map(|(value, meaning)| row(format!("`{value}`"), meaning)));
            }
            Values::Described(meaning) => rows.push(row("varies".to_owned(), meaning)),
        }
    }
    format!("### {}\n\n{}", family.name, table(["label", "value", "meaning"], rows))
}

#[test]
fn the_metrics_page_matches_the_code() {
    let topic = |families: &[Family]| {
        let rows = families.iter().map(metric_row);
        format!("### {}\n\n{}", families[0].topic, table(["name", "type", "labels", "meaning"], rows))
    };
    let topics: Vec<String> = FAMILIES.chunk_by(|a, b| a.topic == b.topic).map(topic).collect();
    check_generated("docs/reference/metrics.md", "metrics", &topics.join("\n"));

    let labelled = FAMILIES.iter().filter(|family| !family.labels.is_empty());
    let sections: Vec<String> = labelled.map(value_section).collect();
    check_generated("docs/reference/metrics.md", "label values", &sections.join("\n"));
}

/// Returns the documented values of all labels of a metric.
fn listed_values(metric: &str) -> BTreeSet<String> {
    let family = FAMILIES.iter().find(|family| family.name == metric).unwrap();
    let lists = family.values.iter().filter_map(|values| match values {
        Values::Listed(values) => Some(*values),
        Values::Described(_) => None,
    });
    lists.flatten().map(|(value, _)| (*value).to_owned()).collect()
}

/// Returns the code of a file without its comments and tests.
fn code_of(source: &Source) -> String {
    code(source).map(|(_, line)| line).collect::<Vec<_>>().join("\n")
}

/// Returns the names of the calls to etcd, as label values.
fn etcd_operations(sources: &[Source]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for file in ETCD_CALLERS {
        let text = code_in(sources, &format!("metasrv/store/src/etcd/{file}.rs"));
        for call in [".call_once(", ".call_with_retry(", ".get_logged(", ".read_logged("] {
            let names = text.split(call).skip(1).filter_map(|arguments| arguments.split('"').nth(1));
            found.extend(names.map(|name| name.replace(' ', "_")));
        }
    }
    found
}

fn code_in(sources: &[Source], path: &str) -> String {
    code_of(sources.iter().find(|source| source.path == path).unwrap_or_else(|| panic!("{path} is missing")))
}

#[test]
fn every_documented_label_value_occurs_in_the_code() {
    let sources = sources(&["metasrv", "tls"]);
    let product = sources.iter().filter(|source| source.path != LABELS && !source.path.contains("/tests"));
    let (text, operations) = (product.map(code_of).collect::<String>(), etcd_operations(&sources));
    for family in FAMILIES {
        for value in listed_values(family.name) {
            let occurs = operations.contains(&value) || text.contains(&format!("\"{value}\""));
            assert!(occurs, "{LABELS} lists {value} for {}, but no code uses that value", family.name);
        }
    }
}

/// Covers values that only faults produce, and that a running cluster therefore does not show.
#[test]
fn every_label_value_in_the_code_is_documented() {
    let sources = sources(&["metasrv", "tls"]);
    let mut used = vec![("etcd_requests_total", etcd_operations(&sources))];
    for (metric, path, start) in NAMING_FUNCTIONS {
        let text = code_in(&sources, path);
        let (_, rest) = text.split_once(start).unwrap_or_else(|| panic!("{path} has no `{start}`"));
        let (body, _) = rest.split_once("\n}").unwrap();
        used.push((metric, body.split('"').skip(1).step_by(2).map(str::to_owned).collect()));
    }
    for (metric, values) in used {
        assert!(!values.is_empty(), "found no label values of {metric}");
        let listed = listed_values(&format!("metasrv_{metric}"));
        let missing: Vec<&String> = values.difference(&listed).collect();
        assert!(missing.is_empty(), "{LABELS} lacks {missing:?} for {metric}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_exports_only_documented_label_values() {
    let cluster = Cluster::builder().datanodes(1).start().await;
    cluster.connected(&[1]).await;
    let page = cluster.replicas[0].metrics().await.unwrap();
    let mut checked = 0;
    for family in FAMILIES {
        let suffix = if family.kind == "histogram" { "_count" } else { "" };
        let start = format!("{}{suffix}{{", family.name);
        for sample in page.lines().filter(|line| line.starts_with(&start)) {
            for (label, values) in family.labels.iter().zip(family.values) {
                let Values::Listed(values) = values else { continue };
                let is_listed =
                    values.iter().any(|(value, _)| sample.contains(&format!("{label}=\"{value}\"")));
                assert!(is_listed, "{LABELS} lacks the value of {label} in {sample}");
                checked += 1;
            }
        }
    }
    assert!(checked >= 10, "the replica exported only {checked} label values");
}
