//! Requires confirmation for destructive commands, through `--yes` or a prompt at the terminal.
//!
//! Scripts never get a prompt: without a terminal, the command fails and suggests `--yes`. The prompt comes
//! before the command's deadline starts.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use crate::cli::{
    Command, CreateKeyspace, DecommissionArgs, DropKeyspace, DropRegionArgs, KeyspaceCommand, NodeCommand,
    RegionCommand, SnapshotCommand,
};
use crate::exit::{Exit, Failure};

/// Prompts for confirmation if `command` needs it and `--yes` is absent.
///
/// # Errors
/// `Exit::Usage` if a destructive command has no terminal to prompt on, and `Exit::Failed` if the user
/// declines.
pub fn confirm_command(command: &Command) -> Result<(), Failure> {
    let can_be_asked = can_prompt();
    let question = match (question(command), downgrade_warning(command)) {
        (Some(question), _) if can_be_asked => question,
        (Some(question), _) => return Err(needs_yes_flag(&question)),
        (None, Some(consequence)) if can_be_asked => format!("{consequence} Create it?"),
        (None, Some(consequence)) => {
            // The command destroys nothing, so a script continues and gets a note in its log.
            let _ = writeln!(std::io::stderr(), "note: {consequence}");
            return Ok(());
        }
        (None, None) => return Ok(()),
    };
    prompt(&question)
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
    let _ = write!(std::io::stderr(), "{question} [y/N] ");
    let mut answer = String::new();
    let _ = std::io::stdin().lock().read_line(&mut answer);
    if is_yes(&answer) {
        Ok(())
    } else {
        Err(Failure::new(Exit::Failed, "nothing was changed: the answer was not yes"))
    }
}

fn needs_yes_flag(question: &str) -> Failure {
    Failure::new(Exit::Usage, format!("not done: without a terminal this needs --yes ({question})"))
        .with_advice("Add --yes.")
}

fn is_yes(answer: &str) -> bool {
    ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

/// Returns a warning if `command` prevents a downgrade. Returns `None` if `--yes` was given.
fn downgrade_warning(command: &Command) -> Option<String> {
    match command {
        Command::Keyspace { command: KeyspaceCommand::Create(CreateKeyspace { yes: false, .. }) } => Some(
            "Versions of metasrv that do not know keyspaces cannot lead beside one: drop all keyspaces before you go back to such a version."
                .to_owned(),
        ),
        _ => None,
    }
}

/// Returns the confirmation question for a destructive command. Returns `None` for other commands, or if
/// `--yes` was given.
fn question(command: &Command) -> Option<String> {
    match command {
        Command::Region { command: RegionCommand::Drop(DropRegionArgs { region, yes: false, .. }) } => {
            Some(format!("Drop region {region}, so that nobody can read or write it any more?"))
        }
        Command::Keyspace { command: KeyspaceCommand::Drop(DropKeyspace { name, yes: false, .. }) } => {
            Some(format!(
                "Drop keyspace {name} with all of its regions, so that nobody can read or write them any more?"
            ))
        }
        Command::Node { command: NodeCommand::Decommission(DecommissionArgs { which, yes: false, .. }) } => {
            Some(format!("Forget datanode {} for good?", which.node))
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
    fn whoever_creates_a_keyspace_hears_what_follows() {
        let said = |line: &str| downgrade_warning(&parsed(line).expect(line).command);
        let words = said("metactl keyspace create orders --hash").unwrap();
        assert!(words.contains("drop all keyspaces"), "{words}");
        assert_eq!(said("metactl keyspace create orders --hash --yes"), None);
        assert_eq!(said("metactl keyspace list"), None);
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
