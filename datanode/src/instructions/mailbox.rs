//! Instructions from metasrv and the replies to them. Both travel on the heartbeat stream.

use std::collections::HashMap;

use metasrv_proto::admin::{Instruction, InstructionReply};
use metasrv_proto::meta::{MailboxHeader, MailboxMessage, mailbox_message};
use tokio::sync::mpsc;

/// Capacity of the queue of replies that wait for the stream. Senders wait while it is full.
const REPLY_QUEUE_CAPACITY: usize = 64;

/// The header that links a reply to its instruction.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct MessageMeta {
    /// Id of the instruction, which the reply repeats.
    pub id: u64,
    /// Short description of the instruction, for logs and traces.
    pub subject: String,
    /// Name of the message's sender.
    pub from: String,
    /// Name of the message's recipient.
    pub to: String,
    /// The instruction's trace context, which the reply repeats. Empty if the instruction is not traced.
    pub tracing_context: HashMap<String, String>,
}

/// An instruction from metasrv.
#[derive(Clone, PartialEq, Debug)]
pub struct IncomingMessage {
    /// The header from which the reply's header is built.
    pub meta: MessageMeta,
    /// The instruction to execute.
    pub instruction: Instruction,
}

/// A reply on its way to metasrv.
#[derive(Clone, PartialEq, Debug)]
pub struct OutgoingMessage {
    /// The instruction's header, with sender and recipient swapped.
    pub meta: MessageMeta,
    /// The outcome for each region of the instruction.
    pub reply: InstructionReply,
}

impl IncomingMessage {
    /// Decodes a mailbox message. Returns `None` if its payload is not an instruction.
    pub fn from_wire(message: &MailboxMessage) -> Option<IncomingMessage> {
        let Some(mailbox_message::Payload::Instruction(instruction)) = &message.payload else { return None };
        let meta = MessageMeta {
            id: message.id,
            subject: message.subject.clone(),
            from: message.from.clone(),
            to: message.to.clone(),
            tracing_context: message.header.as_ref().map(|it| it.tracing_context.clone()).unwrap_or_default(),
        };
        Some(IncomingMessage { meta, instruction: instruction.clone() })
    }

    /// Builds the reply message for this instruction.
    pub fn answer(self, reply: InstructionReply) -> OutgoingMessage {
        let MessageMeta { id, subject, from, to, tracing_context } = self.meta;
        OutgoingMessage { meta: MessageMeta { id, subject, from: to, to: from, tracing_context }, reply }
    }
}

impl OutgoingMessage {
    /// Encodes the reply for a heartbeat request.
    pub(crate) fn into_wire(self, timestamp_ms: u64) -> MailboxMessage {
        MailboxMessage {
            id: self.meta.id,
            subject: self.meta.subject,
            from: self.meta.from,
            to: self.meta.to,
            timestamp_millis: i64::try_from(timestamp_ms).unwrap_or(i64::MAX),
            payload: Some(mailbox_message::Payload::InstructionReply(self.reply)),
            header: Some(self.meta.tracing_context)
                .filter(|context| !context.is_empty())
                .map(|tracing_context| MailboxHeader { tracing_context }),
        }
    }
}

/// A queue of replies to send on the heartbeat stream. Clones are cheap.
#[derive(Clone, Debug)]
pub struct HeartbeatMailbox {
    outgoing: mpsc::Sender<OutgoingMessage>,
}

/// The error returned when a reply cannot be sent because the heartbeat task has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the heartbeat task has stopped")]
pub struct Ended;

impl HeartbeatMailbox {
    /// Creates a mailbox, and the receiver from which the heartbeat task takes the replies.
    pub fn new() -> (HeartbeatMailbox, mpsc::Receiver<OutgoingMessage>) {
        let (outgoing, requests) = mpsc::channel(REPLY_QUEUE_CAPACITY);
        (HeartbeatMailbox { outgoing }, requests)
    }

    /// Queues a reply. Waits while the queue is full, for example when there is no stream.
    ///
    /// # Errors
    /// Returns [`Ended`] if the heartbeat task has ended.
    pub async fn send(&self, message: OutgoingMessage) -> Result<(), Ended> {
        self.outgoing.send(message).await.map_err(|_| Ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reply_goes_back_to_where_the_instruction_came_from() {
        let message = MailboxMessage {
            id: 9,
            subject: "open regions".to_owned(),
            from: "metasrv".to_owned(),
            to: "datanode-1".to_owned(),
            payload: Some(mailbox_message::Payload::Instruction(Instruction {
                term: 3,
                ..Instruction::default()
            })),
            ..MailboxMessage::default()
        };
        let incoming = IncomingMessage::from_wire(&message).unwrap();
        assert_eq!(incoming.instruction.term, 3);
        let (mailbox, mut requests) = HeartbeatMailbox::new();
        mailbox.send(incoming.answer(InstructionReply::default())).await.unwrap();
        let reply = requests.recv().await.unwrap().into_wire(5);
        assert_eq!((reply.id, reply.from.as_str(), reply.to.as_str()), (9, "datanode-1", "metasrv"));
        assert!(matches!(reply.payload, Some(mailbox_message::Payload::InstructionReply(_))));
        drop(requests);
        assert_eq!(
            mailbox
                .send(OutgoingMessage { meta: MessageMeta::default(), reply: InstructionReply::default() })
                .await,
            Err(Ended)
        );
    }

    #[test]
    fn what_is_no_instruction_is_none() {
        assert_eq!(IncomingMessage::from_wire(&MailboxMessage::default()), None);
        let json = MailboxMessage {
            payload: Some(mailbox_message::Payload::Json("{}".to_owned())),
            ..MailboxMessage::default()
        };
        assert_eq!(IncomingMessage::from_wire(&json), None);
    }
}
