//! Lays out the help. Every page gets examples. The shared flags and the exit codes appear only on the top page.

use std::fmt::Write as _;

use clap::{Arg, Command};

/// Width at which the help wraps on a wide terminal or in a pipe.
const MAX_WIDTH: usize = 100;

/// Number of examples on the page of a command that only groups subcommands.
const GROUP_EXAMPLES: usize = 3;

/// The headings of the top page, with their commands. Every command must appear under exactly one.
const HELP_GROUPS: [(&str, &str); 5] = [
    ("Set up", "init install host cert"),
    ("Inspect", "status top console member route events history why plan"),
    ("Change", "node region keyspace leader balance rebalance procedure fencing"),
    ("In an incident", "doctor failover maintenance logs log-level debug fsck snapshot recover etcd"),
    ("For scripts", "wait completions"),
];

const TOP_FOOTER: &str = "\
Exit codes:
   0 done
   1 failed, interrupted, or outcome unknown
   2 wrong usage
   3 no replica is reachable
   4 not found
   5 refused by a safety check
   6 timed out
  10 unhealthy, or `doctor` or `fsck` found a fault

Examples:
  metactl status
  metactl --metasrv meta-1:3002 node list -o json
  metactl node drain --help";

const SUBCOMMAND_FOOTER: &str =
    "See `metactl --help` for exit codes and shared flags, such as --metasrv and -o.";

/// Example command lines without the program's name. Each appears in the help of the command that it runs.
/// With that name and the indentation, a line must fit into 80 columns, or clap would wrap it.
const EXAMPLES: &str = "\
status
status --watch
top
top --once --nodes 5
doctor
console
member list -o wide
leader show
leader transfer --to m2 --reason 'kernel update'
node list -o wide
node show 3
node drain 3 --dry-run
node drain 3 --reason 'new disks' --wait
node cordon 3 --reason 'disk errors'
node uncordon 3
node decommission 3 --yes
node restarting 3 --for 60s
node restarting 3 --cancel
region list --node 3
region list --no-writer
region show 7
region migrate 7 --to 3 --wait
region create --count 12 --group logs --wait
region set 7 8 --followers 1
region set --group logs --followers 0
region unpin 7 8
region retry 7
region drop 7 --dry-run
region accept-loss 7 --dry-run
region accept-loss 7 --reason 'disk lost'
keyspace create orders --hash --regions 48 --wait
keyspace show orders
keyspace locate orders user-17 0x74800001
keyspace create names --range --at g --at n --wait
keyspace list -o wide
keyspace locate orders < keys.txt
keyspace locate orders --hash 0x8000000000000000
keyspace split names --at s --wait
keyspace split orders --region 7
keyspace merge names --at s --wait
keyspace set orders --auto on --max-bytes 10GiB
keyspace set orders --zones any
keyspace advise orders
keyspace drop orders --dry-run
route list
route watch --region 7
failover show
failover pause --for 30m --reason 'switch upgrade'
failover resume
failover resume --for 10m
fencing show
fencing release rooms --reason 'web-3 is powered off'
maintenance on --reason 'network work'
maintenance off
balance show
balance on --reason 'new rack'
balance advise
balance off
balance reset
rebalance --dry-run
rebalance --wait
procedure list
procedure show 4294967301 --watch
procedure cancel 4294967301
events --since 1h --node 3
events --kind node_lost --follow
history region 7
history region 7 --at 14:03
why region 7
plan drain 3
fsck
fsck --config metasrv.toml
snapshot save now.snapshot --config metasrv.toml
snapshot show now.snapshot
snapshot restore now.snapshot --config metasrv.toml
snapshot confirm --dry-run
recover --dry-run
recover --name 4294967297=orders --yes
etcd reclaim-space --etcd-endpoints http://127.0.0.1:2379
debug bundle --directory incident
logs --since 10m
logs m2 --follow
log-level debug --for 5m
log-level --cancel
wait --for healthy --timeout 60s
init --hosts db1,db2,db3 --storage s3://my-bucket/metasrv
init --hosts m1,m2,m3 --etcd-endpoints http://10.0.0.9:2379
install db1 --etcd ./etcd
install cluster/clients/admin
host add db4
host replace db2
host remove db4
host add db4 db5 --services etcd,replica,datanode
host replace db2 --with db5
host update
cert issue ada --role operator
cert renew
cert dev --directory tls
cert issue prometheus --role viewer
cert issue orders-1 --role datanode --hosts app1
cert kubernetes init --namespace metasrv
cert kubernetes issue feeds --role sidecar --keyspace feeds --namespace feeds
cert kubernetes renew
completions bash";

/// Adds the help's layout and examples to the definition of `metactl`.
pub fn add_to(top: Command) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\nCommands:\n".to_owned();
    for (title, names) in HELP_GROUPS {
        // Writing to a `String` cannot fail.
        let _ = writeln!(template, " {title}:");
        for first in names.split(' ').filter_map(|name| top.find_subcommand(name)) {
            let _ =
                writeln!(template, "  {:<12} {}", first.get_name(), first.get_about().unwrap_or_default());
        }
    }
    // clap passes a global flag down only to subcommands that do not define it, so a hidden copy hides it.
    let hidden: Vec<Arg> =
        top.get_arguments().filter(|flag| flag.is_global_set()).map(|flag| flag.clone().hide(true)).collect();
    top.mut_subcommands(|first| add_examples(first, "").args(&hidden))
        .max_term_width(MAX_WIDTH)
        .after_help(TOP_FOOTER)
        .help_template(template + "\nFlags of every command:\n{options}{after-help}")
}

/// Adds examples to `command` and its subcommands. `parents` are the words before the command's name.
fn add_examples(command: Command, parents: &str) -> Command {
    let path = format!("{parents}{} ", command.get_name());
    let limit = if command.has_subcommands() { GROUP_EXAMPLES } else { usize::MAX };
    let examples: Vec<&str> =
        EXAMPLES.lines().filter(|line| format!("{line} ").starts_with(&path)).take(limit).collect();
    let heading = if examples.len() == 1 { "Example" } else { "Examples" };
    let footer = format!("{heading}:\n  metactl {}\n\n{SUBCOMMAND_FOOTER}", examples.join("\n  metactl "));
    command.after_help(footer).mut_subcommands(|below| add_examples(below, &path))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::cli::{command, parse};

    #[test]
    fn the_top_page_has_every_command() {
        let help = add_to(command()).render_help().to_string();
        for first in command().get_subcommands() {
            assert_eq!(help.matches(&format!("\n  {} ", first.get_name())).count(), 1, "{help}");
        }
    }

    #[test]
    fn every_example_parses() {
        for line in EXAMPLES.lines() {
            let typed = line.split(" < ").next().unwrap();
            // Every second part is inside quotes.
            let parts = typed.split('\'').zip([false, true].into_iter().cycle());
            let words = parts.flat_map(
                |(part, quoted)| if quoted { vec![part] } else { part.split_whitespace().collect() },
            );
            let parsed = parse(std::iter::once("metactl").chain(words).map(OsString::from).collect());
            assert!(parsed.is_ok(), "{line}: {}", parsed.err().unwrap());
        }
    }

    #[test]
    fn every_command_reads_the_shared_variables() {
        let mut top = add_to(command());
        top.build();
        let mut pending = vec![&top];
        while let Some(command) = pending.pop() {
            let variables: Vec<_> =
                command.get_arguments().filter_map(|flag| flag.get_env()?.to_str()).collect();
            for name in ["METACTL_METASRV", "METACTL_TLS_CA", "METACTL_TLS_CERTIFICATE", "METACTL_TLS_KEY"] {
                assert!(variables.contains(&name), "{} lacks {name}", command.get_name());
            }
            pending.extend(command.get_subcommands().filter(|below| below.get_name() != "help"));
        }
    }

    #[test]
    fn hidden_shared_flags_keep_their_values_at_any_position() {
        for line in ["metactl -o json --metasrv a:1 node list", "metactl node -o json list --metasrv a:1"] {
            let parsed = parse(line.split(' ').map(OsString::from).collect()).unwrap();
            assert_eq!(parsed.cli.global.metasrv, ["a:1"], "{line}");
            assert_eq!(parsed.cli.global.output, crate::cli::Format::Json, "{line}");
            assert!(!parsed.may_use_playground, "{line}");
        }
    }
}
