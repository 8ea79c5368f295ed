//! One instruction of a procedure on its way to a node, and what its reply says to the core.
//!
//! | instruction | the reply is waited for | a success says | a failure says |
//! | --- | --- | --- | --- |
//! | open as a candidate | until a slow node has reported progress | nothing: the node's report does | the attempt failed |
//! | flush | as long as flushing may take | flushed | nothing: it is repeated |
//! | downgrade | as long as the gap may last | stopped, and at which position | nothing: it is repeated |
//! | pause | as long as it is worth it | paused | nothing |
//! | catch up | as long as the gap may last | caught up | it cannot catch up |
//! | upgrade | as long as it is not repeated | nothing: the node's report does | the attempt failed |
//! | close | as long as it is not repeated | nothing: the node's report does | nothing |
//!
//! All that is done for a procedure is one trace, whichever leaders do it: the installation and the procedure's id are its name.
//!
//! A reply counts only for the process that was meant: any other one refuses, by the nonce.

use std::time::Duration;

use metasrv_core::grant::Reported;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::procedure::ProcedureId;
use metasrv_core::procedure::instruction::{Answer, Instruction, Reply, Tell};
use metasrv_core::procedure::migrate::{Attempt, Patience};
use metasrv_proto::admin::{
    self, CatchUpRegions, CloseRegions, DowngradeRegions, FlushRegions, InstructionReply, OpenRegions,
    PauseRegions, RegionTarget, UpgradeRegions, instruction,
};
use metasrv_proto::meta::MailboxHeader;
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_trace::Context;
use tracing::Instrument as _;
use tracing::field::Empty;

use crate::leader::Leader;
use crate::mailbox::{HeartbeatMailbox, MailboxError};
use crate::wire;

/// Timeout of an instruction to open a candidate. A datanode replies within 5 s, also while the open is still running.
const OPEN_TIMEOUT: Duration = Duration::from_secs(7);

/// Characters of a datanode's error that are kept.
const MAX_ERROR_CHARS: usize = 512;

/// Prefix of the error with which a datanode reports work that is slow but still running.
const STILL_WORKING: &str = "still ";

/// The result of one instruction.
#[derive(Default, Debug)]
pub(super) struct Delivery {
    /// The answer for the core, if the reply has one.
    pub reply: Option<Reply>,
    /// Set for an instruction to open or upgrade the region.
    pub attempt: Option<Attempt>,
    /// The failure, for people.
    pub error: Option<String>,
    /// The time that the datanode's opens wait for a remote storage, if it has reported one.
    pub open_time: Option<Duration>,
}

impl Delivery {
    fn replied(tell: &Tell, reply: &InstructionReply) -> Delivery {
        let (region, _) = named(&tell.instruction);
        let outcome = reply.outcomes.iter().find(|outcome| outcome.region_id == region.0);
        let error = outcome.map(|outcome| outcome.error.as_str()).filter(|error| !error.is_empty());
        let attempt = match error {
            Some(error) if !error.starts_with(STILL_WORKING) => Attempt::Failed,
            _ => Attempt::Progressing,
        };
        let opens =
            matches!(tell.instruction, Instruction::OpenCandidate { .. } | Instruction::Upgrade { .. });
        let describe = |error: &str| {
            let error: String = error.chars().take(MAX_ERROR_CHARS).collect();
            format!("datanode {}, {}: {error}", tell.node, name(&tell.instruction))
        };
        Delivery {
            reply: understand(tell, reply),
            attempt: opens.then_some(attempt),
            error: error.map(describe),
            open_time: outcome
                .filter(|it| it.open_time_ms > 0)
                .map(|it| Duration::from_millis(it.open_time_ms.into())),
        }
    }

    fn timed_out(tell: &Tell) -> Delivery {
        if !matches!(tell.instruction, Instruction::OpenCandidate { .. }) {
            return Delivery::default();
        }
        let error =
            format!("datanode {}, {}: no reply within {OPEN_TIMEOUT:?}", tell.node, name(&tell.instruction));
        Delivery { attempt: Some(Attempt::Unanswered), error: Some(error), ..Delivery::default() }
    }
}

/// Sends an instruction of a procedure and waits for its reply.
pub(super) async fn send(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    id: ProcedureId,
    node: &NodeKey,
    tell: &Tell,
    patience: &Patience,
) -> Delivery {
    let trace = Context::of_numbers(leader.installation(), id.0, metasrv_trace::export::is_on());
    let span = tracing::info_span!(
        "instruction", trace_id = Empty, procedure = %id, %node, subject = name(&tell.instruction)
    );
    if let Some(trace) = &trace {
        metasrv_trace::join(&span, trace);
    }
    let onward = metasrv_trace::context_of(&span, trace);
    deliver(leader, mailbox, node, tell, patience, onward).instrument(span).await
}

async fn deliver(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: &NodeKey,
    tell: &Tell,
    patience: &Patience,
    trace: Option<Context>,
) -> Delivery {
    let subject = name(&tell.instruction);
    let instruction = on_wire(leader.term().0, tell, routed(leader, &tell.instruction));
    let mut message = mailbox.message(node, subject, Payload::Instruction(instruction));
    message.header = trace.map(|trace| MailboxHeader { tracing_context: trace.to_map() });
    let header = wire::response_header(node, leader.term(), leader.installation());
    let sent = mailbox.send(node, header, message, wait(&tell.instruction, patience)).await;
    let outcome = match &sent {
        Ok(_) => "replied",
        Err(MailboxError::NotSent { .. }) => "not_sent",
        Err(MailboxError::TimedOut { .. }) => "timed_out",
    };
    leader.count_instruction(subject, outcome);
    tracing::debug!(outcome, "told");
    match sent.map(|message| message.payload) {
        Ok(Some(Payload::InstructionReply(reply))) => {
            for outcome in reply.outcomes.iter().filter(|outcome| !outcome.error.is_empty()) {
                leader.nodes().note_move_error(node, RegionId(outcome.region_id), &outcome.error);
            }
            Delivery::replied(tell, &reply)
        }
        Ok(_) => {
            tracing::warn!(%node, instruction = subject, "the reply says nothing that is known here");
            Delivery::default()
        }
        Err(error) => {
            tracing::debug!(%error, instruction = subject, "an instruction of a procedure has no reply");
            match error {
                MailboxError::TimedOut { .. } => Delivery::timed_out(tell),
                MailboxError::NotSent { .. } => Delivery::default(),
            }
        }
    }
}

/// How long a reply is worth waiting for.
fn wait(instruction: &Instruction, patience: &Patience) -> Duration {
    match instruction {
        Instruction::Flush { .. } => patience.flush,
        Instruction::Pause { .. } => patience.pause,
        Instruction::Downgrade { .. } | Instruction::CatchUp { .. } => patience.gap,
        Instruction::OpenCandidate { .. } => OPEN_TIMEOUT,
        Instruction::Upgrade { .. } | Instruction::Close { .. } => patience.repeat,
    }
}

/// Its name in subjects, logs and metrics.
fn name(instruction: &Instruction) -> &'static str {
    match instruction {
        Instruction::OpenCandidate { .. } => "open_candidate",
        Instruction::Flush { .. } => "flush",
        Instruction::Downgrade { .. } => "downgrade",
        Instruction::Pause { .. } => "pause",
        Instruction::CatchUp { .. } => "catch_up",
        Instruction::Upgrade { .. } => "upgrade",
        Instruction::Close { .. } => "close",
    }
}

/// What whoever opens the region has to know of it beside its epoch: the keys that it has, and what it takes over.
fn routed(leader: &Leader, instruction: &Instruction) -> RegionTarget {
    let (region, epoch) = named(instruction);
    let leads = leader.nodes().route_of(region).filter(|(_, routed)| *routed == epoch);
    let target =
        leads.and_then(|(node, _)| leader.opening_targets(&node, &[Reported { region, epoch }]).pop());
    target.unwrap_or_default()
}

fn on_wire(term: u64, tell: &Tell, routed: RegionTarget) -> admin::Instruction {
    let target = |region: RegionId, epoch: Epoch| RegionTarget {
        region_id: region.0,
        epoch: epoch.0,
        range: routed.range.clone(),
        takes_over: routed.takes_over.clone(),
        until_refused: routed.until_refused,
        ..RegionTarget::default()
    };
    let action = match tell.instruction {
        Instruction::OpenCandidate { region, epoch } => instruction::Action::OpenRegions(OpenRegions {
            regions: vec![RegionTarget { candidate: true, ..target(region, epoch) }],
        }),
        Instruction::Flush { region, epoch } => {
            instruction::Action::FlushRegions(FlushRegions { regions: vec![target(region, epoch)] })
        }
        Instruction::Downgrade { region, epoch } => {
            instruction::Action::DowngradeRegions(DowngradeRegions { regions: vec![target(region, epoch)] })
        }
        Instruction::Pause { region, epoch } => {
            instruction::Action::PauseRegions(PauseRegions { regions: vec![target(region, epoch)] })
        }
        Instruction::CatchUp { region, epoch, position } => {
            // 0 stands for "to the end".
            let position = position.unwrap_or_default();
            let regions = vec![RegionTarget { position, ..target(region, epoch) }];
            instruction::Action::CatchUpRegions(CatchUpRegions { regions })
        }
        Instruction::Upgrade { region, epoch } => {
            instruction::Action::UpgradeRegions(UpgradeRegions { regions: vec![target(region, epoch)] })
        }
        Instruction::Close { region, epoch } => {
            instruction::Action::CloseRegions(CloseRegions { regions: vec![target(region, epoch)] })
        }
    };
    admin::Instruction { term, incarnation_nonce: tell.process.nonce, action: Some(action) }
}

/// What the reply says of the one region that the instruction named.
fn understand(tell: &Tell, reply: &InstructionReply) -> Option<Reply> {
    let (region, epoch) = named(&tell.instruction);
    let outcome = reply.outcomes.iter().find(|outcome| outcome.region_id == region.0)?;
    let is_done = outcome.error.is_empty();
    if !is_done {
        tracing::warn!(
            node = %tell.node, %region, %epoch, instruction = name(&tell.instruction), error = outcome.error,
            "an instruction of a procedure was not carried out"
        );
    }
    let answer = match (tell.instruction, is_done) {
        (Instruction::Flush { .. }, true) => Answer::Flushed,
        (Instruction::Pause { .. }, true) => Answer::Paused,
        (Instruction::Downgrade { .. }, true) => {
            Answer::Stopped { position: (outcome.position != 0).then_some(outcome.position) }
        }
        (Instruction::CatchUp { .. }, true) => Answer::CaughtUp,
        (Instruction::CatchUp { .. }, false) => Answer::CannotCatchUp,
        _ => return None,
    };
    Some(Reply { node: tell.node, process: tell.process, epoch, answer })
}

fn named(instruction: &Instruction) -> (RegionId, Epoch) {
    match *instruction {
        Instruction::OpenCandidate { region, epoch }
        | Instruction::Flush { region, epoch }
        | Instruction::Downgrade { region, epoch }
        | Instruction::Pause { region, epoch }
        | Instruction::CatchUp { region, epoch, .. }
        | Instruction::Upgrade { region, epoch }
        | Instruction::Close { region, epoch } => (region, epoch),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metasrv_core::id::{Incarnation, NodeId};
    use metasrv_proto::admin::RegionOutcome;

    const REGION: RegionId = RegionId(7);
    const EPOCH: Epoch = Epoch(3);

    fn tell(instruction: Instruction) -> Tell {
        Tell { node: NodeId(1), process: Incarnation { epoch: 5, nonce: 6 }, instruction }
    }

    fn said(instruction: Instruction, error: &str, position: u64) -> Option<Answer> {
        let outcome =
            RegionOutcome { region_id: 7, error: error.to_owned(), position, ..RegionOutcome::default() };
        let reply = understand(&tell(instruction), &InstructionReply { outcomes: vec![outcome] })?;
        assert_eq!((reply.process.nonce, reply.epoch), (6, EPOCH), "the answer is of whom it was meant for");
        Some(reply.answer)
    }

    #[test]
    fn a_reply_says_what_the_table_says() {
        let (region, epoch) = (REGION, EPOCH);
        let downgrade = Instruction::Downgrade { region, epoch };
        let catch_up = Instruction::CatchUp { region, epoch, position: Some(9) };
        assert_eq!(said(Instruction::Flush { region, epoch }, "", 0), Some(Answer::Flushed));
        assert_eq!(said(Instruction::Flush { region, epoch }, "full", 0), None);
        assert_eq!(said(downgrade, "", 9), Some(Answer::Stopped { position: Some(9) }));
        assert_eq!(said(downgrade, "", 0), Some(Answer::Stopped { position: None }));
        assert_eq!(said(downgrade, "writes under way", 0), None, "it may still write");
        assert_eq!(said(catch_up, "", 9), Some(Answer::CaughtUp));
        assert_eq!(said(catch_up, "closed", 0), Some(Answer::CannotCatchUp));
        assert_eq!(said(Instruction::Upgrade { region, epoch }, "", 0), None, "its report says so");
        let nothing = understand(&tell(downgrade), &InstructionReply::default());
        assert_eq!(nothing, None, "a reply that does not name the region says nothing of it");
        let other = RegionOutcome { region_id: 8, ..RegionOutcome::default() };
        assert_eq!(understand(&tell(downgrade), &InstructionReply { outcomes: vec![other] }), None);
    }

    #[test]
    fn work_that_is_still_running_is_no_failed_attempt() {
        let open = tell(Instruction::OpenCandidate { region: REGION, epoch: EPOCH });
        let attempt = |errors: &[&str]| {
            let outcome = |error: &&str| RegionOutcome {
                region_id: 7,
                error: (*error).to_owned(),
                ..RegionOutcome::default()
            };
            let outcomes = errors.iter().map(outcome).collect();
            Delivery::replied(&open, &InstructionReply { outcomes }).attempt
        };
        assert_eq!(attempt(&[]), Some(Attempt::Progressing));
        assert_eq!(attempt(&["still opening after 61 s; that goes on"]), Some(Attempt::Progressing));
        assert_eq!(attempt(&["disk full"]), Some(Attempt::Failed));
    }

    #[test]
    fn an_instruction_names_the_process_it_is_meant_for() {
        let (region, epoch) = (REGION, EPOCH);
        let sent = on_wire(
            4,
            &tell(Instruction::CatchUp { region, epoch, position: None }),
            RegionTarget::default(),
        );
        assert_eq!((sent.term, sent.incarnation_nonce), (4, 6));
        let Some(instruction::Action::CatchUpRegions(action)) = sent.action else { panic!("{sent:?}") };
        assert_eq!(action.regions, [RegionTarget { region_id: 7, epoch: 3, ..RegionTarget::default() }]);
        let sent = on_wire(4, &tell(Instruction::OpenCandidate { region, epoch }), RegionTarget::default());
        let Some(instruction::Action::OpenRegions(action)) = sent.action else { panic!("{sent:?}") };
        assert!(action.regions[0].candidate, "opened to lead, it would get a lease");
    }
}
