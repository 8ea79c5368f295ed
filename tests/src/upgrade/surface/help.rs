//! Commands and flags, as each program's own help has them.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use tokio::process::Command;

use crate::binaries::Programs;
use crate::metactl::{Run, run};

/// Before what a command cannot be without.
pub const NEEDS: &str = "needs no more than: ";

/// Command lines that together use every flag that all commands of `metactl` share. Only the top page lists
/// those flags, so each subcommand must prove that it accepts them.
const SHARED_FLAGS: [&str; 4] = [
    "--output json --metasrv 127.0.0.1:1 --timeout 1s --tls-ca a --tls-certificate b --tls-key c",
    "--output jsonl",
    "--output table",
    "-o wide",
];

/// Commands, their arguments and flags, what a flag takes, and the variables that stand for flags.
pub async fn commands(programs: &Programs) -> BTreeSet<String> {
    let pages = pages(programs, 100).await;
    let is_probed =
        |item: &String| item.split(' ').any(|word| word.starts_with("--") && SHARED_FLAGS[0].contains(word));
    let shared: Vec<String> = options(&pages["metactl"]).into_iter().filter(is_probed).collect();
    let mut items = BTreeSet::new();
    for (line, page) in &pages {
        let mut options = options(page);
        if line.starts_with("metactl ") && accepts_shared_flags(programs, line).await {
            options.extend(shared.iter().cloned());
        }
        items.insert(line.clone());
        items.extend(options.into_iter().map(|option| format!("{line} {option}")));
    }
    items
}

/// Returns the help of every command of the three programs by command line, wrapped for `columns`.
pub async fn pages(programs: &Programs, columns: usize) -> BTreeMap<String, String> {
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
pub async fn help<'a>(programs: &Programs, mut words: impl Iterator<Item = &'a str>, columns: usize) -> Run {
    let mut command = Command::new(programs.path(words.next().unwrap_or_default()));
    // The words after `--` belong to another program.
    command.args(words.take_while(|word| *word != "--")).arg("--help");
    command.env("COLUMNS", columns.to_string()).stdin(std::process::Stdio::null());
    run(command).await
}

async fn accepts_shared_flags(programs: &Programs, line: &str) -> bool {
    let runs = SHARED_FLAGS.iter().map(|flags| help(programs, line.split(' ').chain(flags.split(' ')), 100));
    join_all(runs).await.iter().all(|ran| ran.code == 0)
}

/// Joins the lines of each wrapped description.
fn unwrapped(page: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for line in page.lines() {
        let text = line.trim();
        // A flag is indented by at most six spaces, and its description by more.
        let continues = line.starts_with("       ") && !text.starts_with("- ") && text != "Possible values:";
        match lines.last_mut().filter(|_| continues && !text.is_empty()) {
            Some(last) => {
                // Two spaces end the name of a flag.
                last.push_str(if last.trim().contains("  ") { " " } else { "  " });
                last.push_str(text);
            }
            None if text.is_empty() => {}
            None => lines.push(line.to_owned()),
        }
    }
    lines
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

/// Everything else that the page tells: `--count VALUE`, `--output takes json`, `METACTL_METASRV for --metasrv`, `argument 1`, and
/// what may not be left out.
fn options(page: &str) -> BTreeSet<String> {
    let mut items = BTreeSet::from([format!("{NEEDS}{}", needed(page).join(" "))]);
    // The flag or the argument that a line belongs to, and whether its values are listed now.
    let (mut of, mut arguments, mut lists_values) = (String::new(), 0, false);
    for line in unwrapped(page) {
        let text = line.trim();
        let begins = line.strip_prefix("  ").unwrap_or_default();
        if begins.starts_with(['<', '[']) {
            arguments += 1;
            (of, lists_values) = (format!("argument {arguments}"), false);
            items.insert(of.clone());
        } else if line.starts_with("  ") && text.starts_with('-') && !text.starts_with("- ") {
            let named = text.split("  ").next().unwrap_or_default();
            let long = named.split(", ").last().unwrap_or_default();
            let name = long.split(' ').next().unwrap_or_default();
            (of, lists_values) = (name.to_owned(), false);
            items.insert(if long.contains(' ') { format!("{name} VALUE") } else { name.to_owned() });
            items.extend(named.split_once(", ").map(|(short, _)| format!("{short} for {name}")));
        }
        if let Some(variable) = text.split_once("[env: ").and_then(|(_, rest)| rest.split(['=', ']']).next())
        {
            items.insert(format!("{variable} for {of}"));
        }
        if let Some((_, values)) = text.split_once("[possible values: ") {
            let values = values.split(']').next().unwrap_or_default();
            items.extend(values.split(", ").map(|value| format!("{of} takes {value}")));
        }
        lists_values |= text == "Possible values:";
        if let Some(value) = text.strip_prefix("- ").filter(|_| lists_values) {
            items.insert(format!("{of} takes {}", value.split(':').next().unwrap_or_default()));
        }
    }
    items
}

/// What the page's first line of usage does not put in brackets.
fn needed(page: &str) -> Vec<String> {
    let usage = page.lines().find_map(|line| line.strip_prefix("Usage: ")).unwrap_or_default();
    let is_needed = |word: &&str| word.starts_with("--") || word.starts_with('<') && *word != "<COMMAND>";
    let mut words = usage.split(' ').filter(is_needed).peekable();
    let mut needed = Vec::new();
    while let Some(word) = words.next() {
        if word.starts_with("--") {
            needed.push(word.to_owned());
            words.next_if(|value| value.starts_with('<'));
        } else {
            needed.push("ARGUMENT".to_owned());
        }
    }
    needed
}
