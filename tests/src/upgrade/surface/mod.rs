//! What scripts and other programs rely on, as lists: one item a line, sorted. Of the released programs they stand in
//! `tests/compat/lists`; a test makes them again of today's, and allows additions only.
//!
//! This file builds `metrics.txt`, `events.txt`, `fields.txt` and `http.txt`. The submodules build the other lists.

pub mod bundles;
mod console;
mod documents;
pub mod help;
mod routing;
mod sidecar;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::user::{SINCE_0D3EF40, SINCE_EC2F32E};
use crate::binaries::Programs;
use crate::cluster::Cluster;

/// Lists by their file names.
pub type Lists = BTreeMap<&'static str, BTreeSet<String>>;

/// What the HTTP port answers, in builds that inject no faults.
const PAGES: [&str; 3] = ["/livez", "/readyz", "/metrics"];

/// The item of `commands.txt` that marks a version with keyspaces, fencing and the console.
pub const KEYSPACES: &str = "metactl keyspace";

/// The item of `commands.txt` that marks 6167c3c and later versions, whose sidecars have `--key` and pass streams.
pub const KEY_SOURCES: &str = "datanode sidecar --key VALUE";

/// Makes all lists of these programs. What a cluster has to be asked for is asked of a small one. `sources` is the top of the
/// repository that they were built from: its book has the kinds of events, and the labels of metrics.
pub async fn lists(programs: &Programs, sources: &Path) -> Lists {
    let commands = help::commands(programs).await;
    let builder = Cluster::builder().etcd(0).datanodes(2).timing("2s", "5s", "200ms");
    let mut cluster = builder.programs(std::slice::from_ref(programs)).start().await;
    cluster.connected(&[1, 2]).await;
    let mut http = BTreeSet::new();
    for page in PAGES {
        let answer = cluster.replicas[0].http(page).await.unwrap_or_else(|why| panic!("{page}: {why}"));
        http.insert(format!("GET {page} {}", answer.status));
    }
    let served = cluster.replicas[0].metrics().await.unwrap_or_else(|why| panic!("/metrics: {why}"));
    let mut asked = documents::of(programs, &mut cluster).await;
    drop(cluster);
    let mut lists = Lists::new();
    if commands.contains(KEYSPACES) {
        let builder = Cluster::builder().etcd(0).datanodes(2).timing("2s", "5s", "200ms");
        let cluster = builder.programs(std::slice::from_ref(programs)).start().await;
        cluster.connected(&[1, 2]).await;
        asked.keyspaces(programs, &cluster).await;
        let is_newer = commands.contains(&format!("metactl {SINCE_0D3EF40}"));
        lists.insert("console.txt", console::items(programs, &cluster, is_newer).await);
        if is_newer {
            asked.followers(programs, &cluster).await;
            lists.insert("fields.txt", documented_fields(sources));
        }
        if commands.contains(&format!("metactl {SINCE_EC2F32E}")) {
            asked.recovery(programs, &cluster).await;
            drop(cluster);
            lists.insert("bundles.txt", bundles::items(programs).await);
            let has_keys = commands.contains(KEY_SOURCES);
            let routing = async { if has_keys { routing::lists(programs).await } else { Lists::new() } };
            let (sidecar, routing) = tokio::join!(sidecar::items(programs, has_keys), routing);
            lists.insert("sidecar.txt", sidecar);
            lists.extend(routing);
        }
    }
    lists.extend([
        ("commands.txt", commands),
        ("documents.txt", asked.fields),
        ("exits.txt", asked.exits),
        ("http.txt", http),
        ("metrics.txt", metrics(&served, &table(sources, "metrics.md"))),
        ("events.txt", events(sources)),
    ]);
    lists
}

/// The JSON fields of `metactl` in its reference page, which is generated from the code. They include those that only a fault shows.
fn documented_fields(sources: &Path) -> BTreeSet<String> {
    let page = reference_page(sources, "metactl-json.md");
    let mut items = BTreeSet::new();
    for (heading, rows) in page.split("\n### ").skip(1).filter_map(|section| section.split_once('\n')) {
        for row in rows.lines().filter(|row| row.starts_with("| `")) {
            let cells: Vec<&str> = row.split(" | ").collect();
            let (field, kind) = (quoted(cells[0]).remove(0), cells[1].split(" (").next().unwrap_or_default());
            items.extend(heading.split(", ").map(|owner| format!("{owner}: .{field} is {kind}")));
        }
    }
    items
}

/// The kinds of events that the book lists and the server tells.
fn events(sources: &Path) -> BTreeSet<String> {
    // Released commits have the server in `metasrv/src`, later ones in several crates beside it. The core is not part of the server.
    let core = sources.join("metasrv/core");
    let (mut text, mut pending) = (String::new(), vec![sources.join("metasrv")]);
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(&directory).expect("sources are there").flatten() {
            match entry.path() {
                path if path == core => {}
                path if path.is_dir() => pending.push(path),
                path => text.push_str(&std::fs::read_to_string(path).unwrap_or_default()),
            }
        }
    }
    let book = table(sources, "events.md");
    book.iter().flat_map(|row| quoted(&row[0])).filter(|kind| text.contains(&format!("\"{kind}\""))).collect()
}

/// Name and type of each metric as it is served, and its labels as the book has them: a test keeps the book equal to the registry.
fn metrics(served: &str, book: &[Vec<String>]) -> BTreeSet<String> {
    let names = served.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(str::to_owned);
    // The page also has tables of label values, whose rows begin with the name of a label.
    let labels = book.iter().filter(|row| row[0].starts_with("`metasrv_")).flat_map(|row| {
        let name = quoted(&row[0]).remove(0);
        quoted(&row[2]).into_iter().map(move |label| format!("{name} has the label {label}"))
    });
    names.chain(labels).collect()
}

/// Reads a generated page of the manual. Releases up to 0d3ef40 have no folder `reference`.
fn reference_page(sources: &Path, page: &str) -> String {
    let folder = sources.join("docs/reference");
    let path = if folder.exists() { folder } else { sources.join("docs") }.join(page);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The rows of the tables of a page, without their headings, that begin with a name in backticks.
fn table(sources: &Path, page: &str) -> Vec<Vec<String>> {
    let text = reference_page(sources, page);
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `"));
    rows.map(|row| format!("`{row}").split('|').map(|cell| cell.trim().to_owned()).collect()).collect()
}

fn quoted(text: &str) -> Vec<String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// What is gone, or is another thing now. Empty: nothing.
pub fn broken(released: &BTreeSet<String>, present: &BTreeSet<String>) -> Vec<String> {
    released.iter().filter(|item| !keeps(item, present)).cloned().collect()
}

/// Whether an item is there still. A field whose value was null when its list was made may have any type, and the other way round; a
/// command may need less than it did.
fn keeps(item: &str, present: &BTreeSet<String>) -> bool {
    if present.contains(item) {
        return true;
    }
    if let Some((command, needed)) = item.split_once(help::NEEDS) {
        let mut now =
            present.iter().filter_map(|other| other.strip_prefix(command)?.strip_prefix(help::NEEDS));
        return now
            .any(|now| now.split_whitespace().all(|word| needed.split(' ').any(|known| known == word)));
    }
    let Some((field, kind)) = item.rsplit_once(" is ") else { return false };
    let mut found =
        present.iter().filter_map(|other| other.strip_prefix(field)?.strip_prefix(" is ")).peekable();
    found.peek().is_some() && (kind == "null" || found.all(|other| other == "null"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn additions_are_allowed_and_nothing_else() {
        let set = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect::<BTreeSet<_>>();
        let released =
            set(&["metactl status", "status: .a is number", "status: .b is null", "status: .c is text"]);
        let more = set(&[
            "metactl new",
            "metactl status",
            "status: .a is number",
            "status: .b is text",
            "status: .c is null",
            "status: .d is text",
        ]);
        assert_eq!(broken(&released, &more), Vec::<String>::new());
        let changed = set(&["status: .a is text", "status: .b is number", "status: .cc is text"]);
        assert_eq!(
            broken(&released, &changed),
            ["metactl status", "status: .a is number", "status: .c is text"]
        );
        let before = set(&["metactl a needs no more than: --x ARGUMENT", "metactl b needs no more than: "]);
        let after = set(&["metactl a needs no more than: ARGUMENT", "metactl b needs no more than: --y"]);
        assert_eq!(broken(&before, &after), ["metactl b needs no more than: "]);
    }
}
