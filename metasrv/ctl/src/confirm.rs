//! Requires confirmation for destructive commands, through `--yes` or a prompt at the terminal.
//!
//! Scripts never get a prompt: without a terminal, the command fails and suggests `--yes`. The prompt comes
//! before the command's deadline starts.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use metasrv_report::text::cell;

use crate::cli::{
    Command, DecommissionArgs, DropKeyspace, DropRegionArgs, KeyspaceCommand, NodeCommand, RegionCommand,
    SnapshotCommand,
};
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;

/// Prompts for confirmation if `command` needs it and `--yes` is absent.
///
/// # Errors
/// `Exit::Usage` if a destructive command has no terminal to prompt on, and `Exit::Failed` if the user
/// declines.
pub fn confirm_command(command: &Command) -> Result<(), Failure> {
    match question(command) {
        Some(question) if can_prompt() => prompt(&question),
        Some(question) => Err(needs_yes_flag(&question)),
        None => Ok(()),
    }
}

/// Prints a warning about a command that destroys nothing. At a terminal, also prompts for confirmation unless
/// `yes` is set. Returns whether there was a prompt, after which the command needs a new deadline.
///
/// # Errors
/// `Exit::Failed` if the user declines.
pub fn warn_or_prompt(warning: &str, yes: bool) -> Result<bool, Failure> {
    print_stderr(&format!("warning: {warning}"));
    let prompts = !yes && can_prompt();
    if prompts {
        prompt("Continue anyway?")?;
    }
    Ok(prompts)
}

/// Returns whether stdin and stderr are both terminals.
pub fn can_prompt() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Prints a yes/no question at the terminal, and blocks until the user answers.
///
/// # Errors
/// `Exit::Failed` unless the answer is yes.
pub fn prompt(question: &str) -> Result<(), Failure> {
    // Ignore I/O errors: a closed terminal leaves the answer empty, which counts as no.
    let _ = write!(std::io::stderr(), "{} [y/N] ", cell(question));
    let mut answer = String::new();
    let _ = std::io::stdin().lock().read_line(&mut answer);
    if is_yes(&answer) { Ok(()) } else { Err(Failure::new(Exit::Failed, "cancelled: nothing was changed")) }
}

/// Returns the failure for a question that cannot be asked.
pub fn needs_yes_flag(question: &str) -> Failure {
    Failure::new(
        Exit::Usage,
        format!("this command needs confirmation, and there is no terminal: {question}"),
    )
    .with_advice("Add --yes to confirm.")
}

fn is_yes(answer: &str) -> bool {
    ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

/// Returns the confirmation question for a destructive command. Returns `None` for other commands, or if
/// `--yes` was given.
fn question(command: &Command) -> Option<String> {
    match command {
        Command::Region { command: RegionCommand::Drop(DropRegionArgs { region, yes: false, .. }) } => {
            Some(format!("Drop region {region}? It can no longer be read or written afterwards."))
        }
        Command::Keyspace { command: KeyspaceCommand::Drop(DropKeyspace { name, yes: false, .. }) } => {
            Some(format!(
                "Drop keyspace {name} and all its regions? Its keys can no longer be read or written afterwards."
            ))
        }
        Command::Node { command: NodeCommand::Decommission(DecommissionArgs { which, yes: false, .. }) } => {
            Some(format!("Remove datanode {} permanently?", which.node))
        }
        Command::Snapshot { command: SnapshotCommand::Restore(restore) }
            if restore.replace && !restore.yes =>
        {
            Some(format!(
                "Replace ALL metadata under this prefix with the contents of {}? This cannot be undone.",
                restore.file.display()
            ))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::tests::parsed;

    fn asked(line: &str) -> Option<String> {
        question(&parsed(line).expect(line).command)
    }

    #[test]
    fn only_what_destroys_is_asked_about_and_only_once() {
        assert!(asked("metactl region drop 7").is_some_and(|question| question.contains("region 7")));
        assert!(asked("metactl keyspace drop orders").is_some_and(|question| question.contains("orders")));
        assert!(asked("metactl node decommission 3").is_some_and(|question| question.contains("datanode 3")));
        assert!(asked("metactl snapshot restore f --replace").is_some_and(|question| question.contains('f')));
        for line in [
            "metactl region drop 7 --yes",
            "metactl node decommission 3 --yes",
            "metactl node drain 3",
            "metactl snapshot restore f",
        ] {
            assert_eq!(asked(line), None, "{line}");
        }
    }

    #[test]
    fn a_script_is_told_what_to_add() {
        let failure = needs_yes_flag("Drop region 7?");
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.to_string().contains("--yes"), "{failure}");
    }

    #[test]
    fn yes_is_yes_and_all_else_is_no() {
        assert!(is_yes("y\n") && is_yes(" YES "));
        assert!(!is_yes("") && !is_yes("\n") && !is_yes("yesterday"));
    }
}
