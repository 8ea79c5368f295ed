//! The `--help` of every command of `metactl`, `metasrv` and `datanode`.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use metasrv_tests::binaries::Programs;
use metasrv_tests::metactl::{Run, run};
use tokio::process::Command;

const COLUMNS: usize = 80;

/// The words with which a page may start. Add the verb of a new command here.
const VERBS: &str = "Add Allow Announce Back Cancel Change Check Collect Compact Confirm Copy Create Delete Drop Explain Export \
    Free Get Inspect Install Kill Let List Manage Measure Merge Move Pause Print Probe Put Read Reclaim Release Remove Reopen Report Restart \
    Restore Resume Retry Return Roll Run Save Scan Serve Set Show Split Start Stop Store Switch Test Transfer Turn Validate \
    Verify Wait Warn Write";

/// Returns the help of every command of the three programs by command line, wrapped for `columns`.
async fn pages(programs: &Programs, columns: usize) -> BTreeMap<String, String> {
    let mut pages = BTreeMap::new();
    let mut pending: Vec<String> = ["metasrv", "metactl", "datanode"].map(str::to_owned).to_vec();
    while !pending.is_empty() {
        let runs = join_all(pending.iter().map(|line| help(programs, line.split(' '), columns))).await;
        for (line, ran) in std::mem::take(&mut pending).into_iter().zip(runs) {
            assert_eq!(ran.code, 0, "{line} --help: {ran:?}");
            pending.extend(subcommands(&ran.data).into_iter().map(|name| format!("{line} {name}")));
            pages.insert(line, ran.data);
        }
    }
    pages
}

/// Runs a command line with `--help` appended. The program exits with 2 if it rejects an earlier word.
async fn help<'a>(programs: &Programs, mut words: impl Iterator<Item = &'a str>, columns: usize) -> Run {
    let mut command = Command::new(programs.path(words.next().unwrap_or_default()));
    // The words after `--` belong to another program.
    command.args(words.take_while(|word| *word != "--")).arg("--help");
    command.env("COLUMNS", columns.to_string()).stdin(std::process::Stdio::null());
    run(command).await
}

/// The names below `Commands:`.
fn subcommands(page: &str) -> Vec<String> {
    let section = page.lines().skip_while(|line| *line != "Commands:").skip(1);
    let names = section.take_while(|line| !line.is_empty()).filter_map(|line| {
        // What goes on in the next line stands further in.
        line.strip_prefix("  ").filter(|line| !line.starts_with(' '))?.split(' ').next()
    });
    names.filter(|name| *name != "help").map(str::to_owned).collect()
}

/// Returns the command lines in the section `Example:` or `Examples:`, without comments and redirections.
fn examples(page: &str) -> Vec<String> {
    let section = page.replace("\\\n", " ");
    let section = section.lines().skip_while(|line| !["Example:", "Examples:"].contains(line)).skip(1);
    let command = |line: &str| {
        let start = ["metactl ", "metasrv ", "datanode "].iter().filter_map(|name| line.find(name)).min()?;
        let line = line.split_at(start).1;
        let end = [" #", " <", " >", " |", " &", ")\""].iter().filter_map(|mark| line.find(mark)).min();
        Some(line.split_at(end.unwrap_or(line.len())).0.trim().to_owned())
    };
    let lines = section.take_while(|line| line.is_empty() || line.starts_with(' '));
    lines.filter(|line| !line.trim().starts_with('#')).filter_map(command).collect()
}

/// Splits a command line at spaces outside quotes.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let parts = line.split(['\'', '"']).zip([false, true].into_iter().cycle());
    parts.flat_map(|(part, quoted)| if quoted { vec![part] } else { part.split_whitespace().collect() })
}

/// Goal: every page starts with a verb, fits a terminal, and has an example that its program accepts. Method: walk
/// all commands at 80 columns, and pass each example to its program, followed by `--help`.
#[tokio::test(flavor = "multi_thread")]
async fn every_page_starts_with_a_verb_wraps_and_has_an_example() {
    let programs = Programs::default();
    let pages = pages(&programs, COLUMNS).await;
    assert!(pages.len() > 80, "{:?}", pages.keys());
    let mut faults = Vec::new();
    for (command, page) in &pages {
        let first = page.split([' ', ',']).next().unwrap();
        if !VERBS.split_whitespace().any(|verb| verb == first) {
            faults.push(format!("{command}: starts with {first:?}"));
        }
        let examples = examples(page);
        let is_example = |line: &str| examples.iter().any(|example| line.contains(example));
        for line in page.lines().filter(|line| line.chars().count() > COLUMNS && !is_example(line)) {
            faults.push(format!("{command}: too wide: {line}"));
        }
        if examples.is_empty() {
            faults.push(format!("{command}: has no example"));
        }
        for example in &examples {
            let ran = help(&programs, words(example), COLUMNS).await;
            if ran.code != 0 {
                faults.push(format!("{command}: `{example}` is rejected: {}", ran.said));
            }
        }
        let has_shared_parts = page.contains("--tls-certificate <FILE>") && page.contains("Exit codes:");
        if command.starts_with("metactl") && has_shared_parts != (command == "metactl") {
            faults.push(format!("{command}: only the top page has the shared flags and the exit codes"));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    for wrong in ["metactl status --no-such-flag", "metactl node list --output yaml"] {
        assert_eq!(help(&programs, words(wrong), COLUMNS).await.code, 2, "`--help` must not hide an error");
    }
}
