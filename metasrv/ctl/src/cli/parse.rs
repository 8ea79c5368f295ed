//! Parses the command line. Adds shorthands, aliases and `--dry-run` to the derived clap definition.

use std::ffi::OsString;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, CommandFactory as _, FromArgMatches as _};
use metasrv_settings::{bundle, clean};

use super::sidecar_name::NamedSidecar;
use super::{Cli, Command, GlobalArgs, SnapshotCommand, TlsFlags, help};

/// Subcommands that get a client-side `--dry-run` flag. Commands such as `rebalance` define their own.
const DRY_RUN_COMMANDS: [&str; 9] =
    ["drain", "decommission", "migrate", "drop", "split", "merge", "transfer", "cancel", "restore"];

/// Names of commands and subcommands that change nothing.
const READ_ONLY_COMMANDS: [&str; 15] = [
    "status", "top", "doctor", "events", "history", "why", "plan", "logs", "wait", "fsck", "list", "show",
    "watch", "locate", "advise",
];

/// Commands that have a `list` subcommand.
const LISTABLE_NOUNS: [&str; 6] = ["node", "region", "member", "keyspace", "procedure", "route"];

/// A parsed command line.
pub struct ParsedCli {
    /// The command and the global flags.
    pub cli: Cli,
    /// Whether to only print what the command would do.
    pub dry_run: bool,
    /// Whether the command may fall back to a playground: it calls a replica, and has no address of one.
    pub may_use_playground: bool,
    /// The sidecar whose name stands for an id. `cli` then has a placeholder.
    pub sidecar: Option<NamedSidecar>,
}

/// Parses a command line whose first word is the program's name.
///
/// # Errors
/// Returns the text to print instead of running a command: a usage error, the help or the version.
pub fn parse(words: Vec<OsString>) -> Result<ParsedCli, clap::Error> {
    parse_with_ids(words.clone()).or_else(|error| {
        let Some(sidecar) = NamedSidecar::find(&error, words) else { return Err(error) };
        let parsed = parse_with_ids(sidecar.with_id(1))?;
        Ok(ParsedCli { sidecar: Some(sidecar), ..parsed })
    })
}

fn parse_with_ids(words: Vec<OsString>) -> Result<ParsedCli, clap::Error> {
    let matches = help::add_to(command()).try_get_matches_from(expand_shorthands(join_node_names(words)))?;
    let path = || std::iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand());
    let mut cli = Cli::from_arg_matches(&matches)?;
    let uses_replicas = match &cli.command {
        Command::Snapshot { command } => matches!(command, SnapshotCommand::Confirm { .. }),
        Command::Etcd { .. }
        | Command::Init(_)
        | Command::Install(_)
        | Command::Host { .. }
        | Command::Cert { .. }
        | Command::Completions { .. } => false,
        Command::Fsck(store) => !store.are_given(),
        _ => true,
    };
    // The variable may be meant for another cluster than a named bundle, or than the one that `init` describes.
    let is_for_other = cli.global.bundle.is_some() || !uses_replicas;
    cli.global
        .installation
        .take_if(|_| is_for_other && matches.value_source("installation") != Some(ValueSource::CommandLine));
    let has_bundle = uses_replicas
        && apply_bundle(&mut cli.global, &matches)
            .map_err(|why| clap::Error::raw(clap::error::ErrorKind::InvalidValue, why + "\n"))?;
    Ok(ParsedCli {
        cli,
        sidecar: None,
        dry_run: path().any(|(_, matches)| matches!(matches.try_get_one("dry-run"), Ok(Some(true)))),
        may_use_playground: uses_replicas
            && !has_bundle
            && matches.value_source("metasrv") == Some(ValueSource::DefaultValue),
    })
}

/// Takes the missing addresses and TLS files from a bundle. Returns whether one applies.
fn apply_bundle(global: &mut GlobalArgs, matches: &ArgMatches) -> Result<bool, String> {
    // A bundle on the command line overrides the variables, which may be those of another cluster.
    let is_named = global.bundle.is_some();
    let is_given = |id: &str| match matches.value_source(id) {
        Some(ValueSource::CommandLine) => true,
        Some(ValueSource::EnvVariable) => !is_named,
        _ => false,
    };
    let addresses =
        Some(global.metasrv.join(",")).filter(|text| is_given("metasrv") && !clean(text).is_empty());
    let TlsFlags { tls_ca, tls_certificate, tls_key } = &mut global.tls;
    let mut paths = [("tls_ca", tls_ca), ("tls_certificate", tls_certificate), ("tls_key", tls_key)];
    for (id, path) in &mut paths {
        path.take_if(|path| !is_given(id) || path.as_os_str().is_empty());
    }
    let Some(bundle) = bundle::find(global.bundle.as_deref(), addresses.as_deref(), paths[0].1.is_some())?
    else {
        return Ok(false);
    };
    for ((_, path), file) in paths.into_iter().zip(bundle.files) {
        path.get_or_insert(file);
    }
    global.installation =
        global.installation.take().filter(|text| !clean(text).is_empty()).or(bundle.installation);
    global.metasrv = vec![addresses.unwrap_or(bundle.replicas)];
    Ok(true)
}

/// Builds the clap definition, with aliases and `--dry-run` flags.
pub fn command() -> clap::Command {
    let dry_run = Arg::new("dry-run")
        .long("dry-run")
        .action(ArgAction::SetTrue)
        .help("Show what the command would do, and change nothing");
    Cli::command().mut_subcommands(|first| {
        let changes = !READ_ONLY_COMMANDS.contains(&first.get_name());
        first.mut_subcommands(|second| {
            let has_dry_run = changes && DRY_RUN_COMMANDS.contains(&second.get_name());
            let alias = [("list", "ls"), ("show", "describe"), ("migrate", "move")]
                .into_iter()
                .find(|it| it.0 == second.get_name());
            second.aliases(alias.map(|it| it.1)).args(has_dry_run.then(|| dry_run.clone()))
        })
    })
}

/// Joins `datanode 3`, typed without quotes, into one word where a datanode's id is expected.
fn join_node_names(mut words: Vec<OsString>) -> Vec<OsString> {
    const BEFORE_NODE: [&str; 10] = [
        "show",
        "describe",
        "cordon",
        "uncordon",
        "drain",
        "decommission",
        "restarting",
        "--node",
        "--on",
        "--to",
    ];
    let is_split_name = |three: &[OsString]| match three {
        [before, noun, id] => {
            BEFORE_NODE.iter().any(|word| before == word)
                && noun == "datanode"
                && id.to_str().is_some_and(|id| id.parse::<u64>().is_ok())
        }
        _ => false,
    };
    // In `keyspace` commands, the same words can be keys.
    if !words.iter().any(|word| word == "keyspace" || word == "keyspaces")
        && let Some(at) = words.windows(3).position(is_split_name)
    {
        let id = words.remove(at + 2);
        if let Some(noun) = words.get_mut(at + 1) {
            noun.push(id);
        }
    }
    words
}

/// Expands shorthands: `drain 3` becomes `node drain 3`, and `ls nodes` becomes `node ls`.
fn expand_shorthands(mut words: Vec<OsString>) -> Vec<OsString> {
    let word = |at: usize| words.get(at).and_then(|word| word.to_str()).unwrap_or_default();
    let mut at = 1;
    while word(at).starts_with('-') {
        // Every flag that may precede a command takes a value.
        let has_value = word(at).contains('=') || (word(at).len() > 2 && !word(at).starts_with("--"));
        at += if has_value { 1 } else { 2 };
    }
    let noun =
        |word: &str| LISTABLE_NOUNS.into_iter().find(|noun| *noun == word.strip_suffix('s').unwrap_or(word));
    let (first, second) = (word(at), word(at + 1));
    let is_last = second.is_empty() || second.starts_with('-');
    let (typed, meant) = match (first, noun(second)) {
        ("version", _) => (1, vec!["--version"]),
        ("ls" | "list" | "describe" | "show", Some(noun)) => (2, vec![noun, first]),
        ("ls", None) if is_last => (1, vec!["node", "list"]),
        ("describe", None) if second.starts_with('d') => (1, vec!["node", first]),
        ("drain" | "cordon" | "uncordon", noun) => {
            (1 + usize::from(noun == Some("node")), vec!["node", first])
        }
        ("move" | "migrate", noun) => (1 + usize::from(noun == Some("region")), vec!["region", first]),
        ("why" | "history", _) if second.parse::<u64>().is_ok() => (1, vec![first, "region"]),
        _ => match noun(first).filter(|noun| *noun != first) {
            Some(noun) if is_last => (1, vec![noun, "list"]),
            Some(noun) => (1, vec![noun]),
            None => return words,
        },
    };
    let meant: Vec<OsString> = meant.into_iter().map(OsString::from).collect();
    words.splice(at..at + typed, meant);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        format!("metactl {line}").split(' ').map(OsString::from).collect()
    }

    #[test]
    fn guesses_are_understood() {
        for (typed, meant) in [
            ("-o json nodes", "-o json node list"),
            ("--timeout=3s ls regions --node d2", "--timeout=3s region ls --node d2"),
            ("describe region 7", "region describe 7"),
            ("drain datanode-3 --reason move", "node drain datanode-3 --reason move"),
            ("--metasrv drain move region 7 --to d3", "--metasrv drain region move 7 --to d3"),
            ("why 7", "why region 7"),
        ] {
            assert_eq!(expand_shorthands(words(typed)), words(meant));
            assert!(parse(words(typed)).is_ok(), "{typed}");
        }
        for unclear in ["drain region 3", "move node 3", "move d3", "drain d0", "cordon 3 --dry-run"] {
            assert!(parse(words(unclear)).is_err(), "{unclear}");
        }
    }

    #[test]
    fn a_dry_run_is_told_from_the_command_itself() {
        for line in ["drain 3", "move 7", "region drop 7", "keyspace drop a", "leader transfer"] {
            let [real, dry] = ["", " --dry-run"].map(|flag| parse(words(&format!("{line}{flag}"))).unwrap());
            assert!(!real.dry_run && dry.dry_run, "{line}");
        }
    }

    #[test]
    fn a_datanode_is_named_in_any_printed_form() {
        let named = |line: &str| match parse(words(line)).ok()?.cli.command {
            Command::Node { command: crate::cli::NodeCommand::Show { which, .. } } => Some(which.to_string()),
            _ => None,
        };
        for line in ["node show datanode 3", "describe datanode 3", "node show datanode-0/3"] {
            assert_eq!(named(line).as_deref(), Some("3"), "{line}");
        }
        for line in ["node show datanode-7/3", "node show 3 --cluster 7", "node show 7/3 --cluster 7"] {
            assert_eq!(named(line).as_deref(), Some("3 --cluster 7"), "{line}");
        }
        assert_eq!(named("node show datanode-7/3 --cluster 8"), None);
    }
}
