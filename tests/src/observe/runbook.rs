//! Reads the runbook, which has an entry for each alert, and checks the form of an entry.

/// An alert links to this path, with its own name in lower case as the anchor.
pub const PAGE: &str = "docs/runbook.md";

/// The beginning of the paragraph that separates an entry's checks from its fix.
const FIX: &str = "\n\n**Fix.** ";

/// The beginnings of the commands that may appear before the fix. None of them changes anything.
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

/// Returns the title and text of each entry, in the order of the page. An entry is a section with a heading of level 3.
pub fn entries(page: &str) -> Vec<(&str, &str)> {
    let sections = page.split("\n### ").skip(1).map(|rest| &rest[..rest.find("\n## ").unwrap_or(rest.len())]);
    sections.map(|section| section.split_at(section.find('\n').unwrap_or(section.len()))).collect()
}

/// Returns what is wrong with the entry of an alert.
pub fn findings(title: &str, entry: &str) -> Vec<String> {
    let Some((diagnosis, fix)) = entry.split_once(FIX) else {
        return vec![format!("{title}: no paragraph begins with {}", FIX.trim())];
    };
    let mut found = Vec::new();
    if !entry.trim_start().starts_with("Fires ") {
        found.push(format!("{title}: the entry does not begin with when the alert fires"));
    }
    if fix.trim().is_empty() {
        found.push(format!("{title}: the fix is empty"));
    }
    let checks = commands(diagnosis);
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

    const ENTRY: &str = "\n\nFires on smoke.\n\n```sh\nmetactl status   # all\n```\n\n**Fix.** Run.\n";

    #[test]
    fn an_entry_that_lacks_something_is_found() {
        assert_eq!(findings("A", ENTRY), Vec::<String>::new());
        for (from, to, finding) in [
            ("metactl status   # all", "", "nothing to type"),
            ("metactl status", "metactl leader transfer", "read-only"),
            ("**Fix.**", "Fix:", "no paragraph"),
            ("Run.", "", "fix is empty"),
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
    fn an_entry_ends_at_the_next_heading() {
        let page = "# R\n\n## Paging\n\n### One\nA.\n### Two\nB.\n## Others\n\nC.\n\n### Three\nD.\n";
        assert_eq!(entries(page), [("One", "\nA."), ("Two", "\nB."), ("Three", "\nD.\n")]);
    }
}
