//! Sends a procedure's instruction to a datanode, and translates the reply for the core's state machine.
//!
//! | instruction | timeout | success means | failure means |
//! | --- | --- | --- | --- |
//! | open as a candidate | [`OPEN_TIMEOUT`] | nothing until a heartbeat confirms it | the attempt failed |
//! | flush | the flush timeout | flushed | nothing; the instruction is repeated |
//! | downgrade | the gap timeout | writes stopped at the reported position | nothing, unless the source is still stopping; the instruction is repeated |
//! | pause | the pause timeout | paused | nothing |
//! | catch up | the gap timeout | caught up | the target cannot catch up |
//! | upgrade | the repeat interval | nothing until a heartbeat confirms it | the attempt failed |
//! | close | the repeat interval | nothing until a heartbeat confirms it | nothing |
//!
//! A datanode that the region's placement lists is told to follow in place of closing, so that it keeps the data.
//!
//! All instructions of a procedure form one trace, even across leaders. The trace id derives from the ids of
//! the installation and the procedure.
//!
//! An instruction carries the nonce of the addressed process, and any other process refuses it.

use std::time::Duration;

use metasrv_core::grant::Reported;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::procedure::ProcedureId;
use metasrv_core::procedure::instruction::{AddressedInstruction, Answer, Instruction, Reply};
use metasrv_core::procedure::migrate::{Attempt, MigrationTimeouts};
use metasrv_proto::admin::{
    self, CatchUpRegions, CloseRegions, DowngradeRegions, FlushRegions, FollowRegions, InstructionReply,
    OpenRegions, PauseRegions, RegionTarget, UpgradeRegions, instruction,
};
use metasrv_proto::meta::MailboxHeader;
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_trace::Context;
use tracing::Instrument as _;
use tracing::field::Empty;

use metasrv_leader::Leader;
use metasrv_leader::mailbox::{FOLLOW_REGIONS, HeartbeatMailbox, MailboxError};

/// Timeout of an instruction to open a candidate. A datanode replies within 5 s, also while the open is still
/// running.
const OPEN_TIMEOUT: Duration = Duration::from_secs(7);

/// Maximum number of characters kept of a datanode's error.
const MAX_ERROR_CHARS: usize = 512;

/// Prefix of the error with which a datanode reports work that is slow but still running.
const STILL_WORKING: &str = "still ";

/// The result of one instruction.
#[derive(Default, Debug)]
pub struct Delivery {
    /// The input for the core's state machine, if the reply provides one.
    pub reply: Option<Reply>,
    /// The progress of an instruction to open or upgrade the region, or of a downgrade that is still running.
    pub attempt: Option<Attempt>,
    /// The error message to show to operators.
    pub error: Option<String>,
    /// The time that the datanode's opens wait for a remote storage, if it has reported one.
    pub open_time: Option<Duration>,
}

impl Delivery {
    fn from_reply(tell: &AddressedInstruction, reply: &InstructionReply) -> Delivery {
        let (region, _) = region_and_epoch(&tell.instruction);
        let outcome = reply.outcomes.iter().find(|outcome| outcome.region_id == region.0);
        let error = outcome.map(|outcome| outcome.error.as_str()).filter(|error| !error.is_empty());
        let attempt = match error {
            Some(error) if !error.starts_with(STILL_WORKING) => Attempt::Failed,
            _ => Attempt::Progressing,
        };
        let opens =
            matches!(tell.instruction, Instruction::OpenCandidate { .. } | Instruction::Upgrade { .. });
        let is_stopping = error.is_some_and(|error| is_still_stopping(tell, error));
        let describe = |error: &str| {
            let error: String = error.chars().take(MAX_ERROR_CHARS).collect();
            format!("datanode {}, {}: {error}", tell.node, instruction_name(&tell.instruction))
        };
        Delivery {
            reply: parse_reply(tell, reply),
            attempt: (opens || is_stopping).then_some(attempt),
            error: error.filter(|_| !is_stopping).map(describe),
            open_time: outcome
                .filter(|it| it.open_time_ms > 0)
                .map(|it| Duration::from_millis(it.open_time_ms.into())),
        }
    }

    fn timed_out(tell: &AddressedInstruction) -> Delivery {
        if !matches!(tell.instruction, Instruction::OpenCandidate { .. }) {
            return Delivery::default();
        }
        let error = format!(
            "datanode {}, {}: no reply within {OPEN_TIMEOUT:?}",
            tell.node,
            instruction_name(&tell.instruction)
        );
        Delivery { attempt: Some(Attempt::Unanswered), error: Some(error), ..Delivery::default() }
    }
}

/// An instruction for the runner to send.
pub struct OutgoingInstruction {
    pub node: NodeKey,
    /// The instruction, and the datanode process that it is addressed to.
    pub command: AddressedInstruction,
    pub timeouts: MigrationTimeouts,
}

impl OutgoingInstruction {
    /// Sends an instruction of a procedure and waits for its reply.
    pub async fn send(self, leader: &Leader, mailbox: &HeartbeatMailbox, id: ProcedureId) -> Delivery {
        let OutgoingInstruction { node, command: tell, timeouts } = &self;
        let trace =
            Context::from_numbers(leader.leadership().installation(), id.0, metasrv_trace::export::is_on());
        let span = tracing::info_span!(
            "instruction", trace_id = Empty, procedure = %id, %node, subject = instruction_name(&tell.instruction)
        );
        if let Some(trace) = &trace {
            metasrv_trace::join(&span, trace);
        }
        let onward = metasrv_trace::context_of(&span, trace);
        deliver(leader, mailbox, node, tell, timeouts, onward).instrument(span).await
    }
}

async fn deliver(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: &NodeKey,
    tell: &AddressedInstruction,
    timeouts: &MigrationTimeouts,
    trace: Option<Context>,
) -> Delivery {
    let mut subject = instruction_name(&tell.instruction);
    let routed = route_attributes(leader, &tell.instruction);
    // A writer that opens without its route's attributes would have no key range, and skip the checks of its storage.
    if matches!(tell.instruction, Instruction::Upgrade { .. })
        && (routed.is_none() || is_on_hold(leader, node))
    {
        return Delivery::default();
    }
    let mut instruction = encode_instruction(leader.leadership().term().0, tell, routed.unwrap_or_default());
    if let Instruction::Close { region, .. } = tell.instruction
        && leader.followers().follower_state(region, node).is_some()
    {
        let routed = leader.nodes().route_of(region).and_then(|(routed, _)| leader.nodes().get(&routed));
        match routed.and_then(|routed| routed.regions.follow_target(region)) {
            Some(target) => {
                subject = FOLLOW_REGIONS;
                instruction.action =
                    Some(instruction::Action::FollowRegions(FollowRegions { regions: vec![target] }));
            }
            // Closing would end the follower too. A heartbeat response ends only its role as a candidate.
            None if leader.nodes().get(node).and_then(|it| it.follower_reports().state(region)).is_some() => {
                return Delivery::default();
            }
            None => {}
        }
    }
    let mut message = mailbox.new_message(node, subject, Payload::Instruction(instruction));
    message.header = trace.map(|trace| MailboxHeader { tracing_context: trace.to_map() });
    let header = leader.leadership().header(node);
    let sent = mailbox.send(node, header, message, reply_timeout(&tell.instruction, timeouts)).await;
    let outcome = match &sent {
        Ok(_) => "replied",
        Err(MailboxError::NotSent { .. }) => "not_sent",
        Err(MailboxError::TimedOut { .. }) => "timed_out",
    };
    leader.metrics().count_instruction(subject, outcome);
    tracing::debug!(outcome, "told");
    match sent.map(|message| message.payload) {
        Ok(Some(Payload::InstructionReply(reply))) => {
            let has_failed = |error: &str| !error.is_empty() && !is_still_stopping(tell, error);
            for outcome in reply.outcomes.iter().filter(|outcome| has_failed(&outcome.error)) {
                leader.nodes().record_move_error(node, RegionId(outcome.region_id), &outcome.error);
            }
            Delivery::from_reply(tell, &reply)
        }
        Ok(_) => {
            tracing::warn!(%node, instruction = subject, "a datanode sent an unexpected reply to an instruction");
            Delivery::default()
        }
        Err(error) => {
            tracing::debug!(%error, instruction = subject, "a datanode did not reply to an instruction");
            match error {
                MailboxError::TimedOut { .. } => Delivery::timed_out(tell),
                MailboxError::NotSent { .. } => Delivery::default(),
            }
        }
    }
}

fn is_still_stopping(tell: &AddressedInstruction, error: &str) -> bool {
    matches!(tell.instruction, Instruction::Flush { .. } | Instruction::Downgrade { .. })
        && error.starts_with(STILL_WORKING)
}

/// Returns the time limit for the reply to an instruction.
fn reply_timeout(instruction: &Instruction, timeouts: &MigrationTimeouts) -> Duration {
    match instruction {
        Instruction::Flush { .. } => timeouts.flush,
        Instruction::Pause { .. } => timeouts.pause,
        Instruction::Downgrade { .. } | Instruction::CatchUp { .. } => timeouts.gap,
        Instruction::OpenCandidate { .. } => OPEN_TIMEOUT,
        Instruction::Upgrade { .. } | Instruction::Close { .. } => timeouts.repeat,
    }
}

/// Returns the name of an instruction in mailbox subjects, logs and metrics.
fn instruction_name(instruction: &Instruction) -> &'static str {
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

/// Returns the route attributes that a datanode needs to open the region, such as its key range and pending
/// take-over. Returns `None` if the route has another epoch, or the region must stay closed for now.
fn route_attributes(leader: &Leader, instruction: &Instruction) -> Option<RegionTarget> {
    let (region, epoch) = region_and_epoch(instruction);
    let (node, _) = leader.nodes().route_of(region).filter(|(_, routed)| *routed == epoch)?;
    leader.opener().opening_targets(&*leader.nodes().get(&node)?, &[Reported { region, epoch }]).pop()
}

/// Returns whether the node opens no region, because a holder of a lost route may still write to its storage.
fn is_on_hold(leader: &Leader, node: &NodeKey) -> bool {
    leader.nodes().get(node).is_some_and(|it| leader.fencing().is_on_hold(&it, leader.clock().now()))
}

fn encode_instruction(term: u64, tell: &AddressedInstruction, routed: RegionTarget) -> admin::Instruction {
    let target = |region: RegionId, epoch: Epoch| RegionTarget {
        region_id: region.0,
        epoch: epoch.0,
        range: routed.range.clone(),
        takes_over: routed.takes_over.clone(),
        until_refused: routed.until_refused,
        served: routed.served,
        source_served: routed.source_served,
        keyspace: routed.keyspace.clone(),
        range_epoch: routed.range_epoch,
        created_at_ms: routed.created_at_ms,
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
            // Position 0 means the end of the log.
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

/// Returns the core's input for the instruction's region, or `None` if the reply provides none.
fn parse_reply(tell: &AddressedInstruction, reply: &InstructionReply) -> Option<Reply> {
    let (region, epoch) = region_and_epoch(&tell.instruction);
    let outcome = reply.outcomes.iter().find(|outcome| outcome.region_id == region.0)?;
    let is_done = outcome.error.is_empty();
    if !is_done && !is_still_stopping(tell, &outcome.error) {
        tracing::warn!(
            node = %tell.node, %region, %epoch, instruction = instruction_name(&tell.instruction), error = outcome.error,
            "a datanode failed to execute an instruction"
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

fn region_and_epoch(instruction: &Instruction) -> (RegionId, Epoch) {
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
    use metasrv_core::id::{Incarnation, NodeId};
    use metasrv_proto::admin::RegionOutcome;

    use super::*;

    const REGION: RegionId = RegionId(7);
    const EPOCH: Epoch = Epoch(3);

    fn addressed(instruction: Instruction) -> AddressedInstruction {
        AddressedInstruction { node: NodeId(1), process: Incarnation { epoch: 5, nonce: 6 }, instruction }
    }

    fn parsed_answer(instruction: Instruction, error: &str, position: u64) -> Option<Answer> {
        let outcome =
            RegionOutcome { region_id: 7, error: error.to_owned(), position, ..RegionOutcome::default() };
        let reply = parse_reply(&addressed(instruction), &InstructionReply { outcomes: vec![outcome] })?;
        assert_eq!((reply.process.nonce, reply.epoch), (6, EPOCH), "the answer is of whom it was meant for");
        Some(reply.answer)
    }

    #[test]
    fn a_reply_says_what_the_table_says() {
        let (region, epoch) = (REGION, EPOCH);
        let downgrade = Instruction::Downgrade { region, epoch };
        let catch_up = Instruction::CatchUp { region, epoch, position: Some(9) };
        assert_eq!(parsed_answer(Instruction::Flush { region, epoch }, "", 0), Some(Answer::Flushed));
        assert_eq!(parsed_answer(Instruction::Flush { region, epoch }, "full", 0), None);
        assert_eq!(parsed_answer(downgrade, "", 9), Some(Answer::Stopped { position: Some(9) }));
        assert_eq!(parsed_answer(downgrade, "", 0), Some(Answer::Stopped { position: None }));
        assert_eq!(parsed_answer(downgrade, "writes under way", 0), None, "it may still write");
        assert_eq!(parsed_answer(catch_up, "", 9), Some(Answer::CaughtUp));
        assert_eq!(parsed_answer(catch_up, "closed", 0), Some(Answer::CannotCatchUp));
        assert_eq!(parsed_answer(Instruction::Upgrade { region, epoch }, "", 0), None, "its report says so");
        let nothing = parse_reply(&addressed(downgrade), &InstructionReply::default());
        assert_eq!(nothing, None, "a reply that does not name the region says nothing of it");
        let other = RegionOutcome { region_id: 8, ..RegionOutcome::default() };
        assert_eq!(parse_reply(&addressed(downgrade), &InstructionReply { outcomes: vec![other] }), None);
    }

    #[test]
    fn work_that_is_still_running_is_no_failed_attempt() {
        let open = addressed(Instruction::OpenCandidate { region: REGION, epoch: EPOCH });
        let attempt = |errors: &[&str]| {
            let outcome = |error: &&str| RegionOutcome {
                region_id: 7,
                error: (*error).to_owned(),
                ..RegionOutcome::default()
            };
            let outcomes = errors.iter().map(outcome).collect();
            Delivery::from_reply(&open, &InstructionReply { outcomes }).attempt
        };
        assert_eq!(attempt(&[]), Some(Attempt::Progressing));
        assert_eq!(attempt(&["still opening after 61 s; that goes on"]), Some(Attempt::Progressing));
        assert_eq!(attempt(&["disk full"]), Some(Attempt::Failed));
    }

    #[test]
    fn an_instruction_names_the_process_it_is_meant_for() {
        let (region, epoch) = (REGION, EPOCH);
        let sent = encode_instruction(
            4,
            &addressed(Instruction::CatchUp { region, epoch, position: None }),
            RegionTarget::default(),
        );
        assert_eq!((sent.term, sent.incarnation_nonce), (4, 6));
        let Some(instruction::Action::CatchUpRegions(action)) = sent.action else { panic!("{sent:?}") };
        assert_eq!(action.regions, [RegionTarget { region_id: 7, epoch: 3, ..RegionTarget::default() }]);
        let sent = encode_instruction(
            4,
            &addressed(Instruction::OpenCandidate { region, epoch }),
            RegionTarget::default(),
        );
        let Some(instruction::Action::OpenRegions(action)) = sent.action else { panic!("{sent:?}") };
        assert!(action.regions[0].candidate, "opened to lead, it would get a lease");
    }
}
