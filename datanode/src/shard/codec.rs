//! [`Codec`]: converts a service's changes to the bytes in the change log, and back.

#[cfg(feature = "serde")]
mod message_pack;

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::{Error, Result};

/// Size limit of an encoded change. A commit sends its change in one message, while it holds the region's lock.
pub(super) const MAX_CHANGE_BYTES: usize = 256 << 10;

type Encode<C> = fn(&C) -> Result<Vec<u8>>;
type Decode<C> = fn(&[u8]) -> Result<C>;

/// The encoding of a service's changes. See [`Shard::CODEC`](super::Shard::CODEC).
///
/// A change that cannot be encoded or decoded, or that exceeds 256 KiB, makes the region's followers load
/// again. The write itself succeeds.
pub struct Codec<C>(Option<(Encode<C>, Decode<C>)>);

impl<C> Codec<C> {
    /// No encoding. The service has no followers, and a migration loads the region while it has no writer.
    pub const NONE: Codec<C> = Codec(None);

    /// Creates a codec for a format of your own, such as protobuf. `decode` must fail on bytes that it does
    /// not fully understand, because another version of the service may have written them.
    pub const fn new(encode: fn(&C) -> Result<Vec<u8>>, decode: fn(&[u8]) -> Result<C>) -> Codec<C> {
        Codec(Some((encode, decode)))
    }

    pub(super) const fn is_some(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn encode(&self, change: &C) -> Result<Vec<u8>> {
        let bytes = self.call("encoding a change", |(encode, _)| encode(change))?;
        match bytes.len() {
            0..=MAX_CHANGE_BYTES => Ok(bytes),
            size => {
                Err(Error::Failed(format!("a change has {size} bytes, and the limit is {MAX_CHANGE_BYTES}")))
            }
        }
    }

    pub(super) fn decode(&self, bytes: &[u8]) -> Result<C> {
        self.call("decoding a change", |(_, decode)| decode(bytes))
    }

    fn call<T>(&self, name: &str, call: impl FnOnce((Encode<C>, Decode<C>)) -> Result<T>) -> Result<T> {
        let functions = self.0.ok_or_else(|| Error::failed("the service has no Shard::CODEC"))?;
        catch_unwind(AssertUnwindSafe(|| call(functions)))
            .map_err(|panic| Error::from_panic(name, &*panic))?
    }
}

#[cfg(feature = "serde")]
impl<C: serde::Serialize + serde::de::DeserializeOwned> Codec<C> {
    /// Encodes changes with serde, as MessagePack with the names of fields and variants. Needs the feature
    /// `serde`.
    ///
    /// MessagePack cannot distinguish `Some(None)` or `Some(())` from `None`, so a change that contains one
    /// is not encoded. Use an enum instead. A change with a field that this version lacks is not decoded.
    pub const SERDE: Codec<C> = Codec::new(message_pack::encode, message_pack::decode);
}

impl<C> std::fmt::Debug for Codec<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_some() { "Codec(..)" } else { "Codec::NONE" })
    }
}
