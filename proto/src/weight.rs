//! Estimates the memory that a request will take, before decoding it.
//!
//! An empty message in a repeated field has two bytes on the wire but can take 140 bytes in memory, so a 16
//! MiB request could decode to more than a gigabyte. A large request is therefore scanned first, without
//! allocating. If it exceeds the limit, the error names the field responsible. The layouts of all messages
//! are generated from their descriptors.

use tonic::Status;

/// Largest encoded size in bytes that is decoded without a check. No message of this size can exceed
/// [`MAX_DECODED_BYTES`].
pub const MAX_UNCHECKED_BYTES: usize = 64 << 10;

/// Memory limit in bytes for one decoded message, including its encoded form.
///
/// A heartbeat takes 55 MB with 100,000 regions of 100 bytes each, or with 48,000 regions that carry the
/// statistics of GreptimeDB's datanodes.
pub const MAX_DECODED_BYTES: usize = 56 << 20;

/// Bytes charged for each map entry: the cost of a first entry, including the hash table that it allocates.
const MAP_ENTRY_BYTES: usize = 224;

/// Smallest allocation in bytes for a non-empty string. Lengths are rounded up to a multiple of it.
const MIN_ALLOCATION_BYTES: usize = 16;

/// A protobuf message whose decoded size can be estimated from its encoded form.
pub trait Weighed {
    /// The memory layout of the message.
    const SHAPE: &'static Shape;
    /// Whether the message is the request of an RPC, and may therefore come from an untrusted peer.
    const IS_REQUEST: bool;

    /// Reserves capacity for `entries` messages in the repeated field with number `list`. The default does
    /// nothing, which suits messages without such fields.
    fn reserve(&mut self, _list: u32, _entries: usize) {}
}

/// The memory layout of a decoded protobuf message.
#[derive(Debug)]
pub struct Shape {
    /// Size in bytes of the message's struct, without the allocations of its fields.
    pub size: usize,
    /// The known fields of the message. The decoder skips all others.
    pub fields: &'static [Field],
}

/// One field in the memory layout of a message.
#[derive(Debug)]
pub struct Field {
    /// The protobuf field number.
    pub number: u32,
    /// The field's name in the `.proto` file.
    pub name: &'static str,
    /// The field's type, which determines its allocations.
    pub kind: Kind,
}

/// The type of a protobuf field, as far as it affects memory use.
#[derive(Debug)]
pub enum Kind {
    /// A scalar, which allocates nothing.
    Number,
    /// A repeated scalar field.
    Numbers,
    /// A `string` or `bytes` field.
    Text,
    /// A repeated `string` or `bytes` field.
    Texts,
    /// A nested message with this layout.
    Message(&'static Shape),
    /// A repeated field of messages with this layout.
    Messages(&'static Shape),
    /// A map whose keys and values are scalars, strings or bytes.
    Map,
}

/// The layout that is assumed for an entry of any map.
static MAP_ENTRY_SHAPE: Shape = Shape {
    size: 0,
    fields: &[
        Field { number: 1, name: "key", kind: Kind::Text },
        Field { number: 2, name: "value", kind: Kind::Text },
    ],
};

/// The reason for rejecting a message before it is decoded.
#[derive(PartialEq, Eq, Debug)]
enum WeighError {
    /// The bytes are not valid protobuf.
    Malformed,
    /// The message exceeds the memory limit. Holds the path of the field at which it did, innermost name
    /// first.
    TooHeavy(Vec<&'static str>),
}

/// Checks an encoded request against the memory limit, and reserves capacity for its repeated fields in
/// `message`. A vector that grows during decoding would be copied repeatedly, and take up to twice the
/// memory.
///
/// # Errors
/// `RESOURCE_EXHAUSTED`, naming the field at which the limit is exceeded, or `INTERNAL` if the message is
/// malformed.
pub fn make_room<M: Weighed>(message: &mut M, encoded: &[u8]) -> Result<(), Status> {
    let mut left = MAX_DECODED_BYTES.saturating_sub(encoded.len());
    walk(M::SHAPE, encoded, 1, &mut left).and_then(|()| reserve(message, encoded)).map_err(|refusal| {
        match refusal {
            WeighError::Malformed => Status::internal("failed to decode Protobuf message"),
            WeighError::TooHeavy(path) => {
                let path: Vec<&str> = path.into_iter().rev().collect();
                Status::resource_exhausted(format!(
                    "{}: the message would exceed the memory limit of {} MiB. Send fewer or smaller values \
                     in this field",
                    path.join("."),
                    MAX_DECODED_BYTES >> 20
                ))
            }
        }
    })
}

/// Reads the next field from `bytes`. Returns its number and its payload, which is empty for a varint.
fn field<'a>(bytes: &mut &'a [u8]) -> Result<(u64, &'a [u8]), WeighError> {
    let key = varint(bytes)?;
    let content = match key & 7 {
        0 => varint(bytes).map(|_| [].as_slice())?,
        1 => take(bytes, 8)?,
        2 => {
            let length = varint(bytes)?;
            take(bytes, length)?
        }
        5 => take(bytes, 4)?,
        // Groups are deprecated, and this protocol has none.
        _ => return Err(WeighError::Malformed),
    };
    Ok((key >> 3, content))
}

fn reserve<M: Weighed>(message: &mut M, mut bytes: &[u8]) -> Result<(), WeighError> {
    let lists = M::SHAPE.fields.iter().filter(|field| matches!(field.kind, Kind::Messages(_)));
    let mut entries: Vec<(u32, usize)> = lists.map(|list| (list.number, 0)).collect();
    while !bytes.is_empty() {
        let (number, _) = field(&mut bytes)?;
        if let Some((_, count)) = entries.iter_mut().find(|(list, _)| u64::from(*list) == number) {
            *count += 1;
        }
    }
    for (list, count) in entries {
        message.reserve(list, count);
    }
    Ok(())
}

/// Subtracts the allocations of a message's fields from the budget `left`. Elements of repeated fields count
/// `growth` times, to allow for spare capacity.
fn walk(shape: &Shape, mut bytes: &[u8], growth: usize, left: &mut usize) -> Result<(), WeighError> {
    while !bytes.is_empty() {
        let (number, content) = field(&mut bytes)?;
        let Some(field) = shape.fields.iter().find(|field| u64::from(field.number) == number) else {
            continue;
        };
        let (own, within) = match field.kind {
            Kind::Number => (0, None),
            // Each packed varint ends with a byte below 128. An unpacked value has no payload here, and
            // counts as one.
            Kind::Numbers => {
                (growth * size_of::<u64>() * content.iter().filter(|byte| **byte < 128).count().max(1), None)
            }
            Kind::Text => (allocation_size(content), None),
            Kind::Texts => (growth * size_of::<String>() + allocation_size(content), None),
            Kind::Message(shape) => (0, Some(shape)),
            Kind::Messages(shape) => (growth * shape.size, Some(shape)),
            Kind::Map => (MAP_ENTRY_BYTES, Some(&MAP_ENTRY_SHAPE)),
        };
        let weighed = match left.checked_sub(own) {
            Some(rest) => {
                *left = rest;
                within.map_or(Ok(()), |shape| walk(shape, content, 2, left))
            }
            None => Err(WeighError::TooHeavy(Vec::new())),
        };
        weighed.map_err(|refusal| match refusal {
            WeighError::TooHeavy(mut path) => {
                path.push(field.name);
                WeighError::TooHeavy(path)
            }
            WeighError::Malformed => WeighError::Malformed,
        })?;
    }
    Ok(())
}

fn allocation_size(content: &[u8]) -> usize {
    if content.is_empty() { 0 } else { content.len().next_multiple_of(MIN_ALLOCATION_BYTES) }
}

fn varint(bytes: &mut &[u8]) -> Result<u64, WeighError> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first().ok_or(WeighError::Malformed)?;
        *bytes = rest;
        value |= u64::from(byte & 127) << shift;
        if *byte < 128 {
            return Ok(value);
        }
    }
    Err(WeighError::Malformed)
}

fn take<'a>(bytes: &mut &'a [u8], length: u64) -> Result<&'a [u8], WeighError> {
    let length = usize::try_from(length).map_err(|_| WeighError::Malformed)?;
    let (taken, rest) = bytes.split_at_checked(length).ok_or(WeighError::Malformed)?;
    *bytes = rest;
    Ok(taken)
}

include!("generated/shapes.rs");

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::admin::{GetStatusRequest, InstructionReply, RegionOutcome, RegionSet};
    use crate::meta::{HeartbeatRequest, MailboxMessage, RegionStat, RequestHeader, mailbox_message};

    fn refusal(request: &HeartbeatRequest) -> Status {
        make_room(&mut HeartbeatRequest::default(), &request.encode_to_vec()).expect_err("it is too heavy")
    }

    /// Checks that a heartbeat with 100,000 regions passes and has its vector preallocated, and that eight
    /// million empty regions are rejected.
    #[test]
    fn a_full_list_passes_and_eight_million_empty_regions_do_not() {
        let stat = RegionStat {
            region_id: 1 << 40,
            wcus: 1 << 20,
            engine: "mito".to_owned(),
            epoch: 7,
            extensions: [("statistics".to_owned(), vec![b' '; 60])].into(),
            ..RegionStat::default()
        };
        assert!((90..=110).contains(&stat.encoded_len()), "{}", stat.encoded_len());
        let full = HeartbeatRequest { region_stats: vec![stat; 100_000], ..HeartbeatRequest::default() };
        let mut message = HeartbeatRequest::default();
        make_room(&mut message, &full.encode_to_vec()).unwrap();
        assert_eq!(message.region_stats.capacity(), 100_000);

        let empty = [4 << 3 | 2, 0].repeat(8 << 20);
        let refused = make_room(&mut message, &empty).expect_err("a gigabyte");
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        assert!(refused.message().starts_with("region_stats: "), "{refused}");
    }

    /// Checks that the error names the oversized field, for nested messages, packed numbers and maps.
    #[test]
    fn the_field_that_is_too_heavy_is_named() {
        let outcomes = vec![RegionOutcome::default(); 4 << 20];
        let reply = mailbox_message::Payload::InstructionReply(InstructionReply { outcomes });
        let message = MailboxMessage { payload: Some(reply), ..MailboxMessage::default() };
        let reply =
            HeartbeatRequest { mailbox_message: Some(Box::new(message)), ..HeartbeatRequest::default() };
        assert!(refusal(&reply).message().starts_with("mailbox_message.instruction_reply.outcomes: "));

        let set = RegionSet { closed_region_ids: vec![1; 8 << 20], ..RegionSet::default() };
        let closed = HeartbeatRequest { region_set: Some(set), ..HeartbeatRequest::default() };
        assert!(refusal(&closed).message().starts_with("region_set.closed_region_ids: "));

        let tracing_context = (0..500_000).map(|key| (format!("{key:x}"), String::new())).collect();
        let header = RequestHeader { tracing_context, ..RequestHeader::default() };
        let traced = HeartbeatRequest { header: Some(header), ..HeartbeatRequest::default() };
        assert!(refusal(&traced).message().starts_with("header.tracing_context"));
    }

    /// Checks that enough capacity is reserved for a valid message, and that a truncated one is rejected.
    #[test]
    fn what_is_cut_off_is_refused() {
        let stats = vec![RegionStat { region_id: 300, ..RegionStat::default() }; 3];
        let encoded = HeartbeatRequest { region_stats: stats, ..HeartbeatRequest::default() }.encode_to_vec();
        let mut message = HeartbeatRequest::default();
        make_room(&mut message, &encoded).unwrap();
        assert!(message.region_stats.capacity() >= 3);
        let cut = &encoded[..encoded.len() - 1];
        assert_eq!(make_room(&mut message, cut).expect_err("cut off").code(), tonic::Code::Internal);
        const { assert!(GetStatusRequest::IS_REQUEST && !RegionStat::IS_REQUEST) };
    }
}
