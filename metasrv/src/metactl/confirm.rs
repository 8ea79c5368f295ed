//! Before something is destroyed, somebody says yes: by `--yes`, or at a terminal when asked.
//!
//! A script is never asked: without a terminal the command ends, and says how to write it. The question comes before the
//! deadline of the command begins.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use crate::cli::{
    Command, CreateKeyspace, Decommission, Drop, DropKeyspace, KeyspaceCommand, NodeCommand, RegionCommand,
    SnapshotCommand,
};
use crate::exit::{Exit, Failure};

/// Asks, if this command destroys something and was not told yes.
///
/// # Errors
/// Wrong usage where nobody can be asked; failed where the answer is no.
pub fn ask(command: &Command) -> Result<(), Failure> {
    let can_be_asked = can_be_asked();
    let question = match (question(command), consequence(command)) {
        (Some(question), _) if can_be_asked => question,
        (Some(question), _) => return Err(unasked(&question)),
        (None, Some(consequence)) if can_be_asked => format!("{consequence} Create it?"),
        (None, Some(consequence)) => {
            // Nothing is destroyed: a script goes on, and its log has it.
            let _ = writeln!(std::io::stderr(), "note: {consequence}");
            return Ok(());
        }
        (None, None) => return Ok(()),
    };
    prompt(&question)
}

/// Whether a person is at the terminal.
pub fn can_be_asked() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks a question at the terminal, and blocks until it is answered.
///
/// # Errors
/// Failed unless the answer is yes.
pub fn prompt(question: &str) -> Result<(), Failure> {
    // Whoever closed the terminal has not said yes.
    let _ = write!(std::io::stderr(), "{question} [y/N] ");
    let mut answer = String::new();
    let _ = std::io::stdin().lock().read_line(&mut answer);
    if is_yes(&answer) {
        Ok(())
    } else {
        Err(Failure::new(Exit::Failed, "nothing was changed: the answer was not yes"))
    }
}

fn unasked(question: &str) -> Failure {
    Failure::new(Exit::Usage, format!("not done: without a terminal this needs --yes ({question})"))
        .advise("Add --yes.")
}

fn is_yes(answer: &str) -> bool {
    ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

/// What cannot be had any more without taking it back. Nothing, if the answer is there.
fn consequence(command: &Command) -> Option<String> {
    match command {
        Command::Keyspace { command: KeyspaceCommand::Create(CreateKeyspace { yes: false, .. }) } => Some(
            "Versions of metasrv that do not know keyspaces cannot lead beside one: drop all keyspaces before you go back to such a version."
                .to_owned(),
        ),
        _ => None,
    }
}

/// What is asked before it. Nothing, if it destroys nothing or the answer is there.
fn question(command: &Command) -> Option<String> {
    match command {
        Command::Region { command: RegionCommand::Drop(Drop { region, yes: false, .. }) } => {
            Some(format!("Drop region {region}, so that nobody can read or write it any more?"))
        }
        Command::Keyspace { command: KeyspaceCommand::Drop(DropKeyspace { name, yes: false, .. }) } => {
            Some(format!(
                "Drop keyspace {name} with all of its regions, so that nobody can read or write them any more?"
            ))
        }
        Command::Node { command: NodeCommand::Decommission(Decommission { which, yes: false, .. }) } => {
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
        let said = |line: &str| consequence(&parsed(line).expect(line).command);
        let words = said("metactl keyspace create orders --hash").unwrap();
        assert!(words.contains("drop all keyspaces"), "{words}");
        assert_eq!(said("metactl keyspace create orders --hash --yes"), None);
        assert_eq!(said("metactl keyspace list"), None);
    }

    #[test]
    fn a_script_is_told_what_to_add() {
        let failure = unasked("Drop region 7?");
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.to_string().contains("--yes"), "{failure}");
    }

    #[test]
    fn yes_is_yes_and_all_else_is_no() {
        assert!(is_yes("y\n") && is_yes(" YES "));
        assert!(!is_yes("") && !is_yes("\n") && !is_yes("yesterday"));
    }
}
