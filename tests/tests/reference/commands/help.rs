//! Parses the `--help` of a program and its commands. The result does not depend on where the help wraps.

use std::process::{Command, Stdio};

use metasrv_base::config::setting::{PROGRAM, SETTINGS};
use metasrv_tests::binaries::binary;

/// The indentation of a flag without a short form. Descriptions are indented further.
const FLAG_INDENT: usize = 6;

/// The help of one command.
#[derive(Default)]
pub struct HelpPage {
    /// The words that select the command, such as `metactl node list`.
    pub command: String,
    /// The paragraphs that describe the command. The first one is the summary.
    pub about: Vec<String>,
    pub usage: String,
    /// Positional arguments and flags, without `--help` and `--version`.
    pub flags: Vec<Flag>,
    pub examples: Vec<String>,
    subcommands: Vec<String>,
}

impl HelpPage {
    fn parse(command: &str, help: &str) -> HelpPage {
        let (about, rest) = help.split_once("\nUsage: ").unwrap();
        let mut lines = rest.lines();
        let mut page = HelpPage {
            command: command.to_owned(),
            about: about.trim().split("\n\n").map(single_line).collect(),
            usage: lines.next().unwrap().to_owned(),
            ..HelpPage::default()
        };
        // The name and the description of each flag.
        let mut entries: Vec<(&str, String)> = Vec::new();
        let mut heading = "";
        let mut previous = "";
        for line in lines {
            let text = line.trim();
            let follows_gap = std::mem::replace(&mut previous, text).is_empty();
            if text.is_empty() {
                continue;
            }
            match (heading, line.len() - line.trim_start().len()) {
                (_, 0) => heading = text,
                ("Commands:", 2) => page.subcommands.extend(text.split(' ').next().map(str::to_owned)),
                ("" | "Commands:" | "Exit codes:", _) => {}
                ("Example:" | "Examples:", _) => page.examples.push(text.to_owned()),
                (_, ..=FLAG_INDENT) => {
                    let (name, description) = text.split_once("  ").unwrap_or((text, ""));
                    entries.push((name, description.to_owned()));
                }
                _ => {
                    let description = &mut entries.last_mut().unwrap().1;
                    // clap removes the full stop from the first paragraph.
                    if follows_gap && !text.starts_with('[') && text != "Possible values:" {
                        *description = sentence(description);
                    }
                    description.push('\n');
                    description.push_str(text);
                }
            }
        }
        page.subcommands.retain(|name| name != "help");
        entries.retain(|(name, _)| !["-h, --help", "-V, --version"].contains(name));
        page.flags = entries.iter().map(|(name, description)| Flag::parse(name, description)).collect();
        page
    }

    /// Returns whether the command does something itself, instead of only grouping subcommands.
    pub fn is_runnable(&self) -> bool {
        self.subcommands.is_empty() || !self.flags.is_empty()
    }
}

/// A flag or a positional argument.
pub struct Flag {
    /// The flag with its value, such as `-o, --output <FORMAT>`.
    pub name: String,
    pub variable: Option<String>,
    default: Option<String>,
    text: String,
    /// The accepted values, each with its description if it has one.
    values: Vec<(String, String)>,
}

impl Flag {
    /// Separates a description from the default, the variable and the values that the help appends to it.
    pub fn parse(name: &str, description: &str) -> Flag {
        // A line that starts with a dash describes one value.
        let mut text = single_line(&description.replace("\n- ", " \0"));
        let variable = take_tag(&mut text, "env").map(|tag| tag.trim_end_matches('=').to_owned());
        let default = take_tag(&mut text, "default");
        let mut values = Vec::new();
        if let Some(listed) = take_tag(&mut text, "possible values") {
            values.extend(listed.split(", ").map(|value| (value.to_owned(), String::new())));
        }
        let (text, described) = text.split_once("Possible values:").unwrap_or((&text, ""));
        for entry in described.split('\0').skip(1) {
            let (value, meaning) = entry.split_once(':').unwrap_or((entry, ""));
            values.push((value.trim().to_owned(), meaning.trim().to_owned()));
        }
        let text = text.replace(" [required]", ". Required");
        Flag { name: name.to_owned(), variable, default, text: text.trim().to_owned(), values }
    }

    /// Returns the flag without its value, such as `--prefix`.
    pub fn long_name(&self) -> &str {
        self.name.split(' ').find(|word| word.starts_with("--")).unwrap_or(&self.name)
    }

    /// Returns whether the flag sets one of a replica's settings.
    pub fn is_setting(&self) -> bool {
        SETTINGS.iter().any(|setting| self.variable == Some(PROGRAM.variable(setting.name)))
    }

    /// Returns the default as Markdown: a literal value as code, and a description as text.
    pub fn default_cell(&self) -> String {
        match self.default.as_deref() {
            None => String::new(),
            Some(words) if words.contains(' ') || words == "all" => markdown(words),
            Some(value) => format!("`{value}`"),
        }
    }

    /// Returns the description and the accepted values as Markdown.
    pub fn description(&self) -> String {
        let mut sentences = vec![sentence(&markdown(&self.text))];
        if self.values.iter().any(|(_, meaning)| !meaning.is_empty()) {
            let described = |(value, meaning): &(String, String)| format!("`{value}`: {}", sentence(meaning));
            sentences.extend(self.values.iter().map(described));
            return sentences.join("<br>");
        }
        if !self.values.is_empty() {
            let values: Vec<String> = self.values.iter().map(|(value, _)| format!("`{value}`")).collect();
            sentences.push(format!("Values: {}.", values.join(", ")));
        }
        sentences.join(" ")
    }
}

/// Returns the help of `program`, followed by that of each command, in the order in which the help lists them.
pub fn pages(program: &str) -> Vec<HelpPage> {
    let mut pages = Vec::new();
    let mut pending = vec![program.to_owned()];
    while let Some(command) = pending.pop() {
        // The help shows the values of variables, and some variables switch colours on.
        let output = Command::new(binary(program))
            .args(command.split(' ').skip(1))
            .arg("--help")
            .env_clear()
            .stdin(Stdio::null())
            .output()
            .unwrap();
        assert!(output.status.success(), "{command} --help: {output:?}");
        let page = HelpPage::parse(&command, &String::from_utf8(output.stdout).unwrap());
        pending.extend(page.subcommands.iter().rev().map(|name| format!("{command} {name}")));
        pages.push(page);
    }
    pages
}

fn single_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Removes `[LABEL: VALUE]` from `text`, and returns the value.
fn take_tag(text: &mut String, label: &str) -> Option<String> {
    let (before, rest) = text.split_once(&format!("[{label}: "))?;
    let (value, after) = rest.split_once(']')?;
    let (value, remainder) = (value.to_owned(), format!("{}{after}", before.trim_end()));
    *text = remainder;
    Some(value)
}

/// Adds a full stop, unless `text` ends with one.
pub fn sentence(text: &str) -> String {
    format!("{}.", text.trim_end_matches('.'))
}

/// Marks the flags, variables, paths and URLs in a help text as code.
pub fn markdown(text: &str) -> String {
    let mark = |word: &str| {
        let bare = word.trim_end_matches(['.', ',', ':', ';']);
        let is_code = bare.starts_with("--") || bare.contains(['/', '_', '=', '[']) && bare != "OTLP/gRPC";
        if is_code { format!("`{bare}`{}", &word[bare.len()..]) } else { word.to_owned() }
    };
    let parts = text.split('`').enumerate().map(|(at, part)| match at % 2 {
        0 => part.split(' ').map(mark).collect::<Vec<_>>().join(" "),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`")
}

#[test]
fn both_layouts_of_a_flag_give_the_same_result() {
    let head = "Show it\n\nUsage: tool show [OPTIONS]\n\nOptions:\n";
    let compact = "  -m, --mode <MODE>  How to\n                     show --it [env: MODE=] [default: a]\n";
    let long =
        "  -m, --mode <MODE>\n          How to show --it\n\n          [env: MODE=]\n          [default: a]\n";
    for flags in [compact, long] {
        let page = HelpPage::parse("tool show", &format!("{head}{flags}  -h, --help  Print help\n"));
        let [flag] = &page.flags[..] else { panic!("{flags}") };
        assert_eq!((flag.long_name(), flag.variable.as_deref()), ("--mode", Some("MODE")));
        assert_eq!([flag.default_cell(), flag.description()], ["`a`", "How to show `--it`."]);
    }
}
