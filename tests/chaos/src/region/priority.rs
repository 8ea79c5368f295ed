//! Who goes first on the processors that a whole world shares.
//!
//! Writers and datanodes would have machines of their own. Here a put also waits for three members of etcd, for three replicas, and for whatever
//! else runs on the machine, at times for longer than a move takes.

use rustix::process::{Pid, getpriority_process, setpriority_process};

/// Steps of nice that this process goes up by: one and a half times the share of the servers. More may starve the servers that carry the routes.
const BEFORE_SERVERS: i32 = 2;

/// The same for the whole world, beside other programs.
const BEFORE_OTHERS: i32 = 10;

/// Where Linux shares the processors among sessions first, and nice counts only within one, this holds the session's own nice. See `sched(7)`.
const AUTOGROUP: &str = "/proc/self/autogroup";

/// While it is kept, this process and what it starts go before what it has started already. It needs root; what is not allowed stays as it is.
pub struct Precedence {
    own: i32,
    session: Option<i32>,
}

impl Precedence {
    /// From now on.
    pub fn take() -> Precedence {
        let said = std::fs::read_to_string(AUTOGROUP).unwrap_or_default();
        let session = said.split_whitespace().last().and_then(|nice| nice.parse::<i32>().ok());
        let own = getpriority_process(None).unwrap_or(0);
        set(own - BEFORE_SERVERS, session.map(|nice| (nice - BEFORE_OTHERS).max(-20)));
        Precedence { own, session }
    }
}

impl Drop for Precedence {
    fn drop(&mut self) {
        set(self.own, self.session);
    }
}

fn set(own: i32, session: Option<i32>) {
    // Each thread has a nice of its own, and hands it down.
    for thread in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        if let Some(id) = thread.file_name().to_str().and_then(|id| Pid::from_raw(id.parse().ok()?)) {
            let _ = setpriority_process(Some(id), own);
        }
    }
    if let Some(nice) = session {
        let _ = std::fs::write(AUTOGROUP, nice.to_string());
    }
}
