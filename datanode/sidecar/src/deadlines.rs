//! [`Deadlines`]: tells the [watchdog](crate::watchdog) of the earliest time at which the application must be dead.

use std::collections::HashMap;
use std::io::{self, IsTerminal as _};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use datanode::BootTime;
use parking_lot::Mutex;

use crate::watchdog::send_deadline;

/// The deadlines of all calls and leases, and the socket of the current watchdog.
#[derive(Clone, Default)]
pub(crate) struct Deadlines(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    by_number: HashMap<u64, BootTime>,
    next_number: u64,
    /// The socket, and the last deadline that it has carried.
    watchdog: Option<(UnixStream, BootTime)>,
}

impl State {
    fn earliest(&self) -> BootTime {
        self.by_number.values().min().copied().unwrap_or(BootTime::MAX)
    }
}

/// One deadline, which applies until it is dropped.
pub(crate) struct Deadline(Deadlines, u64);

impl Deadlines {
    /// Adds a deadline that is not set yet.
    pub fn add(&self) -> Deadline {
        let state = &mut *self.0.lock();
        state.next_number += 1;
        Deadline(self.clone(), state.next_number)
    }

    /// Lets a new watchdog start the application. A terminal must not stop it, so that is not its input.
    pub fn connect(&self, socket: UnixStream) -> io::Result<()> {
        let (state, input) = (&mut *self.0.lock(), io::stdin());
        send_deadline(&socket, state.earliest(), (!input.is_terminal()).then(|| input.as_fd()).as_slice())?;
        state.watchdog = Some((socket, state.earliest()));
        Ok(())
    }

    /// Makes the watchdog kill the application now.
    pub fn disconnect(&self) {
        if let Some((socket, _)) = self.0.lock().watchdog.take() {
            // An error only means that the watchdog has exited.
            let _ = socket.shutdown(Shutdown::Write);
        }
    }

    fn change(&self, change: impl FnOnce(&mut HashMap<u64, BootTime>)) {
        let state = &mut *self.0.lock();
        change(&mut state.by_number);
        let earliest = state.earliest();
        // The socket is full only while the watchdog is paused. The next change then sends the deadline again.
        if let Some((socket, sent)) = state.watchdog.as_mut().filter(|(_, sent)| *sent != earliest)
            && send_deadline(socket, earliest, &[]).is_ok()
        {
            *sent = earliest;
        }
    }
}

impl Deadline {
    pub fn set(&self, deadline: BootTime) {
        self.0.change(|deadlines| _ = deadlines.insert(self.1, deadline));
    }
}

impl Drop for Deadline {
    fn drop(&mut self) {
        self.0.change(|deadlines| _ = deadlines.remove(&self.1));
    }
}
