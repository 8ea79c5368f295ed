//! Limits the CPU time of a group of processes, as a cgroup's quota does, but without root.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use metasrv_tests::process::{Process, cpu_time_of};
use metasrv_tests::wait::now;

/// Interval at which the group gets new CPU time. This is the kernel's default period.
const PERIOD: Duration = Duration::from_millis(100);

/// Interval between two readings of the used CPU time, while the group runs.
const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// Stops all processes of a group whenever they have used up their share. Dropping it ends the limit.
pub struct Quota {
    running: Option<(mpsc::SyncSender<()>, JoinHandle<()>)>,
}

impl Quota {
    /// Limits the processes to `cores` together. They must outlive the quota.
    pub fn start(processes: &[&Process], cores: f64) -> Quota {
        let ids: Vec<u32> = processes.iter().map(|process| process.id()).collect();
        let (sender, ended) = mpsc::sync_channel(0);
        Quota { running: Some((sender, std::thread::spawn(move || enforce(&ids, cores, &ended)))) }
    }
}

impl Drop for Quota {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.running.take() {
            drop(sender);
            drop(thread.join());
        }
    }
}

fn enforce(ids: &[u32], cores: f64, ended: &mpsc::Receiver<()>) {
    let used = || ids.iter().map(|id| cpu_time_of(*id)).sum::<Duration>();
    let signal = |signal| {
        for pid in ids.iter().filter_map(|id| Pid::from_raw(i32::try_from(*id).ok()?)) {
            // A process that has exited fails the run elsewhere.
            let _ = kill_process(pid, signal);
        }
    };
    let (mut allowed, mut refill_at, mut is_stopped) = (used(), now(), false);
    loop {
        let used = used();
        while refill_at <= now() {
            // Unused time is lost, and excess time is paid back.
            allowed = allowed.min(used) + PERIOD.mul_f64(cores);
            refill_at = refill_at + PERIOD;
        }
        if is_stopped != (used >= allowed) {
            is_stopped = !is_stopped;
            signal(if is_stopped { Signal::STOP } else { Signal::CONT });
        }
        let wait = if is_stopped { refill_at.since(now()) } else { POLL_INTERVAL };
        if ended.recv_timeout(wait) != Err(RecvTimeoutError::Timeout) {
            return signal(Signal::CONT);
        }
    }
}
