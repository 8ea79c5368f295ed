//! Commands on running procedures: list and cancel.

use metasrv_core::procedure::ProcedureId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    CancelProcedureRequest, CancelProcedureResponse, ListProceduresRequest, ListProceduresResponse,
};
use metasrv_store::schema::event;

use super::queue::Command;
use crate::state::ControlState;
use metasrv_leader::{Reply, answer};

/// Lists the running migrations and drains.
impl Command for ListProceduresRequest {
    type Response = ListProceduresResponse;

    fn run(self, state: &mut ControlState, reply: Reply<ListProceduresResponse>, _: BootTime) {
        answer(
            reply,
            Ok(ListProceduresResponse {
                procedures: state.procedures.list(),
                term: state.cx.leader.leadership().term().0,
            }),
        );
    }
}

/// Cancels a procedure. Replies when the cancellation is stored.
impl Command for CancelProcedureRequest {
    type Response = CancelProcedureResponse;

    fn run(self, state: &mut ControlState, reply: Reply<CancelProcedureResponse>, _: BootTime) {
        let id = ProcedureId(self.id);
        if state.procedures.describe(id).is_some() {
            state.cx.leader.writer().queue_event(event::cancel_requested(self.id, &self.reason));
        }
        state.procedures.cancel(id, self.reason, reply);
    }
}
