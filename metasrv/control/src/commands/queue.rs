//! The [`Command`] trait, and the queue that takes commands to the control loop.

use std::collections::VecDeque;

use metasrv_base::actor::Actor;
use metasrv_core::time::BootTime;
use tokio::sync::{mpsc, watch};

use crate::context::settings::SettingSubject;
use crate::state::ControlState;
use metasrv_leader::{ControlError, QUEUE_CAPACITY, Reply, answer, call};

/// Number of commands that may wait for a change of their setting. An operator's script has a handful in
/// flight.
pub(super) const MAX_WAITING: usize = 64;

/// A request that the control loop executes.
pub trait Command: Send + 'static {
    /// The reply to the command.
    type Response: Send + 'static;

    /// Returns the operator setting that the command changes. The command waits while another change of that
    /// setting is in flight.
    fn subject(&self) -> Option<SettingSubject> {
        None
    }

    /// Executes the command in the loop, without waiting for I/O. `reply` may be sent later, from a task.
    fn run(self, state: &mut ControlState, reply: Reply<Self::Response>, now: BootTime);
}

/// Runs a command, or refuses it with the error.
type Execute = Box<dyn FnOnce(Result<&mut ControlState, ControlError>) + Send>;

/// A command with its reply channel and the operator who sent it.
pub(crate) struct Envelope {
    subject: Option<SettingSubject>,
    execute: Execute,
}

/// Sends commands to the control loop of one term. Clones reach the same loop.
#[derive(Clone)]
pub struct ControlHandle {
    commands: mpsc::Sender<Envelope>,
    /// Has one receiver for each command whose caller waits for the reply.
    running: watch::Sender<()>,
}

impl ControlHandle {
    /// Sends a command to the loop and waits for its reply.
    ///
    /// # Errors
    /// The command was refused, the queue is full, or the term ended. The [`ControlError`] variant indicates
    /// whether the command may have been executed.
    pub async fn send<C: Command>(&self, command: C) -> Result<C::Response, ControlError> {
        let (subject, actor) = (command.subject(), Actor::current());
        let envelope = |reply| {
            let execute: Execute = Box::new(move |state| match state {
                Ok(state) => {
                    let now = state.cx.leader.clock().now();
                    actor.in_scope(|| command.run(state, reply, now));
                }
                Err(error) => answer(reply, Err(error)),
            });
            Envelope { subject, execute }
        };
        let _running = self.running.subscribe();
        call(&self.commands, envelope).await
    }

    /// Resolves when no caller waits for the reply to a command.
    pub async fn idle(&self) {
        self.running.closed().await;
    }
}

/// The loop's end of the queue.
pub(crate) struct CommandQueue {
    incoming: mpsc::Receiver<Envelope>,
    /// Commands whose setting is being changed, in the order of arrival.
    waiting: VecDeque<Envelope>,
}

impl CommandQueue {
    /// Creates a queue and the handle that sends to it.
    pub(crate) fn new() -> (ControlHandle, CommandQueue) {
        let (commands, incoming) = mpsc::channel(QUEUE_CAPACITY);
        (
            ControlHandle { commands, running: watch::Sender::new(()) },
            CommandQueue { incoming, waiting: VecDeque::new() },
        )
    }

    /// Waits for the next command. Cancel safe.
    pub(crate) async fn receive(&mut self) -> Option<Envelope> {
        self.incoming.recv().await
    }

    /// Runs a command, or keeps it until the change of its setting has ended.
    pub(crate) fn dispatch(&mut self, state: &mut ControlState, command: Envelope) {
        let must_wait = command.subject.is_some_and(|subject| {
            state.cx.settings.is_changing(subject)
                || self.waiting.iter().any(|earlier| earlier.subject == Some(subject))
        });
        if !must_wait {
            (command.execute)(Ok(state));
        } else if self.waiting.len() < MAX_WAITING {
            self.waiting.push_back(command);
        } else {
            (command.execute)(Err(ControlError::Busy));
        }
    }

    /// Runs the waiting commands whose setting is free again.
    pub(crate) fn dispatch_waiting(&mut self, state: &mut ControlState) {
        for command in std::mem::take(&mut self.waiting) {
            self.dispatch(state, command);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::commands::Assess;

    #[tokio::test]
    async fn the_handle_is_idle_only_after_the_reply() {
        let (handle, mut queue) = CommandQueue::new();
        let mut sent = std::pin::pin!(handle.send(Assess));
        assert!(sent.as_mut().now_or_never().is_none());
        let command = queue.receive().await.unwrap();
        assert!(handle.idle().now_or_never().is_none());
        (command.execute)(Err(ControlError::Busy));
        assert!(sent.await.is_err() && handle.idle().now_or_never().is_some());
    }
}
