//! Counts the storage operations of a change, and holds or fails one of them.
//!
//! Blocking work normally runs inline on the simulation's thread. While the gate is armed, each job gets a thread, and the simulation
//! waits until that thread finishes or is held. Only one thread runs at any time, so a case repeats exactly.
//!
//! While an operation is held, no other storage operation of that datanode starts. The held thread may own locks that they need.

use std::cell::RefCell;
use std::fmt::Display;
use std::io::{Error, Result};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::trace::Trace;
use crate::{entropy, host};

tokio::task_local! {
    /// Set while a client's put or get runs. Its operations are not part of the change, and are not counted.
    pub(super) static CLIENT: ();
}

thread_local! {
    /// Set on the thread of a job whose operations are counted.
    static JOB: RefCell<Option<Job>> = const { RefCell::new(None) };
}

struct Job {
    host: String,
    /// Signals that the job is held. Dropping it signals that the job has ended.
    held: SyncSender<()>,
    /// Receives a message to resume. A closed channel means that the process was killed.
    resume: Receiver<()>,
}

/// The effect on the chosen operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Effect {
    Fail,
    Hold,
}

/// A storage operation that was counted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Operation {
    pub host: String,
    pub name: String,
}

#[derive(Default)]
struct State {
    armed: bool,
    /// The number of the operation to interrupt, counted from 1.
    trigger: Option<(usize, Effect)>,
    operations: Vec<Operation>,
    held_thread: Option<(JoinHandle<()>, SyncSender<()>)>,
    panicked: bool,
}

/// Counts and interrupts storage operations. A storage under test must pass every operation through it.
/// Clones share one state.
#[derive(Clone)]
pub struct Gate {
    state: Arc<Mutex<State>>,
    /// The host that has a held operation.
    held_host: watch::Sender<Option<String>>,
    trace: Trace,
}

impl Gate {
    pub(super) fn new(trace: Trace) -> Gate {
        Gate { state: Arc::default(), held_host: watch::channel(None).0, trace }
    }

    /// Call before each operation of an asynchronous storage. Waits while the datanode is paused.
    ///
    /// # Errors
    /// The storage must fail the operation with this error, without attempting it.
    pub async fn before(&self, operation: impl Display) -> Result<()> {
        let host = host::running();
        self.wait_while_held(&host).await;
        if !self.counts_caller() {
            return Ok(());
        }
        match self.count(&host, &operation) {
            Some(Effect::Fail) => return Err(injected()),
            Some(Effect::Hold) => self.wait_while_held(&host).await,
            None => {}
        }
        Ok(())
    }

    /// Runs blocking work in place of `tokio::task::spawn_blocking`.
    ///
    /// Returns when the job has ended or is held, so the job must send its result through a channel.
    pub async fn run_blocking(&self, job: Box<dyn FnOnce() + Send>) {
        let host = host::running();
        self.wait_while_held(&host).await;
        if !self.counts_caller() {
            return job();
        }
        let ((held, is_held), (resume, resumed)) = (sync_channel(1), sync_channel(1));
        let (seed, logs) = (rand::random(), tracing::dispatcher::get_default(Clone::clone));
        let thread = std::thread::spawn(move || {
            entropy::begin(seed);
            JOB.set(Some(Job { host, held, resume: resumed }));
            tracing::dispatcher::with_default(&logs, job);
            JOB.set(None);
        });
        match is_held.recv() {
            Ok(()) => self.state().held_thread = Some((thread, resume)),
            Err(_) => self.join(thread),
        }
    }

    /// Call before each operation inside [`Gate::run_blocking`]. Blocks while the datanode is paused.
    ///
    /// # Errors
    /// The storage must fail the operation with this error, without attempting it.
    pub fn before_blocking(&self, operation: impl Display) -> Result<()> {
        JOB.with_borrow(|job| {
            let Some(job) = job else { return Ok(()) };
            match self.count(&job.host, &operation) {
                Some(Effect::Fail) => Err(injected()),
                Some(Effect::Hold) if job.held.send(()).is_err() || job.resume.recv().is_err() => {
                    // The process was killed. Unwinding skips the storage's error handling, as a real death does.
                    std::panic::resume_unwind(Box::new(()))
                }
                Some(Effect::Hold) | None => Ok(()),
            }
        })
    }

    /// Starts to count operations. Counting stops at the trigger.
    pub(super) fn arm(&self, trigger: Option<(usize, Effect)>) {
        let mut state = self.state();
        (state.armed, state.trigger) = (true, trigger);
    }

    /// Returns whether the gate is counting operations, and has not reached its trigger yet.
    pub(super) fn is_armed(&self) -> bool {
        self.state().armed
    }

    /// Stops counting, and returns the operations so far.
    pub(super) fn disarm(&self) -> Vec<Operation> {
        let mut state = self.state();
        state.armed = false;
        state.operations.clone()
    }

    /// Lets the held operation continue. A blocking job runs to its end before this returns.
    pub(super) fn resume(&self) {
        let held = self.state().held_thread.take();
        if let Some((thread, resume)) = held {
            // The thread waits on this channel, so the send cannot fail.
            let _ = resume.send(());
            self.join(thread);
        }
        self.held_host.send_replace(None);
    }

    /// Ends the held job without another storage operation. Call after its process was killed.
    pub(super) fn abandon(&self) {
        let held = self.state().held_thread.take();
        if let Some((thread, resume)) = held {
            drop(resume);
            // The thread unwinds on purpose.
            let _ = thread.join();
        }
        self.held_host.send_replace(None);
    }

    /// Whether a job has panicked on its own thread.
    pub(super) fn has_panicked(&self) -> bool {
        self.state().panicked
    }

    fn counts_caller(&self) -> bool {
        self.is_armed() && CLIENT.try_with(|()| ()).is_err()
    }

    fn count(&self, host: &str, operation: &dyn Display) -> Option<Effect> {
        let mut state = self.state();
        if !state.armed {
            return None;
        }
        state.operations.push(Operation { host: host.to_owned(), name: operation.to_string() });
        let number = state.operations.len();
        let effect = state.trigger.filter(|(point, _)| *point == number).map(|(_, effect)| effect);
        let note = effect.map(|effect| format!(" <- {effect:?}")).unwrap_or_default();
        self.trace.say(host, &format!("storage operation {number}: {operation}{note}"));
        state.armed = effect.is_none();
        if effect == Some(Effect::Hold) {
            self.held_host.send_replace(Some(host.to_owned()));
        }
        effect
    }

    async fn wait_while_held(&self, host: &str) {
        if self.held_host.borrow().as_deref() == Some(host) {
            // `self` owns a sender, so the channel stays open.
            let _ = self.held_host.subscribe().wait_for(|held| held.as_deref() != Some(host)).await;
        }
    }

    fn join(&self, thread: JoinHandle<()>) {
        if thread.join().is_err() {
            self.state().panicked = true;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

fn injected() -> Error {
    Error::other("the test failed this storage operation")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    fn armed(point: usize, effect: Effect) -> Gate {
        let gate = Gate::new(Trace::new(10, false));
        gate.arm(Some((point, effect)));
        gate
    }

    /// Starts a blocking job of three operations. Returns the count of those that it has performed.
    async fn start_job(gate: &Gate) -> Arc<AtomicUsize> {
        let done = Arc::new(AtomicUsize::new(0));
        let (inner, counter) = (gate.clone(), Arc::clone(&done));
        let job = move || {
            for _ in 0..3 {
                if inner.before_blocking("write").is_ok() {
                    counter.fetch_add(1, Ordering::SeqCst);
                }
            }
        };
        gate.run_blocking(Box::new(job)).await;
        done
    }

    #[tokio::test]
    async fn a_blocking_job_is_failed_resumed_or_killed_at_the_chosen_operation() {
        assert_eq!(start_job(&armed(2, Effect::Fail)).await.load(Ordering::SeqCst), 2);
        for (end, expected) in [(Gate::resume as fn(&Gate), 3), (Gate::abandon, 1)] {
            let gate = armed(2, Effect::Hold);
            let done = start_job(&gate).await;
            assert_eq!(done.load(Ordering::SeqCst), 1);
            end(&gate);
            assert_eq!(done.load(Ordering::SeqCst), expected);
            assert!(!gate.has_panicked());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_asynchronous_operation_is_failed_or_held_and_clients_are_not_counted() {
        let gate = armed(2, Effect::Fail);
        CLIENT.scope((), gate.before("put")).await.unwrap();
        gate.before("read").await.unwrap();
        gate.before("write").await.unwrap_err();
        gate.before("write").await.unwrap();
        assert_eq!(gate.disarm().len(), 2);

        let gate = armed(1, Effect::Hold);
        let mut held = std::pin::pin!(gate.before("write"));
        tokio::time::timeout(Duration::from_secs(1), &mut held).await.unwrap_err();
        tokio::time::timeout(Duration::from_secs(1), gate.before("other")).await.unwrap_err();
        gate.resume();
        held.await.unwrap();
    }
}
