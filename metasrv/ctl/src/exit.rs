//! Exit codes for scripts, and error messages with advice for operators.

use std::fmt;
use std::process::ExitCode;

use metasrv_client::ClientError;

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
    /// The error message.
    message: String,
    /// Advice on how to resolve the error.
    advice: Option<String>,
}

impl Failure {
    /// Creates a failure without advice.
    pub fn new(exit: Exit, what: impl Into<String>) -> Failure {
        Failure { exit, message: what.into(), advice: None }
    }

    /// Puts the root cause, and a command that helps, before the error message.
    pub fn with_cause(self, cause: &str, command: &str) -> Failure {
        // A known cause means that replicas responded, so drop the advice to name other replicas.
        let advice = self.advice.filter(|_| self.exit != Exit::Unreachable);
        Failure {
            advice,
            message: format!("{cause}\n       Type: {command}\n       Because of this: {}", self.message),
            ..self
        }
    }

    /// Adds advice on how to resolve the failure.
    pub fn with_advice(self, advice: impl Into<String>) -> Failure {
        Failure { advice: Some(advice.into()), ..self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error: {}", self.message)?;
        match &self.advice {
            Some(advice) => write!(f, "\n       {advice}"),
            None => Ok(()),
        }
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
        ClientError::Refused(_) | ClientError::OtherInstallation { .. } => Exit::Refused,
        ClientError::TimedOut { .. } => Exit::TimedOut,
        ClientError::NotLeader { .. }
        | ClientError::LeaderChanged { .. }
        | ClientError::LowerTerm { .. }
        | ClientError::StaleIncarnation { .. }
        | ClientError::Superseded { .. }
        | ClientError::Ended { .. }
        | ClientError::Transport { .. }
        | ClientError::Failed(_)
        // An unknown outcome is not `TimedOut`: a script that retries on timeouts must not repeat the change.
        | ClientError::Unknown { .. } => Exit::Failed,
    }
}

fn advice_for(error: &ClientError) -> Option<&'static str> {
    match error {
        ClientError::Config(_) => Some("Check --metasrv, or the environment's METACTL_METASRV."),
        ClientError::NobodyReachable { .. } => {
            Some("Name running replicas by --metasrv HOST:PORT,… or in METACTL_METASRV.")
        }
        ClientError::NoLeader { .. } => {
            Some("`metactl status` shows what each replica knows. An election takes seconds; then try again.")
        }
        ClientError::OtherInstallation { .. } => Some("Name replicas of one installation only by --metasrv."),
        ClientError::TimedOut { .. } => {
            Some("`metactl status` shows what each replica knows. --timeout lets a command try for longer.")
        }
        ClientError::Unknown { .. } => {
            Some("`metactl region list` and `metactl leader show` tell what has become of it.")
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
    fn a_lost_answer_says_so_and_what_to_do() {
        let lost =
            ClientError::Unknown { what: "create regions", why: "a:1 did not answer in time".to_owned() };
        let said = Failure::from(lost).to_string();
        for part in ["create regions", "may or may not have been done", "a:1", "metactl region list"] {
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
