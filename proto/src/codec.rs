//! The codec of all services: protobuf, with buffers for many quiet streams.
//!
//! tonic keeps two buffers of 8 KiB for each open stream. A steady heartbeat has a hundred bytes each way, so ten thousand
//! quiet nodes would keep 160 MB for nothing. These begin small and grow with the message.

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::Buf;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstCodec;

use crate::weight::{self, Weighed};

/// Bytes that a buffer begins with: a few steady heartbeats.
const BEGIN: usize = 1024;

/// A response that is larger than this is handed to the transport before the next one is encoded.
const YIELD: usize = 32 * 1024;

/// See the module.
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
        ProstCodec::<T, U>::raw_encoder(BufferSettings::new(BEGIN, YIELD))
    }

    fn decoder(&mut self) -> Self::Decoder {
        WeighingDecoder(PhantomData)
    }
}

/// Decodes a message that is in one piece; a large request only where it is not too heavy.
///
/// # Errors
/// As of [`weight::make_room`].
pub fn decode<M: Message + Weighed + Default>(encoded: impl Buf) -> Result<M, Status> {
    let mut message = M::default();
    if M::IS_REQUEST && encoded.remaining() > weight::LIGHT {
        weight::make_room(&mut message, encoded.chunk())?;
    }
    message.merge(encoded).map_err(|error| Status::internal(error.to_string()))?;
    Ok(message)
}

/// [`decode`], for tonic.
#[derive(Debug)]
pub struct WeighingDecoder<U>(PhantomData<U>);

impl<U: Message + Weighed + Default> Decoder for WeighingDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BEGIN, YIELD)
    }
}
