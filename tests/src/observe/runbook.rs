//! The runbook: an entry page with a heading for each alert, and topic pages with each alert's full entry.

use std::collections::BTreeMap;

/// The entry page. An alert links to this path, with its own name in lower case as the anchor.
pub const PAGE: &str = "docs/runbook.md";

/// The headings of an entry, in their order.
const PARTS: [&str; 3] = ["Impact", "Check", "Fix"];

/// The beginnings of the commands that may appear under "Check". None of them changes anything.
const READ_ONLY: &[&str] = &[
    "docker compose ps",
    "etcdctl alarm list",
    "etcdctl endpoint ",
    "kubectl -n metasrv get ",
    "kubectl -n metasrv rollout status ",
    "metactl balance show",
    "metactl doctor",
    "metactl events",
    "metactl failover show",
    "metactl keyspace advise",
    "metactl leader show",
    "metactl logs",
    "metactl member list",
    "metactl node list",
    "metactl procedure list",
    "metactl region list",
    "metactl status",
    "metactl top",
    "metasrv health",
    "openssl x509 -noout ",
    "systemctl status ",
    "top ",
];

/// Returns the title and text of each section with a heading of this level, in the order of the text.
///
/// A section ends at the next heading of the same or a higher level.
pub fn sections(text: &str, level: usize) -> Vec<(&str, &str)> {
    let mark = format!("\n{} ", "#".repeat(level));
    let mut found = Vec::new();
    for section in text.split(mark.as_str()).skip(1) {
        let ends = (2..level).filter_map(|higher| section.find(&format!("\n{} ", "#".repeat(higher))));
        let section = &section[..ends.min().unwrap_or(section.len())];
        found.push(section.split_at(section.find('\n').unwrap_or(section.len())));
    }
    found
}

/// Returns the topic page that each alert's section of the entry page links to, by the name of the alert.
///
/// The page is `None` unless the section has some text, followed by a link to the alert's own anchor.
pub fn topic_pages(entry_page: &str) -> BTreeMap<&str, Option<&str>> {
    let mut pages = BTreeMap::new();
    for (title, text) in sections(entry_page, 3) {
        let link = text.split_once(&format!("#{})", title.to_lowercase())).map(|(before, _)| before);
        let link = link.filter(|before| !before.trim_start().starts_with('['));
        pages.insert(title, link.and_then(|before| before.rsplit_once("](")).map(|(_, page)| page));
    }
    pages
}

/// Returns what is wrong with the full entry of an alert.
pub fn findings(title: &str, entry: &str) -> Vec<String> {
    let parts = sections(entry, 3);
    if !parts.iter().map(|(heading, _)| *heading).eq(PARTS) {
        return vec![format!("{title}: the headings must be {PARTS:?}")];
    }
    let mut found = Vec::new();
    if !entry.trim_start().starts_with("Fires ") {
        found.push(format!("{title}: the entry does not begin with when the alert fires"));
    }
    for (heading, _) in parts.iter().filter(|(_, text)| text.trim().is_empty()) {
        found.push(format!("{title}: {heading} is empty"));
    }
    let checks = commands(parts[1].1);
    if checks.is_empty() {
        found.push(format!("{title}: there is nothing to type"));
    }
    for check in checks.iter().filter(|check| !READ_ONLY.iter().any(|start| check.starts_with(start))) {
        found.push(format!("{title}: `{check}` is not known to be read-only"));
    }
    found
}

/// Returns the commands of a text: the lines of `sh` blocks, and the lines after `$ ` in `console` blocks.
pub fn commands(text: &str) -> Vec<&str> {
    let mut found = Vec::new();
    for block in text.split("```").skip(1).step_by(2) {
        let (language, body) = block.split_once('\n').unwrap_or((block, ""));
        let lines = body.lines().map(str::trim);
        if language == "console" {
            found.extend(lines.filter_map(|line| line.strip_prefix("$ ")));
        } else {
            found.extend(lines.filter(|line| !line.is_empty() && !line.starts_with('#')));
        }
    }
    found
}

/// Returns the words of a line up to its comment or its first pipe.
pub fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().take_while(|word| *word != "|" && !word.starts_with('#')).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY: &str = "\n\nFires on smoke.\n\n### Impact\n\nFire.\n\n### Check\n\n\
        ```sh\nmetactl status   # all\n```\n\n### Fix\n\nRun.\n";

    #[test]
    fn an_entry_that_lacks_something_is_found() {
        assert_eq!(findings("A", ENTRY), Vec::<String>::new());
        for (from, to, finding) in [
            ("metactl status   # all", "", "nothing to type"),
            ("metactl status", "metactl leader transfer", "read-only"),
            ("### Fix", "Fix", "headings"),
            ("Run.", "", "Fix is empty"),
            ("Fires on smoke.", "", "when the alert fires"),
        ] {
            let found = findings("A", &ENTRY.replace(from, to));
            assert!(found.len() == 1 && found[0].contains(finding), "{from}: {found:?}");
        }
    }

    #[test]
    fn commands_are_read_without_output_and_comments() {
        assert_eq!(commands(ENTRY), ["metactl status   # all"]);
        assert_eq!(words(commands(ENTRY)[0]), ["metactl", "status"]);
        assert_eq!(commands("```console\n$ metactl logs | grep x\nx\n```"), ["metactl logs | grep x"]);
        assert_eq!(words("metactl logs | grep x"), ["metactl", "logs"]);
    }

    #[test]
    fn an_alert_needs_a_summary_and_a_link_to_its_own_entry() {
        let page = "# R\n\n## Paging\n\n### One\n\nBad. [Fix](a.md#one)\n\n### Two\n\nBad.\n\n\
            ## Others\n\nSee [x](a.md#two).\n\n### Three\n\n[Fix](b.md#three)\n";
        let expected = BTreeMap::from([("One", Some("a.md")), ("Two", None), ("Three", None)]);
        assert_eq!(topic_pages(page), expected);
    }
}
