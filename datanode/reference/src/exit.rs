//! The exit codes of the `datanode` program, and the failure of a command.

/// Exit code for an invalid command line (`EX_USAGE` of sysexits.h). Nothing was started.
pub const EXIT_USAGE: u8 = 64;

/// Exit code for a failed command, or a datanode that stopped without a signal.
pub const EXIT_FAILURE: u8 = 1;

/// Exit code after a newer process with the same node id has taken over. Do not restart after this code: the
/// two processes would keep replacing each other.
pub const EXIT_SUPERSEDED: u8 = 3;

/// Exit code when `datanode get` finds no value, or the keyspace does not exist.
pub const EXIT_NOT_FOUND: u8 = 4;

/// The exit code and error message of a failed command.
pub struct CommandFailure {
    pub code: u8,
    pub why: String,
}

impl From<String> for CommandFailure {
    fn from(why: String) -> CommandFailure {
        CommandFailure { code: EXIT_FAILURE, why }
    }
}
