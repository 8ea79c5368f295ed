//! A text log for services. Needs the feature `process`.

use metasrv_settings::escape::EscapedFields;

/// Logs the `tracing` events of level `info` and above to stderr, one line each. Line breaks, escape sequences and other
/// invisible characters are escaped, so a key or another client's text cannot forge a line or control a terminal.
///
/// Does nothing if the process already has a global subscriber.
pub fn log_to_stderr() {
    let log =
        tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).fmt_fields(EscapedFields);
    // The only error is that a subscriber exists.
    let _ = log.try_init();
}
