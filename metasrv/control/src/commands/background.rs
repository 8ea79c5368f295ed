//! The steps that commands share when they write to the store.

use metasrv_base::actor;
use metasrv_base::clock::wall_clock_ms;
use metasrv_core::time::BootTime;

use crate::context::Context;
use crate::context::settings::{ChangeOrigin, CommitResult};
use crate::state::{Continuation, ControlState};
use metasrv_leader::{ControlError, Reply, answer};

/// Returns the reason, the term and the time that a changed setting records.
pub fn origin<'a>(cx: &Context, reason: &'a str, now: BootTime) -> ChangeOrigin<'a> {
    ChangeOrigin { reason, term: cx.leader.leadership().term(), now, wall_ms: wall_clock_ms() }
}

/// Runs `commit` in the background and applies its result. After a success, `respond` makes the reply.
pub fn commit_and_reply<T: Send + 'static>(
    state: &mut ControlState,
    commit: impl Future<Output = CommitResult> + Send + 'static,
    reply: Reply<T>,
    respond: impl FnOnce(&mut ControlState) -> T + Send + 'static,
) {
    state.command_tasks.spawn(&state.cx.leader, async move {
        let result = commit.await;
        Box::new(move |state: &mut ControlState| {
            let applied = result.apply(&mut state.cx.settings, &state.cx.leader);
            answer(reply, applied.map(|()| respond(state)));
        }) as Continuation
    });
}

/// Runs the rest of a command in the background, on behalf of its operator, and replies with the result.
pub fn reply_from_task<T: Send + 'static>(
    state: &mut ControlState,
    reply: Reply<T>,
    task: impl Future<Output = Result<T, ControlError>> + Send + 'static,
) {
    state.command_tasks.spawn(
        &state.cx.leader,
        actor::inherit(async move {
            let result = task.await;
            Box::new(move |_: &mut ControlState| answer(reply, result)) as Continuation
        }),
    );
}
