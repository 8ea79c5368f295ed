//! Checks that imports point down inside the crates that have several layers. The compiler checks this between crates.
//!
//! Reads the sources without their comments and tests.

use std::collections::{BTreeMap, BTreeSet};

use crate::architecture::{Source, code, report, sources};

/// The layers of each directory, from the top down. Modules of one layer do not import each other. A type stands for
/// the module that exports it.
const LAYERS: [(&str, &[&str]); 6] = [
    (
        "metasrv/store/src",
        &["installation", "routes", "lineage mirror snapshot", "etcd", "schema", "dense_map store"],
    ),
    (
        "metasrv/leader/src",
        &[
            "testing",
            "takeover",
            "leader",
            "leases registrar reports",
            "keyspaces",
            "openings",
            "pacing quarantine routes",
            "fencing followers",
            "recovery",
            "nodes",
            "term",
            "channels crash_loops mailbox",
        ],
    ),
    (
        "metasrv/leader/src/nodes",
        &[
            "contact hot_regions lease_record names readiness walks",
            "NodeTable",
            "locked LockedNode",
            "node Node",
            "balance_history follower_reports labels liveness load process regions storage stored_lease write_health",
            "lease_key loads port throughput",
            "sparse",
        ],
    ),
    (
        "metasrv/control/src/context",
        &["view", "Context", "claims followers impairment pools settings storage_calls take_overs", "tasks"],
    ),
    (
        "metasrv/control/src",
        &["controller", "commands", "state", "schedulers", "monitors", "failover", "procedures", "context"],
    ),
    ("metasrv/server/src", &["server", "heartbeat", "election"]),
];

/// Returns the module of `directory` that a file belongs to, and the file's depth below that directory.
fn place<'a>(directory: &str, path: &'a str) -> Option<(&'a str, usize)> {
    let parts: Vec<&str> =
        path.strip_prefix(directory)?.strip_prefix('/')?.strip_suffix(".rs")?.split('/').collect();
    let depth = parts.iter().filter(|part| **part != "mod").count();
    Some((*parts.first()?, depth))
}

/// The modules that a file names by a path through `directory`.
fn named(directory: &str, source: &Source) -> BTreeSet<String> {
    let Some((_, depth)) = place(directory, &source.path) else { return BTreeSet::new() };
    let text: String = code(source).flat_map(|(_, line)| [line, "\n"]).collect();
    let mut names = BTreeSet::new();
    let module = directory.rsplit_once("/src").map_or("", |(_, module)| module).replace('/', "::");
    for top in [format!("crate{module}::"), "super::".repeat(depth)] {
        for (at, _) in text.match_indices(&top) {
            let before = text[..at].chars().next_back();
            if before.is_none_or(|before| !before.is_alphanumeric() && !matches!(before, '_' | ':')) {
                names.extend(first_names(&text[at + top.len()..]));
            }
        }
    }
    names
}

/// `a::b` begins with `a`, and `{a::b, c::{d, e}}` with `a` and `c`.
fn first_names(path: &str) -> Vec<String> {
    let name = |text: &str| -> String {
        text.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
    };
    let Some(list) = path.strip_prefix('{') else { return vec![name(path)] };
    let (mut names, mut begins, mut depth) = (Vec::new(), 0, 0_usize);
    for (at, character) in list.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                names.push(name(&list[begins..at]));
                begins = at + 1;
            }
            _ => {}
        }
        if character == '}' && depth == 0 && begins == at + 1 {
            break;
        }
    }
    names
}

/// Imports that do not point down, and modules that have no floor.
fn wrong(directory: &str, layers: &[&str], sources: &[Source]) -> Vec<String> {
    let floors: BTreeMap<&str, usize> = layers
        .iter()
        .enumerate()
        .flat_map(|(floor, modules)| modules.split(' ').map(move |module| (module, floor)))
        .collect();
    let mut wrong = Vec::new();
    for source in sources {
        let Some((module, _)) = place(directory, &source.path) else { continue };
        // Tests that stand beside the code in files of their own.
        if module == "lib" || module == "mod" || source.path.contains("tests") {
            continue;
        }
        let Some(floor) = floors.get(module) else {
            wrong.push(format!("{}: {module} is new: say here on which floor it stands", source.path));
            continue;
        };
        for used in named(directory, source) {
            if used != module && floors.get(used.as_str()).is_some_and(|below| below <= floor) {
                wrong.push(format!("{}: {module} -> {used}", source.path));
            }
        }
    }
    wrong
}

#[test]
fn every_import_points_down() {
    for (directory, layers) in LAYERS {
        // `sources` fails if it finds none.
        report(
            wrong(directory, layers, &sources(&[directory])),
            "these imports point up or sideways. Move what both modules need below both, or pass it down as an argument:",
        );
    }
}

/// Goal: an import in the wrong direction is found, however it is written. Method: one of each kind, and those that are none.
#[test]
fn an_import_that_points_up_is_found() {
    let found = |path: &str, text: &str| {
        let layers =
            ["playground server", "control", "leader", "mirror", "schema", "store", "metrics", "clock"];
        wrong(
            "metasrv/src",
            &layers,
            &[Source { path: format!("metasrv/src/{path}"), text: text.to_owned() }],
        )
        .len()
    };
    for (path, text) in [
        ("store/mod.rs", "use crate::leader::Leader;"),
        ("store/mod.rs", "use super::server;"),
        ("store/embedded/file.rs", "use super::super::super::control::Control;"),
        (
            "schema/keys.rs",
            "use crate::{\n    clock::wall_clock_ms,\n    mirror::{Mirror, state::State},\n};",
        ),
        ("clock.rs", "fn now() { crate::metrics::count() }"),
        ("playground/run.rs", "use crate::server::run;"),
        ("attic/mod.rs", ""),
    ] {
        assert_eq!(found(path, text), 1, "{path}: {text}");
    }
    for (path, text) in [
        ("leader/mod.rs", "use crate::store::Store;\nuse super::schema::keys::Keys;"),
        ("leader/term.rs", "use super::control_handle::BOUND;"),
        ("store/mod.rs", "// use crate::leader::Leader;"),
        ("store/mod.rs", "#[cfg(test)]\nmod tests {\n    use crate::leader::Leader;\n}"),
        ("store/mod.rs", "use othercrate::leader::Leader;"),
        ("lib.rs", "use crate::server;"),
    ] {
        assert_eq!(found(path, text), 0, "{path}: {text}");
    }
}

#[test]
fn a_part_of_a_node_imports_neither_the_node_nor_another_part() {
    let (directory, layers) = LAYERS[2];
    let found = |path: &str, text: &str| {
        wrong(directory, layers, &[Source { path: format!("{directory}/{path}"), text: text.to_owned() }])
            .len()
    };
    assert_eq!(found("labels.rs", "use super::process::Process;"), 1);
    assert_eq!(found("regions/moves.rs", "use crate::nodes::{Node, NodeTable};"), 2);
    assert_eq!(found("regions/moves.rs", "use super::Regions;\nuse crate::nodes::sparse::Sparse;"), 0);
}
