//! Generates docs/reference/metactl-json.md from the structs that `metactl` serialises, and from their fields' doc comments.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::on;
use serde_json::Value;

use super::super::{check_generated, top};
use super::help;

/// How a command prints its struct.
#[derive(Clone, Copy, PartialEq)]
enum Shape {
    One,
    List,
    Stream,
}

/// The commands that print the same JSON, how they print it, and the struct as `FILE NAME`.
const OUTPUTS: &[(&[&str], Shape, &str)] = &[
    (&["status", "wait --for healthy"], Shape::One, "report/src/status.rs Overview"),
    (&["doctor"], Shape::List, "ctl/src/doctor/mod.rs CheckOutcome"),
    (&["top"], Shape::One, "ctl/src/top/view.rs TopView"),
    (&["member list"], Shape::List, "ctl/src/member.rs MemberRow"),
    (&["leader show", "wait --for leader"], Shape::One, "report/src/leader.rs LeaderRow"),
    (&["leader transfer"], Shape::One, "ctl/src/leader.rs TransferRow"),
    (&["node list"], Shape::List, "report/src/node.rs NodeRow"),
    (&["node show"], Shape::One, "ctl/src/node/mod.rs NodePage"),
    (&["node cordon", "node uncordon"], Shape::One, "ctl/src/node/lifecycle.rs CordonRow"),
    (&["node drain", "plan drain"], Shape::One, "report/src/procedure.rs DrainPlan"),
    (&["node decommission"], Shape::One, "ctl/src/node/lifecycle.rs DecommissionRow"),
    (&["node restarting"], Shape::One, "ctl/src/node/lifecycle.rs RestartRow"),
    (&["region list", "region create"], Shape::List, "report/src/region.rs RegionRow"),
    (&["region show"], Shape::One, "ctl/src/region/show.rs RegionPage"),
    (&["region set"], Shape::One, "ctl/src/followers.rs SetRow"),
    (&["region migrate"], Shape::One, "ctl/src/region/change.rs MigrationRow"),
    (&["region unpin"], Shape::List, "ctl/src/region/pin.rs UnpinRow"),
    (&["region retry"], Shape::List, "ctl/src/region/retry.rs RetryRow"),
    (&["region drop"], Shape::One, "ctl/src/region/change.rs DropRow"),
    (&["region accept-loss"], Shape::List, "ctl/src/region/loss.rs LossRow"),
    (&["why region"], Shape::One, "report/src/region.rs RegionExplanation"),
    (&["history region"], Shape::List, "report/src/tenure.rs Tenure"),
    (&["history region --at"], Shape::One, "report/src/tenure.rs Tenure"),
    (&["events"], Shape::List, "report/src/event.rs EventRow"),
    (&["keyspace list"], Shape::List, "report/src/keyspace.rs KeyspaceRow"),
    (&["keyspace create", "keyspace set"], Shape::One, "report/src/keyspace.rs KeyspaceRow"),
    (&["keyspace show"], Shape::List, "report/src/keyspace.rs RangeRow"),
    (&["keyspace locate"], Shape::List, "ctl/src/keyspace/locate.rs LocatedRow"),
    (&["keyspace split", "keyspace merge"], Shape::One, "ctl/src/keyspace.rs ChangedRow"),
    (&["keyspace advise"], Shape::List, "report/src/keyspace.rs AdviceRow"),
    (&["keyspace drop"], Shape::One, "ctl/src/keyspace.rs DroppedRow"),
    (&["route list"], Shape::List, "ctl/src/route.rs RouteRow"),
    (&["route watch"], Shape::Stream, "ctl/src/route.rs RouteUpdate"),
    (
        &["balance on", "balance advise", "balance off", "balance reset"],
        Shape::One,
        "report/src/balance.rs BalanceSetting",
    ),
    (&["balance show"], Shape::One, "report/src/balance.rs BalancePlan"),
    (&["rebalance"], Shape::List, "report/src/procedure.rs MoveRow"),
    (&["procedure list", "wait --for idle"], Shape::List, "report/src/procedure.rs ProcedureRow"),
    (&["procedure show"], Shape::One, "report/src/procedure.rs ProcedureRow"),
    (&["procedure cancel"], Shape::One, "ctl/src/procedure.rs CancelRow"),
    (
        &["failover show", "failover pause", "failover resume", "maintenance"],
        Shape::One,
        "ctl/src/failover.rs FailoverPage",
    ),
    (&["fencing show", "fencing release"], Shape::One, "report/src/fencing.rs FencingRow"),
    (&["log-level"], Shape::List, "ctl/src/log_level.rs LogRow"),
    (&["debug bundle"], Shape::One, "ctl/src/bundle.rs Bundle"),
    (&["fsck"], Shape::One, "ctl/src/fsck.rs FsckReport"),
    (&["etcd reclaim-space"], Shape::One, "ctl/src/etcd.rs ReclaimPage"),
    (&["snapshot save", "snapshot show"], Shape::One, "ctl/src/snapshot/contents.rs SnapshotSummary"),
    (&["snapshot restore"], Shape::One, "ctl/src/snapshot/restore.rs RestoreReport"),
    (&["snapshot restore --dry-run"], Shape::One, "ctl/src/snapshot/restore.rs RestorePlan"),
    (&["snapshot confirm"], Shape::One, "ctl/src/snapshot/confirm.rs Confirmation"),
    (&["recover"], Shape::One, "ctl/src/recover.rs RecoveryPlan"),
    (&["--dry-run"], Shape::One, "ctl/src/dry_run.rs DryRunPlan"),
];

/// Commands that print no struct. The introduction of the page describes their output.
const WITHOUT_STRUCT: [&str; 15] = [
    "console",
    "logs",
    "completions",
    "init",
    "install",
    "host add",
    "host replace",
    "host remove",
    "host update",
    "cert issue",
    "cert renew",
    "cert kubernetes init",
    "cert kubernetes issue",
    "cert kubernetes renew",
    "cert dev",
];

/// A struct that derives `Serialize`.
struct Object {
    /// `FILE NAME`, with the file's path relative to metasrv/.
    id: String,
    fields: Vec<Field>,
}

struct Field {
    name: String,
    /// The Rust type.
    kind: String,
    doc: String,
    is_flattened: bool,
    /// Whether the field is left out instead of being null.
    may_be_absent: bool,
}

impl Field {
    /// Returns the type without `Option` and `Vec`.
    fn inner_kind(&self) -> &str {
        self.kind.rsplit('<').next().unwrap().trim_end_matches('>')
    }

    fn is_option(&self) -> bool {
        self.kind.starts_with("Option<")
    }
}

/// Parses the body of a struct, as rustfmt lays it out.
fn parse_fields(body: &str) -> Vec<Field> {
    let mut fields = Vec::new();
    let (mut doc, mut attribute) = (Vec::new(), "");
    for line in body.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            doc.push(text.trim());
        } else if let Some(text) = line.strip_prefix("#[serde(") {
            attribute = text.split([' ', ')']).next().unwrap();
            assert!(
                ["flatten", "skip", "skip_serializing_if"].contains(&attribute),
                "cannot describe {line}"
            );
        } else if let Some((name, kind)) = line.split_once(": ") {
            if attribute != "skip" {
                fields.push(Field {
                    name: name.rsplit(' ').next().unwrap().to_owned(),
                    kind: kind.trim_end_matches(',').to_owned(),
                    doc: doc.join(" "),
                    is_flattened: attribute == "flatten",
                    may_be_absent: attribute == "skip_serializing_if",
                });
            }
            (doc, attribute) = (Vec::new(), "");
        }
    }
    fields
}

/// The serialised structs of the crates `metasrv-ctl` and `metasrv-report`.
struct Objects(Vec<Object>);

impl Objects {
    fn read() -> Objects {
        let mut objects = Objects(Vec::new());
        for folder in ["report/src", "ctl/src"] {
            objects.add(&top().join("metasrv"), folder);
        }
        objects
    }

    fn add(&mut self, root: &Path, path: &str) {
        // Their structs are files, not output.
        if ["ctl/src/setup", "ctl/src/cert"].contains(&path) {
            return;
        }
        if let Ok(entries) = std::fs::read_dir(root.join(path)) {
            for entry in entries {
                self.add(root, &format!("{path}/{}", entry.unwrap().file_name().display()));
            }
            return;
        }
        let source = std::fs::read_to_string(root.join(path)).unwrap();
        for item in source.split("\n#[derive(").skip(1) {
            let Some((head, rest)) = item.split_once(" {\n") else { continue };
            let name = head.rsplit_once("struct ").map(|(_, name)| name).filter(|name| !name.contains('\n'));
            if let Some(name) = name.filter(|_| head.contains("Serialize")) {
                assert!(!head.contains("#[serde("), "{path}: cannot describe the attributes of {name}");
                let fields = parse_fields(rest.split("\n}").next().unwrap());
                self.0.push(Object { id: format!("{path} {name}"), fields });
            }
        }
    }

    fn get(&self, id: &str) -> &Object {
        self.0.iter().find(|object| object.id == id).unwrap_or_else(|| panic!("no struct {id}"))
    }

    /// Returns the struct that a field of `owner` contains, if any. Of several structs with its name, the one in
    /// the same file is meant, or else the one in the report crate.
    fn nested(&self, owner: &Object, field: &Field) -> Option<&Object> {
        let name = format!(" {}", field.inner_kind());
        let local = format!("{}{name}", owner.id.split(' ').next().unwrap());
        let mut named = self.0.iter().filter(|object| object.id.ends_with(&name));
        named.clone().find(|object| object.id == local).or_else(|| named.next())
    }

    /// Compares the field names of real output with those of `object`, in both directions and at every depth.
    fn compare(&self, object: &Object, value: &Value, context: &str) {
        let fields = match value {
            Value::Array(items) => return items.iter().for_each(|item| self.compare(object, item, context)),
            Value::Object(fields) => fields,
            _ => return assert!(value.is_null(), "{context}: {value}"),
        };
        let mut documented = BTreeSet::new();
        let mut pending = vec![object];
        while let Some(owner) = pending.pop() {
            for field in &owner.fields {
                let nested = self.nested(owner, field);
                if field.is_flattened {
                    pending.extend(nested);
                } else if !field.may_be_absent || fields.contains_key(&field.name) {
                    documented.insert(&field.name);
                    if let Some((nested, value)) = nested.zip(fields.get(&field.name)) {
                        self.compare(nested, value, context);
                    }
                }
            }
        }
        assert_eq!(fields.keys().collect::<BTreeSet<_>>(), documented, "{context}: {}", object.id);
    }
}

/// Builds the page, and collects the nested objects that need a section of their own.
struct Page<'a> {
    objects: &'a Objects,
    nested: Vec<&'a Object>,
}

impl<'a> Page<'a> {
    /// Returns the title of the section that lists the fields of `object`.
    fn title(object: &Object) -> String {
        if let Some((commands, ..)) = OUTPUTS.iter().find(|output| output.2 == object.id) {
            return commands.join(", ");
        }
        let title = match object.id.as_str() {
            "ctl/src/etcd.rs MemberRow" => "EtcdMember",
            "ctl/src/route.rs Follower" => "RouteFollower",
            "ctl/src/snapshot/restore.rs KeyspaceRow" => "ChangedKeyspace",
            "ctl/src/top/view.rs EtcdRow" => "EtcdLoad",
            "ctl/src/top/view.rs NodeRow" => "DatanodeLoad",
            "report/src/fencing.rs StorageRow" => "StorageKind",
            "report/src/procedure.rs StuckRow" => "WaitingRegion",
            id => id.rsplit(' ').next().unwrap().trim_end_matches("Row"),
        };
        title.to_owned()
    }

    fn link(object: &Object) -> String {
        let title = Page::title(object);
        let anchor = title.to_lowercase().replace(',', "").replace(' ', "-");
        format!("[{}](#{anchor})", title.split(',').next().unwrap())
    }

    fn json_type(&mut self, owner: &Object, field: &Field) -> String {
        let objects = self.objects;
        let single = match (objects.nested(owner, field), field.inner_kind()) {
            (Some(nested), _) if has_commands(nested) => format!("object as in {}", Page::link(nested)),
            (Some(nested), _) => {
                if !self.nested.iter().any(|known| known.id == nested.id) {
                    self.nested.push(nested);
                }
                Page::link(nested)
            }
            (None, "u64" | "u32" | "i64" | "usize" | "f64") => "number".to_owned(),
            (None, "String" | "&'static str" | "CheckSeverity") => "string".to_owned(),
            (None, "bool") => "boolean".to_owned(),
            (None, "Timestamp") => "time".to_owned(),
            (None, "HexId") => "hex id".to_owned(),
            (None, other) => panic!("{}: the JSON type of {other} is unknown", owner.id),
        };
        let kind = if field.kind.contains("Vec<") { format!("array ({single})") } else { single };
        match (field.may_be_absent, field.is_option()) {
            (true, _) => format!("{kind} or absent"),
            (false, true) => format!("{kind} or null"),
            (false, false) => kind,
        }
    }

    /// Returns a table row for each field of `object`. `note` is appended to each description.
    fn rows(&mut self, object: &Object, note: &str) -> Vec<String> {
        let mut rows = Vec::new();
        for field in &object.fields {
            let objects = self.objects;
            match objects.nested(object, field).filter(|_| field.is_flattened) {
                Some(inner) if has_commands(inner) => {
                    rows.push(format!("| … | | All fields of {}. |", Page::link(inner)));
                }
                // serde omits the fields of a flattened `None`.
                Some(inner) if field.is_option() => {
                    let when = field.doc.rsplit(". ").next().unwrap();
                    rows.extend(self.rows(inner, &format!(" {when}")));
                }
                Some(inner) => rows.extend(self.rows(inner, note)),
                None => {
                    assert!(!field.doc.is_empty(), "{}: {} needs a doc comment", object.id, field.name);
                    let kind = self.json_type(object, field);
                    rows.push(format!("| `{}` | {kind} | {}{note} |", field.name, link_pages(&field.doc)));
                }
            }
        }
        rows
    }

    fn table(&mut self, object: &Object) -> String {
        format!("| field | type | description |\n| --- | --- | --- |\n{}", self.rows(object, "").join("\n"))
    }
}

/// Returns whether a command prints `object` at the top level.
fn has_commands(object: &Object) -> bool {
    OUTPUTS.iter().any(|output| output.2 == object.id)
}

/// Turns each path of a page, such as docs/runbook.md, into a link.
fn link_pages(doc: &str) -> String {
    let link = |word: &str| match word.strip_prefix("docs/").and_then(|rest| rest.split_once(".md")) {
        Some((page, rest)) => format!("[{page}](../{page}.md){rest}"),
        None => word.to_owned(),
    };
    doc.split(' ').map(link).collect::<Vec<_>>().join(" ")
}

#[test]
fn the_json_fields_match_their_page() {
    let objects = Objects::read();
    let mut page = Page { objects: &objects, nested: Vec::new() };
    let mut blocks = vec!["## Commands".to_owned()];
    for (commands, shape, id) in OUTPUTS {
        let (title, object) = (commands.join(", "), objects.get(id));
        let printed = match shape {
            Shape::One => "one object",
            Shape::List => "a list of objects",
            Shape::Stream => "one object per line, even with `-o json`",
        };
        blocks.push(format!("### {title}"));
        if Page::title(object) == title {
            blocks.extend([format!("The output is {printed}."), page.table(object)]);
        } else {
            blocks.push(format!("The output is {printed}, with the fields of {}.", Page::link(object)));
        }
    }
    blocks.push("## Nested objects".to_owned());
    let mut next = 0;
    while let Some(&object) = page.nested.get(next) {
        blocks.extend([format!("### {}", Page::title(object)), page.table(object)]);
        next += 1;
    }
    check_generated("docs/reference/metactl-json.md", "fields", &blocks.join("\n\n"));
}

#[test]
fn the_output_of_every_command_is_described() {
    let described: BTreeSet<&str> = OUTPUTS
        .iter()
        .flat_map(|output| output.0)
        .chain(&WITHOUT_STRUCT)
        .filter_map(|line| line.split("--").next().map(str::trim).filter(|command| !command.is_empty()))
        .collect();
    let pages = help::pages("metactl");
    let runnable = pages.iter().filter(|page| page.is_runnable());
    assert_eq!(described, runnable.filter_map(|page| page.command.strip_prefix("metactl ")).collect());
}

/// Goal: each command prints the struct that the page names for it. Method: run commands against a cluster, and
/// compare the shape and the field names of their output.
#[tokio::test]
async fn real_output_has_exactly_the_documented_fields() {
    const COMMANDS: &str = "region create --count 2 --wait; keyspace create names --range --at g --wait; \
        wait --for healthy; wait --for leader; status; doctor; top --once; member list; leader show; node list; \
        node show 1; plan drain 1; node cordon 1; node uncordon 1; node restarting 1 --cancel; region list; \
        region show 1; region set 1 --followers 0; why region 1; history region 1; history region --at 0s 1; \
        region migrate 1 --wait; wait --for idle; region unpin 1; region retry 1; events; keyspace list; keyspace show names; \
        keyspace locate names ada; keyspace set names --weight 50; keyspace split names --at s --wait; \
        keyspace advise; route list; balance show; balance off; rebalance --dry-run; failover show; \
        failover pause --for 1m; failover resume; maintenance off; fencing show; log-level; fsck; \
        region drop 2 --yes; keyspace drop names --yes";
    let cluster = Cluster::steady().replicas(1).datanodes(2).start().await;
    cluster.connected(&[1, 2]).await;
    cluster.create_regions(1, None).await;
    cluster.all_writable(1, Duration::from_secs(30)).await;
    let objects = Objects::read();
    for line in COMMANDS.split("; ") {
        let outputs =
            OUTPUTS.iter().flat_map(|(commands, shape, id)| commands.iter().map(move |it| (it, shape, id)));
        let matching = outputs.filter(|(command, ..)| line.starts_with(**command));
        let (_, shape, id) = matching.max_by_key(|(command, ..)| command.len()).unwrap();
        let output = on(&cluster, &format!("{line} -o json")).await.document();
        assert_eq!(output.is_array(), *shape == Shape::List, "{line}: {output}");
        objects.compare(objects.get(id), &output, line);
    }
}
