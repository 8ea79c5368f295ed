//! The rules of ARCHITECTURE.md, as tests. Each one says on failure why the rule is there.
//!
//! Method throughout: the manifests as cargo reads them, and the text of the source files without their comments.

// A test fails by panicking.
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// All directories with sources.
pub const EVERYWHERE: [&str; 10] =
    ["proto", "tls", "trace", "settings", "metasrv", "client", "datanode", "tests", "proof", "sim"];

/// A source file: its path from the top of the repository, and its text.
pub struct Source {
    pub path: String,
    pub text: String,
}

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ is in the repository").to_owned()
}

/// Every Rust file below these directories, in order.
pub fn sources(directories: &[&str]) -> Vec<Source> {
    let top = top();
    let mut pending: Vec<PathBuf> = directories.iter().map(|directory| top.join(directory)).collect();
    let mut found = Vec::new();
    while let Some(directory) = pending.pop() {
        let entries = std::fs::read_dir(&directory)
            .unwrap_or_else(|error| panic!("{} cannot be listed: {error}", directory.display()));
        for entry in entries {
            let path = entry.expect("a directory entry").path();
            if path.is_dir() {
                // Generated code is nobody's to read or to split.
                if path.file_name().is_none_or(|name| name != "target" && name != "generated") {
                    pending.push(path);
                }
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let relative = path.strip_prefix(&top).expect("below the top").to_string_lossy().into_owned();
                // A file that an editor is just replacing is no violation.
                let Ok(text) = std::fs::read_to_string(&path) else { continue };
                found.push(Source { path: relative, text });
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(!found.is_empty(), "no sources found below {directories:?}: this test would prove nothing");
    found
}

/// The lines of code before the file's own tests, with their numbers and without line comments.
pub fn code(source: &Source) -> impl Iterator<Item = (usize, &str)> {
    let lines: Vec<&str> = source.text.lines().collect();
    let begins_tests = |at: &usize| {
        let mut next = lines.iter().skip(*at).skip_while(|line| line.trim_start().starts_with("#["));
        lines[*at].trim() == "#[cfg(test)]"
            && next.next().is_some_and(|line| line.trim_start().starts_with("mod "))
    };
    let end = (0..lines.len()).find(begins_tests).unwrap_or(lines.len());
    let code = lines.into_iter().take(end).enumerate();
    code.map(|(index, line)| (index + 1, line.split("//").next().unwrap_or_default()))
}

/// Whether `word` stands in `line` as a word of its own.
fn mentions(line: &str, word: &str) -> bool {
    let is_part = |character: Option<char>| character.is_some_and(|c| c.is_alphanumeric() || c == '_');
    line.match_indices(word).any(|(at, _)| {
        !is_part(line[..at].chars().next_back()) && !is_part(line[at + word.len()..].chars().next())
    })
}

/// The dependencies of each package of the workspace, by the kind that Cargo gives them.
fn dependencies(kind: Kind) -> BTreeMap<String, BTreeSet<String>> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(["metadata", "--offline", "--no-deps", "--format-version", "1"])
        .current_dir(top())
        .output()
        .expect("cargo metadata runs");
    assert!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo metadata prints JSON");
    let packages = metadata["packages"].as_array().expect("a list of packages");
    packages
        .iter()
        .map(|package| {
            let of_kind = package["dependencies"]
                .as_array()
                .expect("a list of dependencies")
                .iter()
                .filter(|dependency| dependency["kind"].as_str() == kind.name())
                .map(|dependency| dependency["name"].as_str().expect("a name").to_owned())
                .collect();
            (package["name"].as_str().expect("a name").to_owned(), of_kind)
        })
        .collect()
}

enum Kind {
    Normal,
    Build,
    Dev,
}

impl Kind {
    fn name(&self) -> Option<&'static str> {
        match self {
            Kind::Normal => None,
            Kind::Build => Some("build"),
            Kind::Dev => Some("dev"),
        }
    }
}

pub fn report(violations: Vec<String>, why: &str) {
    assert!(violations.is_empty(), "{why}\n  {}", violations.join("\n  "));
}

/// Goal: the core stays pure.
#[test]
fn the_core_depends_on_nothing() {
    for kind in [Kind::Normal, Kind::Build] {
        let of_core = dependencies(kind).remove("metasrv-core").expect("metasrv-core is in the workspace");
        report(
            of_core.into_iter().collect(),
            "metasrv-core has dependencies. What is decided there runs unchanged in the server, in the simulation and \
             in the model checker; a runtime, a clock or a hash map with random order would make their runs differ:",
        );
    }
    let for_tests = dependencies(Kind::Dev).remove("metasrv-core").expect("metasrv-core is in the workspace");
    let allowed = BTreeSet::from(["proptest".to_owned()]);
    report(
        for_tests.difference(&allowed).cloned().collect(),
        "metasrv-core's tests use more than proptest. A test of the core that needs a runtime tests something else:",
    );
}

/// The crates of the server, and the others of them that each may use. Only tools use the client: a replica that
/// calls replicas through it builds cycles of waiting that no deadline explains.
const SERVER_CRATES: [(&str, &str); 10] = [
    ("metasrv-base", ""),
    ("metasrv-store", "base"),
    ("metasrv-leader", "store base"),
    ("metasrv-control", "leader store base"),
    ("metasrv-report", "base"),
    ("metasrv-console", "report base"),
    ("metasrv-server", "control leader console report store base"),
    ("metasrv-playground", "console report base client"),
    ("metasrv-ctl", "playground console report store base client"),
    ("metasrv", "ctl playground server store base"),
];

/// The crates outside the server, and the workspace crates that each may use. The prefix `metasrv-` is omitted.
///
/// The simulation does not use `metasrv`, so an edit in a command-line crate does not recompile it. The system tests use neither
/// the leader, the console nor the sidecar, not even through another crate. Those that must are in `metasrv-linked-tests`.
const OTHER_CRATES: [(&str, &str); 24] = [
    ("metasrv-proto", ""),
    ("metasrv-core", ""),
    ("metasrv-tls", ""),
    ("metasrv-trace", ""),
    ("metasrv-settings", ""),
    ("metasrv-client", "proto core tls trace"),
    ("datanode", "proto core client trace settings"),
    ("datanode-postgres", "tls datanode"),
    ("datanode-object", "proto core datanode"),
    ("datanode-sidecar", "proto core client datanode"),
    ("datanode-reference", "proto core client tls trace settings datanode datanode-object datanode-sidecar"),
    ("metasrv-fakes", "proto"),
    ("metasrv-features", "core leader metasrv datanode datanode-reference bench chaos proof sim"),
    (
        "metasrv-tests",
        "proto core client tls settings base store report datanode datanode-object datanode-postgres",
    ),
    (
        "metasrv-linked-tests",
        "tests proto core client tls base store leader console sim metasrv datanode datanode-object datanode-postgres",
    ),
    ("metasrv-sim", "proto core client tls base store server datanode datanode-object datanode-reference"),
    (
        "metasrv-bench",
        "tests proto core client tls base store server metasrv datanode datanode-object datanode-postgres",
    ),
    ("metasrv-chaos", "tests proto core client tls store datanode datanode-postgres"),
    ("accounts", "datanode datanode-postgres"),
    ("embed", "datanode"),
    ("heartbeat-handler", "datanode metasrv"),
    ("queue", "datanode embed"),
    ("metasrv-core-proof", ""),
    ("metasrv-proof", "core-proof"),
];

/// Goal: the direction of dependencies between the crates.
#[test]
fn crates_depend_in_one_direction() {
    let mut allowed = BTreeMap::from(OTHER_CRATES.map(|(package, uses)| (package, uses.to_owned())));
    allowed.extend(
        SERVER_CRATES.map(|(package, uses)| (package, format!("core proto tls trace settings {uses}"))),
    );
    let mut violations = Vec::new();
    for kind in [Kind::Normal, Kind::Build, Kind::Dev] {
        let is_dev = matches!(kind, Kind::Dev);
        let all = dependencies(kind);
        let ours: BTreeSet<&String> = all.keys().collect();
        for (package, uses) in &all {
            let Some(allowed) = allowed.get(package.as_str()) else {
                violations.push(format!("{package} is new: say here what it may depend on"));
                continue;
            };
            for used in uses.iter().filter(|used| ours.contains(used)) {
                let name = used.trim_start_matches("metasrv-");
                if !(allowed.split(' ').any(|it| it == name) || is_dev && used == "metasrv-fakes") {
                    violations.push(format!("{package} -> {used}"));
                }
            }
        }
    }
    report(
        violations,
        "a dependency against the direction proto <- client <- datanode, core <- metasrv and datanode. Server and \
         datanode know each other by the protocol alone, or a datanode in another language is second class; proto \
         and core do not know each other, or the wire dictates how we think:",
    );
}

/// Returns the lines that a shell script prints at the top of the repository.
fn lines(script: &str) -> BTreeSet<String> {
    let output = Command::new("sh").args(["-c", script]).current_dir(top()).output().expect("sh runs");
    assert!(!output.stdout.is_empty(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| line.replace(" (*)", "")).collect()
}

/// Returns each package of a build with its features.
fn features(selection: &str) -> BTreeSet<String> {
    lines(&format!("{} tree --offline --prefix none -f '{{p}} {{f}}' {selection}", env!("CARGO")))
}

/// Goal: `make test` builds every test that its filter admits. It and `make check` build dependencies that `make test-all` can reuse.
#[test]
fn the_quick_tier_builds_a_part_of_the_whole() {
    assert_eq!(
        lines(r"sed -n 's/^mod \(.*\);/\1/p' tests/tests/system_quick.rs"),
        lines(
            r"grep -m1 -F 'binary(/^system(_quick)?$/)' .config/nextest.toml | sed 's/.*(//; s/).*//' | tr '|' '\n'"
        ),
    );
    let quick = "$(sh tools/run-tests.sh --targets | sed 's/ --lib.*//')";
    // `cargo tree` prints a build dependency only once if a test uses it too, so the second comparison leaves those out.
    for (selection, whole) in
        [(quick, "--workspace"), ("-p metasrv-features -e no-build", "--workspace -e no-build")]
    {
        report(
            features(selection).difference(&features(whole)).cloned().collect(),
            "these have fewer features in `make test` or `make check`, so they are compiled twice. Enable the rest in \
             tests/features/Cargo.toml:",
        );
    }
}

/// Goal: no installed or packaged program can disable a safety rule. Method: list the features of a build without tests. The
/// test build is the control, also for the script with which `make package` and `make test-install` check their programs.
#[test]
fn only_a_test_build_can_disable_a_rule() {
    let with = |selection: &str, feature: &str| -> Vec<String> {
        let has_it = |line: &String| line.contains(feature) && !line.starts_with("metasrv-core-proof ");
        features(selection).into_iter().filter(has_it).collect()
    };
    for feature in ["mutations", "failpoints"] {
        assert!(!with("--workspace", feature).is_empty(), "the test build lacks {feature}");
        // Fewer packages never have more features.
        let shipped = "--workspace --edges no-dev --features metasrv/otlp,datanode-reference/otlp";
        report(with(shipped, feature), "a shipped program has a feature that is only for tests:");
    }
    for (program, switches) in [("metasrv", 2), ("datanode", 3)] {
        let mut script = Command::new("sh");
        script.arg(top().join("tools/check-shipped.sh")).arg(metasrv_tests::binaries::binary(program));
        let output = script.output().expect("sh runs");
        let found = String::from_utf8_lossy(&output.stderr).matches("is a test build").count();
        assert!(!output.status.success() && found == switches, "{output:?}");
    }
}

/// Goal: etcd can be replaced, and what we learned about it stands in one place.
#[test]
fn only_the_etcd_module_names_its_client() {
    let mut violations = Vec::new();
    for source in sources(&["proto", "tls", "trace", "settings", "metasrv", "client", "datanode"]) {
        if source.path.starts_with("metasrv/store/src/etcd/") {
            continue;
        }
        for (number, line) in code(&source) {
            if mentions(line, "etcd_client") {
                violations.push(format!("{}:{number}: {}", source.path, line.trim()));
            }
        }
    }
    report(
        violations,
        "etcd's client is named outside metasrv/store/src/etcd/. It has no deadlines, no retries and other traps of its \
         own; they are handled once, behind the Store trait and the election:",
    );
    for kind in [Kind::Normal, Kind::Dev] {
        let users: Vec<_> = dependencies(kind)
            .into_iter()
            .filter(|(package, uses)| package != "metasrv-store" && uses.contains("etcd-client"))
            .map(|(package, _)| package)
            .collect();
        report(users, "a package other than metasrv-store depends on etcd-client:");
    }
}

/// Goal: the same input gives the same output, always.
#[test]
fn the_core_is_deterministic() {
    let banned = [
        ("Instant", "time is an argument"),
        ("SystemTime", "time is an argument"),
        ("HashMap", "its order is random; use BTreeMap"),
        ("HashSet", "its order is random; use BTreeSet"),
        ("RandomState", "a hidden source of randomness"),
        ("rand", "randomness is a number that is handed in"),
        ("thread", "the core neither waits nor runs beside itself"),
        ("async", "the core does not wait"),
        ("await", "the core does not wait"),
        ("println", "output is the shell's"),
        ("eprintln", "output is the shell's"),
        ("unsafe", "nothing here needs it"),
    ];
    let mut violations = Vec::new();
    for source in sources(&["metasrv/core/src"]) {
        for (number, line) in code(&source) {
            for (word, why) in banned {
                if mentions(line, word) {
                    violations.push(format!("{}:{number}: {word} ({why}): {}", source.path, line.trim()));
                }
            }
        }
    }
    report(
        violations,
        "the core has something in it that differs from run to run. A failing seed of the simulation must fail \
         again, and the model must explore the code that runs:",
    );
}

/// Goal: a newcomer can read any file in one sitting.
#[test]
fn no_file_is_longer_than_seven_hundred_lines() {
    const LONGEST: usize = 700;
    let violations = sources(&EVERYWHERE)
        .iter()
        .map(|source| (source, source.text.lines().count()))
        .filter(|(_, lines)| *lines > LONGEST)
        .map(|(source, lines)| format!("{}: {lines} lines", source.path))
        .collect();
    report(
        violations,
        "files of more than 700 lines. Most hold more than one job; split them by the jobs, not by the lines:",
    );
}

/// Goal: a file begins with why it is there.
#[test]
fn every_file_begins_with_its_story() {
    let violations = sources(&EVERYWHERE)
        .iter()
        .filter(|source| !source.text.trim_start().starts_with("//!"))
        .map(|source| source.path.clone())
        .collect();
    report(violations, "these files do not begin with a module comment that says what they are for and why:");
}

/// Goal: nothing unfinished lands, whatever it is called.
#[test]
fn nothing_is_left_for_later() {
    let words = ["todo!", "unimplemented!", "TODO", "FIXME", "XXX"];
    let mut violations = Vec::new();
    for source in sources(&["proto", "tls", "trace", "settings", "metasrv", "client", "datanode"]) {
        for (index, line) in source.text.lines().enumerate() {
            if words.iter().any(|word| line.contains(word)) {
                violations.push(format!("{}:{}: {}", source.path, index + 1, line.trim()));
            }
        }
    }
    report(violations, "what is not built is not written; what is planned is an issue, not a comment:");
}
