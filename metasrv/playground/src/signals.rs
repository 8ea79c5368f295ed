//! Receives the signals that shut a playground down or report a resize of its terminal.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The meaning of a received signal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SignalEvent {
    /// The playground must shut down. Holds the name of the signal.
    Shutdown(&'static str),
    /// The terminal was resized.
    Resize,
}

/// Listeners for the signals that a playground handles.
///
/// Once these are installed, the signals no longer terminate the process directly. The playground shuts down
/// its children first.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
    resize: Signal,
}

impl Signals {
    /// Installs the signal handlers.
    ///
    /// # Errors
    /// Fails if a handler cannot be registered.
    pub fn new() -> Result<Signals, String> {
        let receive =
            |kind| signal(kind).map_err(|error| format!("cannot install a signal handler: {error}"));
        Ok(Signals {
            interrupt: receive(SignalKind::interrupt())?,
            terminate: receive(SignalKind::terminate())?,
            hangup: receive(SignalKind::hangup())?,
            resize: receive(SignalKind::window_change())?,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> SignalEvent {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => SignalEvent::Shutdown("SIGINT"),
            _ = self.terminate.recv() => SignalEvent::Shutdown("SIGTERM"),
            // SIGHUP means that the terminal was closed.
            _ = self.hangup.recv() => SignalEvent::Shutdown("SIGHUP"),
            _ = self.resize.recv() => SignalEvent::Resize,
        }
    }

    /// Waits for the next shutdown signal and returns its name.
    pub async fn wait_for_shutdown(&mut self) -> &'static str {
        loop {
            if let SignalEvent::Shutdown(name) = self.next().await {
                return name;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends each signal to the test process and checks the resulting event.
    #[tokio::test]
    async fn signals_are_heard_as_what_they_mean() {
        use rustix::process::{Signal as Kind, getpid, kill_process};
        let mut signals = Signals::new().unwrap();
        for (kind, meant) in [
            (Kind::INT, SignalEvent::Shutdown("SIGINT")),
            (Kind::TERM, SignalEvent::Shutdown("SIGTERM")),
            (Kind::HUP, SignalEvent::Shutdown("SIGHUP")),
            (Kind::WINCH, SignalEvent::Resize),
        ] {
            kill_process(getpid(), kind).unwrap();
            assert_eq!(signals.next().await, meant);
        }
        kill_process(getpid(), Kind::WINCH).unwrap();
        kill_process(getpid(), Kind::TERM).unwrap();
        assert_eq!(signals.wait_for_shutdown().await, "SIGTERM");
    }
}
