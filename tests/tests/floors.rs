//! The floors of `metasrv/src`: every import points down. Whoever changes a module looks at those above it, and a module is understood, and
//! tested, with those below it alone.
//!
//! Method: the text of the sources without comments and tests, whose imports are their own.

use std::collections::{BTreeMap, BTreeSet};

use crate::architecture::{Source, code, report, sources};

/// From the roof to the ground. Modules of one line do not import each other. `metactl` and `main` stand beside the house.
const FLOORS: &[&str] = &[
    "command",
    "playground server",
    "console",
    "heartbeat report",
    "election",
    "control",
    "leader",
    "installation",
    "routes",
    "mirror snapshot",
    "etcd",
    "schema",
    "store",
    "mailbox limits",
    "wire peer authorization",
    "http logging",
    "faults config",
    "metrics",
    "conditions certificates clock actor words",
    "durable",
];

/// What stands beside it.
const BESIDE: [&str; 3] = ["lib", "main", "metactl"];

/// The module that a file is part of, and how many modules it stands below the top of the crate.
fn place(path: &str) -> Option<(&str, usize)> {
    let parts: Vec<&str> = path.strip_prefix("metasrv/src/")?.strip_suffix(".rs")?.split('/').collect();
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
fn wrong(sources: &[Source]) -> Vec<String> {
    let floors: BTreeMap<&str, usize> = FLOORS
        .iter()
        .enumerate()
        .flat_map(|(floor, modules)| modules.split(' ').map(move |module| (module, floor)))
        .collect();
    let mut wrong = Vec::new();
    for source in sources {
        let Some((module, _)) = place(&source.path) else { continue };
        // Tests that stand beside the code in files of their own.
        if BESIDE.contains(&module) || source.path.contains("tests") {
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
    report(
        wrong(&sources(&["metasrv/src"])),
        "imports that point up, or beside. What both need belongs below both; what only the upper one knows is handed down to the lower one:",
    );
}

/// Goal: an import in the wrong direction is found, however it is written. Method: one of each kind, and those that are none.
#[test]
fn an_import_that_points_up_is_found() {
    let found = |path: &str, text: &str| {
        wrong(&[Source { path: format!("metasrv/src/{path}"), text: text.to_owned() }]).len()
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
        ("metactl/main.rs", "use crate::server;"),
    ] {
        assert_eq!(found(path, text), 0, "{path}: {text}");
    }
}
