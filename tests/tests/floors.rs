//! Checks that imports point down inside the crates that have several layers. The compiler checks this between crates.
//!
//! Reads the sources without their comments and tests.

use std::collections::{BTreeMap, BTreeSet};

use crate::architecture::{Source, code, report, sources};

/// The layers of each crate, from the top down. Modules of one layer do not import each other.
const LAYERS: [(&str, &[&str]); 4] = [
    (
        "metasrv/store/src",
        &["installation", "routes", "mirror snapshot", "etcd", "schema", "dense_map store"],
    ),
    (
        "metasrv/leader/src",
        &[
            "testing",
            "takeover",
            "leader",
            "leases openings registrar reports",
            "keyspaces",
            "pacing quarantine routes",
            "fencing followers recovery",
            "nodes",
            "term",
            "channels crash_loops mailbox",
        ],
    ),
    (
        "metasrv/control/src",
        &["controller", "commands", "state", "schedulers", "monitors", "failover", "procedures", "context"],
    ),
    ("metasrv/server/src", &["server", "heartbeat", "election"]),
];

/// Returns the top-level module of a file, and the file's depth below the root of its crate.
fn place(path: &str) -> Option<(&str, usize)> {
    let parts: Vec<&str> = path.split_once("/src/")?.1.strip_suffix(".rs")?.split('/').collect();
    let depth = parts.iter().filter(|part| **part != "mod").count();
    Some((*parts.first()?, depth))
}

/// The modules that a file names by a path from the top of the crate.
fn named(source: &Source) -> BTreeSet<String> {
    let Some((_, depth)) = place(&source.path) else { return BTreeSet::new() };
    let text: String = code(source).flat_map(|(_, line)| [line, "\n"]).collect();
    let mut names = BTreeSet::new();
    for top in ["crate::".to_owned(), "super::".repeat(depth)] {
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
fn wrong(layers: &[&str], sources: &[Source]) -> Vec<String> {
    let floors: BTreeMap<&str, usize> = layers
        .iter()
        .enumerate()
        .flat_map(|(floor, modules)| modules.split(' ').map(move |module| (module, floor)))
        .collect();
    let mut wrong = Vec::new();
    for source in sources {
        let Some((module, _)) = place(&source.path) else { continue };
        // Tests that stand beside the code in files of their own.
        if module == "lib" || source.path.contains("tests") {
            continue;
        }
        let Some(floor) = floors.get(module) else {
            wrong.push(format!("{}: {module} is new: say here on which floor it stands", source.path));
            continue;
        };
        for used in named(source) {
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
            wrong(layers, &sources(&[directory])),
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
        wrong(&layers, &[Source { path: format!("metasrv/src/{path}"), text: text.to_owned() }]).len()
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
