//! Generates the command references of `metactl`, `metasrv` and `datanode` from the programs' `--help`.

pub(super) mod help;
mod json;

use metasrv_base::config::setting::SETTINGS;

use self::help::{Flag, HelpPage, markdown, sentence};
use super::check_generated;

/// Returns a Markdown table of `flags`. A column that would be empty is omitted.
fn flag_table(flags: &[&Flag]) -> String {
    let rows: Vec<[String; 4]> = flags
        .iter()
        .map(|flag| {
            let variable = flag.variable.as_ref().map(|name| format!("`{name}`")).unwrap_or_default();
            [format!("`{}`", flag.name), variable, flag.default_cell(), flag.description()]
        })
        .collect();
    let columns: Vec<usize> = (0..4).filter(|&at| rows.iter().any(|row| !row[at].is_empty())).collect();
    let line = |cells: [&str; 4]| {
        let cells: Vec<String> = columns.iter().map(|&at| cells[at].replace('|', "\\|")).collect();
        format!("| {} |", cells.join(" | "))
    };
    let mut lines = vec![line(["argument", "variable", "default", "description"]), line(["---"; 4])];
    lines.extend(rows.iter().map(|row| line(row.each_ref().map(String::as_str))));
    lines.join("\n")
}

/// Returns the blocks that describe a command's flags. The settings of a replica are only named, because
/// docs/reference/configuration.md describes them.
fn flag_blocks(page: &HelpPage) -> Vec<String> {
    let (settings, own): (Vec<&Flag>, Vec<&Flag>) = page.flags.iter().partition(|flag| flag.is_setting());
    let mut blocks = Vec::from_iter((!own.is_empty()).then(|| flag_table(&own)));
    let link = "(configuration.md#settings)";
    if settings.len() == SETTINGS.len() {
        blocks.push(format!("The command also takes every [setting of a replica]{link} as a flag."));
    } else if !settings.is_empty() {
        let names: Vec<String> = settings.iter().map(|flag| format!("`{}`", flag.long_name())).collect();
        blocks.push(format!(
            "The command also takes these [settings of a replica]{link}: {}.",
            names.join(", ")
        ));
    }
    blocks
}

/// Returns the reference of one program: an index, the program's own flags, and a section for each command.
fn reference(program: &str) -> String {
    let pages = help::pages(program);
    let (top, commands) = pages.split_first().unwrap();
    let mut index = vec!["| command | purpose |".to_owned(), "| --- | --- |".to_owned()];
    for page in commands.iter().filter(|page| page.is_runnable()) {
        let anchor = page.command.replace(' ', "-");
        index.push(format!("| [`{}`](#{anchor}) | {} |", page.command, sentence(&markdown(&page.about[0]))));
    }
    let mut blocks = vec![index.join("\n")];
    if !top.flags.is_empty() {
        blocks.push("## Flags of every command".to_owned());
        blocks.extend(flag_blocks(top));
    }
    for page in commands {
        let level = "#".repeat(page.command.split(' ').count());
        blocks.push(format!("{level} {}", page.command));
        let about: Vec<String> = page.about.iter().map(|paragraph| sentence(&markdown(paragraph))).collect();
        blocks.push(about.join(" "));
        if page.is_runnable() {
            blocks.push(format!("```text\n{}\n```", page.usage));
            blocks.extend(flag_blocks(page));
            let examples = page.examples.join("\n");
            blocks.extend((examples != page.usage).then(|| format!("```sh\n{examples}\n```")));
        }
    }
    blocks.join("\n\n")
}

#[test]
fn the_commands_of_metactl_match_their_page() {
    check_generated("docs/reference/metactl-commands.md", "commands", &reference("metactl"));
}

#[test]
fn the_commands_of_metasrv_match_their_page() {
    check_generated("docs/reference/metasrv-commands.md", "commands", &reference("metasrv"));
}

#[test]
fn the_commands_of_datanode_match_their_page() {
    check_generated("docs/reference/datanode-flags.md", "commands", &reference("datanode"));
}
