//! The documentation says what is. What can be compared with the code is compared here.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use metasrv_tests::binaries::binary;

use crate::architecture::{EVERYWHERE, Source, sources};

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(top().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the paths of all files in the repository, relative to it. Skips build output and caches.
fn all_files() -> BTreeSet<String> {
    const SKIPPED: [&str; 5] = ["target", ".git", "__pycache__", ".mypy_cache", ".ruff_cache"];
    let mut found = BTreeSet::new();
    let mut pending = vec![top()];
    while let Some(folder) = pending.pop() {
        for entry in std::fs::read_dir(&folder).unwrap().flatten() {
            if SKIPPED.iter().any(|name| entry.file_name() == *name) {
                continue;
            }
            if entry.file_type().unwrap().is_dir() {
                pending.push(entry.path());
            } else {
                found.insert(entry.path().strip_prefix(top()).unwrap().to_string_lossy().into_owned());
            }
        }
    }
    found
}

/// Returns the paths of the Markdown files that begin with `prefix`.
fn pages(prefix: &str) -> Vec<String> {
    all_files().into_iter().filter(|path| path.starts_with(prefix) && path.ends_with(".md")).collect()
}

/// Returns the lines of a page that are outside fenced code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut open: Option<&str> = None;
    text.lines().filter(move |line| {
        let line = line.trim();
        let (fence, rest) = line.split_at(line.find(|c| c != '`' && c != '~').unwrap_or(line.len()));
        match open {
            Some(opening) if fence.starts_with(opening) && rest.is_empty() => open = None,
            Some(_) => {}
            None if fence.len() >= 3 && !rest.contains('`') => open = Some(fence),
            None => return true,
        }
        false
    })
}

/// Returns the targets of a page's links, except for those in code and those to other sites.
fn links(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for line in prose(text) {
        // An odd number of backticks belongs to a code span that continues on another line.
        let has_whole_spans = line.matches('`').count().is_multiple_of(2);
        let line: String =
            if has_whole_spans { line.split('`').step_by(2).collect() } else { line.to_owned() };
        let targets = line.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next());
        found.extend(targets.filter(|target| !target.contains("://")).map(str::to_owned));
    }
    found
}

/// Returns the anchors of a page's headings, as GitHub forms them.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for heading in prose(text).filter(|line| line.starts_with('#')) {
        let words = heading.trim_start_matches('#').trim().to_lowercase();
        let plain = words.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "").replace(' ', "-");
        let (mut anchor, mut repeats) = (plain.clone(), 0);
        while !found.insert(anchor) {
            repeats += 1;
            anchor = format!("{plain}-{repeats}");
        }
    }
    found
}

/// Returns whether `file` exists, and has a heading with this anchor unless the anchor is empty.
fn exists(file: &Path, anchor: &str) -> bool {
    file.exists()
        && (anchor.is_empty()
            || std::fs::read_to_string(file).is_ok_and(|text| anchors(&text).contains(anchor)))
}

/// What stands between backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The names of all functions in files that have tests.
fn functions_of_tests() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for Source { text, .. } in sources(&EVERYWHERE) {
        if ["#[test]", "tokio::test", "proptest!"].iter().any(|mark| text.contains(mark)) {
            let names =
                text.split("fn ").skip(1).filter_map(|rest| rest.split_once('(')).map(|(name, _)| name);
            found.extend(names.map(str::to_owned));
        }
    }
    found
}

/// Goal: the table of behaviours in tests/behaviours.md names tests that exist, and each row names at least one.
/// Method: every name in the last columns is a function in a file with tests.
#[test]
fn every_behaviour_has_a_test_that_exists() {
    let page = read("tests/behaviours.md");
    let functions = functions_of_tests();
    let mut rows = 0;
    let mut wrong = Vec::new();
    for row in page.lines().filter(|line| line.starts_with('|') && !line.starts_with("| ---")) {
        let Some(tests) = row.trim_end_matches('|').rsplit('|').next() else { continue };
        if tests.trim() == "test" {
            continue;
        }
        rows += 1;
        let names: Vec<_> = quoted(tests).collect();
        if names.is_empty() {
            wrong.push(format!("no test: {row}"));
        }
        wrong.extend(
            names
                .iter()
                .filter(|name| !functions.contains(**name))
                .map(|name| format!("{name} does not exist")),
        );
    }
    assert!(rows >= 25, "the tables of the design have more than {rows} rows");
    assert!(wrong.is_empty(), "tests/behaviours.md:\n{}", wrong.join("\n"));
}

/// Goal: the configuration file to begin with works. Method: `config check`.
#[test]
fn the_sample_configuration_is_valid() {
    let file = top().join("deploy/metasrv.toml");
    let output = Command::new(binary("metasrv"))
        .args(["config", "check", "--allow-plaintext", "--config"])
        .arg(file)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Goal: no page points to a file or a heading that is not there. Method: every relative link of every page.
#[test]
fn every_link_between_pages_leads_somewhere() {
    let mut broken = Vec::new();
    for page in pages("") {
        let path = top().join(&page);
        for target in links(&read(&page)) {
            let (file, anchor) = target.split_once('#').unwrap_or((&target, ""));
            let file = if file.is_empty() { path.clone() } else { path.parent().unwrap().join(file) };
            if !exists(&file, anchor) {
                broken.push(format!("{page} -> {target}"));
            }
        }
    }
    assert!(broken.is_empty(), "these links lead nowhere:\n{}", broken.join("\n"));
}

#[test]
fn code_has_neither_links_nor_headings() {
    let page = "# A `b_c`!\n[x](one.md#a) `y[0](z)` [`x`](two.md) [x](https://example.org)\n\
                ````sh\n# comment\n```\nf[0](x)\n````\n## A b_c\n![x](three.png \"title\")\n";
    assert_eq!(links(page), ["one.md#a", "two.md", "three.png"]);
    assert_eq!(Vec::from_iter(anchors(page)), ["a-b_c", "a-b_c-1"]);
}

/// Returns the path and the anchor of each page in a folder `docs` that `text` names. The anchor may be empty.
/// The name `PAGE.md` is a placeholder, and is skipped.
fn named_pages(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"_-./#".contains(c));
    // A word that begins with two slashes is the rest of a URL.
    words.filter(|word| word.contains("docs/") && !word.starts_with("//")).filter_map(|word| {
        // The Debian package installs the manual in this folder.
        let word = word.trim_start_matches("/usr/share/doc/metasrv").trim_matches(['.', '/', '#']);
        let (path, anchor) = word.split_once('#').unwrap_or((word, ""));
        (path.ends_with(".md") && !path.ends_with("/PAGE.md")).then_some((path, anchor))
    })
}

/// Goal: messages, comments, alerts and deployment files name pages and headings that exist.
/// Method: every text file that is not a page. A path may be relative to any folder above that file.
#[test]
fn every_page_that_other_files_name_exists() {
    let (mut named, mut broken) = (0, BTreeSet::new());
    for file in all_files().iter().filter(|file| !file.ends_with(".md")) {
        let Ok(text) = std::fs::read_to_string(top().join(file)) else { continue };
        for (page, anchor) in named_pages(&text) {
            named += 1;
            if !Path::new(file)
                .ancestors()
                .skip(1)
                .any(|folder| exists(&top().join(folder).join(page), anchor))
            {
                broken.insert(format!("{file} -> {page}#{anchor}").trim_end_matches('#').to_owned());
            }
        }
    }
    assert!(named >= 60, "only {named} references were found, but the alert rules alone have more");
    assert!(broken.is_empty(), "these pages or headings do not exist: {broken:#?}");
}

/// Goal: a reader can find every page, and the site includes it. Method: the links of the index against the pages in its folders.
#[test]
fn the_index_links_to_every_page() {
    let index = "docs/README.md";
    let to_path = |target: &String| format!("docs/{}", target.split('#').next().unwrap_or_default());
    let linked: BTreeSet<String> = links(&read(index)).iter().map(to_path).collect();
    let mut missing = pages("docs/");
    missing.retain(|page| page != index && !linked.contains(page));
    assert!(missing.is_empty(), "{index} has no link to {missing:#?}");
}

/// Goal: ARCHITECTURE.md names files that exist. Method: everything in backticks that looks like a path of a source.
#[test]
fn the_map_names_files_that_exist() {
    let page = read("ARCHITECTURE.md");
    let mut missing = Vec::new();
    for name in quoted(&page).filter(|name| name.ends_with(".rs") || name.ends_with('/')) {
        if name.contains(' ') || name.starts_with('/') {
            continue;
        }
        if !top().join(name).exists() {
            missing.push(name.to_owned());
        }
    }
    assert!(missing.is_empty(), "ARCHITECTURE.md names what is not there: {missing:?}");
}
