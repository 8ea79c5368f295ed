//! The protobuf codec of all services, with small buffers for many mostly idle streams.
//!
//! By default tonic keeps two 8 KiB buffers for each open stream, or 160 MB for ten thousand nodes. A
//! steady-state heartbeat has only about 100 bytes each way, so these buffers start small and grow with the
//! message.

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::Buf;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstCodec;

use crate::weight::{self, Weighed};

/// Initial buffer size in bytes, enough for a few steady-state heartbeats.
const INITIAL_BUFFER_BYTES: usize = 1024;

/// Number of buffered bytes above which the encoder passes its output to the transport before encoding the
/// next message.
const YIELD_THRESHOLD_BYTES: usize = 32 * 1024;

/// A protobuf codec with small initial buffers, which rejects requests that would take too much memory once
/// decoded.
#[derive(Clone, Debug)]
pub struct QuietCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for QuietCodec<T, U> {
    fn default() -> QuietCodec<T, U> {
        QuietCodec(PhantomData)
    }
}

impl<T, U> Codec for QuietCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Weighed + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as Codec>::Encoder;
    type Decoder = WeighingDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        WeighingDecoder(PhantomData)
    }
}

/// Decodes a message from a contiguous buffer. A large request is first checked against the memory limit.
///
/// # Errors
/// `RESOURCE_EXHAUSTED` if [`weight::make_room`] rejects the request, and `INTERNAL` if the message is
/// malformed.
pub fn decode<M: Message + Weighed + Default>(encoded: impl Buf) -> Result<M, Status> {
    let mut message = M::default();
    if M::IS_REQUEST && encoded.remaining() > weight::MAX_UNCHECKED_BYTES {
        weight::make_room(&mut message, encoded.chunk())?;
    }
    message.merge(encoded).map_err(|error| Status::internal(error.to_string()))?;
    Ok(message)
}

/// A tonic decoder that calls [`decode`].
#[derive(Debug)]
pub struct WeighingDecoder<U>(PhantomData<U>);

impl<U: Message + Weighed + Default> Decoder for WeighingDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
    }
}
