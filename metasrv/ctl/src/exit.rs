//! Exit codes for scripts, and error messages with advice for operators.

use std::fmt;
use std::process::ExitCode;

use metasrv_client::ClientError;
use metasrv_proto::admin::Cause;
use metasrv_report::advice::{cure_lines, wrap};
use metasrv_report::cure::Cure;
use metasrv_report::text::cell;
use metasrv_report::verdict::CauseRow;

use crate::output::print_stderr;

/// The indent of an error's further lines, which is as wide as `error: `.
const INDENT: &str = "       ";

/// Maximum length in characters of a message that is followed by a cure. With the cure, it fits 24 lines of 80
/// columns.
const MAX_MESSAGE_CHARS: usize = 700;

/// The exit codes of `metactl`. Scripts rely on the numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    /// The command failed, or its outcome is unknown.
    Failed = 1,
    /// The command line is invalid.
    Usage = 2,
    /// None of the configured replicas responded.
    Unreachable = 3,
    /// The target of the command does not exist.
    NotFound = 4,
    /// A safety check refused a valid request.
    Refused = 5,
    /// The command's deadline passed.
    TimedOut = 6,
    /// The command found the cluster unhealthy.
    Unhealthy = 10,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// A failed command's exit code, message and advice.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The exit code of the process.
    pub exit: Exit,
    /// The error message. Empty if the command's output has described the failure.
    message: String,
    /// Advice on how to resolve the error.
    advice: Option<String>,
    /// The cure of the failure's root cause, which is printed last.
    cure: Option<Box<Cure>>,
}

impl Failure {
    /// Creates a failure without advice.
    pub fn new(exit: Exit, what: impl Into<String>) -> Failure {
        Failure { exit, message: what.into(), advice: None, cure: None }
    }

    /// Creates a failure that prints nothing, for a command whose output ends with the cause and the cure.
    pub fn silent(exit: Exit) -> Failure {
        Failure::new(exit, "")
    }

    /// Puts the root cause before the error message, and its cure last.
    pub fn with_root_cause(self, cause: Cause) -> Failure {
        let cause = CauseRow::from(cause);
        // Only the advice for an unknown outcome still matters. Any other would compete with the cure.
        let advice = self.advice.filter(|_| self.exit == Exit::Failed);
        let message = format!("{}\n{INDENT}As a result: {}", cell(&cause.text), self.message);
        Failure { advice, message, ..self }.with_cure(Cure::from(&cause))
    }

    /// Ends the error with a cure. Shortens a message that would push the cause off the screen.
    pub fn with_cure(mut self, cure: Cure) -> Failure {
        if let Some((end, _)) = self.message.char_indices().nth(MAX_MESSAGE_CHARS) {
            self.message.replace_range(end.., "...");
        }
        Failure { cure: Some(Box::new(cure)), ..self }
    }

    /// Adds advice on how to resolve the failure.
    pub fn with_advice(self, advice: impl Into<String>) -> Failure {
        Failure { advice: Some(advice.into()), ..self }
    }

    /// Removes the advice, so that a cure can take its place.
    pub fn without_advice(self) -> Failure {
        Failure { advice: None, ..self }
    }

    /// Prints the failure on stderr. Wraps it only on a terminal, so that a log keeps each message on one line.
    pub fn print(&self) {
        if self.message.is_empty() {
            return;
        }
        let size = rustix::termios::tcgetwinsize(std::io::stderr()).ok();
        let width = size.map(|size| usize::from(size.ws_col)).filter(|columns| *columns > 2 * INDENT.len());
        print_stderr(&self.render(width.unwrap_or(usize::MAX)));
    }

    fn render(&self, width: usize) -> String {
        let paragraphs = self.message.lines().chain(self.advice.iter().flat_map(|advice| advice.lines()));
        let mut lines = Vec::new();
        for paragraph in paragraphs.map(|line| line.strip_prefix(INDENT).unwrap_or(line)) {
            for line in wrap(paragraph, width.saturating_sub(INDENT.len())) {
                lines.push(format!("{}{line}", if lines.is_empty() { "error: " } else { INDENT }));
            }
        }
        lines.extend(self.cure.iter().flat_map(|cure| cure_lines(cure, INDENT.len(), width)));
        lines.join("\n")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.render(usize::MAX))
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        let failure = Failure::new(exit_code_for(&error), error.to_string());
        match advice_for(&error) {
            Some(advice) => failure.with_advice(advice),
            None => failure,
        }
    }
}

/// Maps a client error to an exit code.
fn exit_code_for(error: &ClientError) -> Exit {
    match error {
        ClientError::Config(_) | ClientError::InvalidArgument(_) => Exit::Usage,
        ClientError::NobodyReachable { .. } => Exit::Unreachable,
        // Reachable replicas without a leader mean an unhealthy cluster, not a connection failure.
        ClientError::NoLeader { .. } => Exit::Unhealthy,
        ClientError::NotFound(_) => Exit::NotFound,
        // `OtherInstallation` is the client's own safety check against mixing two installations.
        ClientError::Refused(_)
        | ClientError::OtherInstallation { .. }
        | ClientError::OtherLineage { .. }
        | ClientError::SeveralClusters { .. } => Exit::Refused,
        ClientError::TimedOut { .. } => Exit::TimedOut,
        // An unknown outcome is not `TimedOut`: a script that retries on timeouts must not repeat the change.
        _ => Exit::Failed,
    }
}

fn advice_for(error: &ClientError) -> Option<&'static str> {
    match error {
        ClientError::Config(_) => Some("Check --metasrv, or the environment variable METACTL_METASRV."),
        ClientError::NobodyReachable { .. } => Some(
            "Start a replica, or pass the gRPC address of a running one in --metasrv or METACTL_METASRV.",
        ),
        ClientError::NoLeader { .. } => {
            Some("An election takes a few seconds. Run `metactl wait --for leader`, then try again.")
        }
        ClientError::OtherInstallation { .. } => {
            Some("List the replicas of only one installation in --metasrv.")
        }
        ClientError::TimedOut { .. } => {
            Some("Try again with a longer --timeout, or run `metactl status` to find the cause.")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metasrv_client::ConfigError;

    use super::*;

    /// Pins the exit code of every client error. `exit_code_for` matches every variant, so a new variant does
    /// not compile until it has a code.
    #[test]
    fn every_error_has_its_exit_code() {
        let (addr, why, what) = (|| "a:1".to_owned(), || "why".to_owned(), "create regions");
        for (error, code) in [
            (ClientError::Config(ConfigError { violations: Vec::new() }), 2),
            (ClientError::InvalidArgument(why()), 2),
            (ClientError::NobodyReachable { why: why() }, 3),
            (ClientError::NotFound(why()), 4),
            (ClientError::Refused(why()), 5),
            (ClientError::OtherInstallation { addr: addr(), ours: 1, theirs: 2 }, 5),
            (ClientError::TimedOut { what, after: Duration::from_secs(1), why: why() }, 6),
            (ClientError::NoLeader { why: why() }, 10),
            (ClientError::NotLeader { addr: addr(), leader: None, term: 1 }, 1),
            (ClientError::LeaderChanged { addr: addr(), term: 2 }, 1),
            (ClientError::LowerTerm { addr: addr(), term: 1, highest: 2 }, 1),
            (ClientError::StaleIncarnation { known: 1, message: why() }, 1),
            (ClientError::Superseded { message: why() }, 1),
            (ClientError::Ended { addr: addr() }, 1),
            (ClientError::Transport { addr: addr(), why: why() }, 1),
            (ClientError::Failed(why()), 1),
            (ClientError::Unknown { what, why: why() }, 1),
        ] {
            assert_eq!(exit_code_for(&error) as u8, code, "{error:?}");
        }
    }

    #[test]
    fn a_root_cause_comes_first_and_its_cure_replaces_other_advice() {
        let cause = Cause {
            text: "etcd is out of space".to_owned(),
            advice: "Free some.".to_owned(),
            command: "metactl etcd reclaim-space --etcd-endpoints http://a:2379".to_owned(),
            ..Cause::default()
        };
        let failure = Failure::new(Exit::TimedOut, "late ".repeat(500)).with_advice("Wait.");
        let screen = failure.with_root_cause(cause).render(80);
        assert!(screen.starts_with("error: etcd is out of space\n       As a result: late"), "{screen}");
        let end = "Free some:\n       metactl etcd reclaim-space --etcd-endpoints http://a:2379";
        assert!(screen.ends_with(end) && !screen.contains("Wait."), "{screen}");
        assert!(screen.lines().count() < 24 && screen.lines().all(|line| line.len() <= 80), "{screen}");
    }

    #[test]
    fn a_lost_answer_says_so_and_what_to_do() {
        let lost =
            ClientError::Unknown { what: "create regions", why: "a:1 did not answer in time".to_owned() };
        let said = Failure::from(lost).to_string();
        for part in ["create regions", "may or may not have been applied", "a:1", "metactl events"] {
            assert!(said.contains(part), "{part} is missing: {said}");
        }
    }

    #[test]
    fn an_error_says_what_where_and_what_to_do() {
        let nobody = ClientError::NobodyReachable { why: "a:1: connection refused".to_owned() };
        let said = Failure::from(nobody).to_string();
        assert!(
            said.starts_with("error: no metasrv replica could be reached: a:1: connection refused\n"),
            "{said}"
        );
        assert!(said.contains("--metasrv") && said.contains("METACTL_METASRV"), "{said}");
    }
}
