//! The format of [`Codec::SERDE`](super::Codec::SERDE).
//!
//! Fields and variants are stored by name. With a positional format, a node of another version could decode a
//! change as a different one.

mod scalars;

use serde::de::DeserializeOwned;
use serde::de::value::Error as CheckError;
use serde::ser::{self, Error as _, Serialize, Serializer};

use crate::shard::{Error, Result};

pub(super) fn encode<C: Serialize>(change: &C) -> Result<Vec<u8>> {
    change.serialize(NilCheck).map_err(Error::failed)?;
    rmp_serde::to_vec_named(change).map_err(Error::failed)
}

/// Decodes a change, and fails if that drops any part of it. serde ignores unknown fields by default, so the change
/// is encoded again and compared. That also covers flattened fields and untagged enums.
pub(super) fn decode<C: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<C> {
    let change = rmp_serde::from_slice(bytes).map_err(Error::failed)?;
    let understood = rmp_serde::to_vec_named(&change).map_err(Error::failed)?;
    if understood == bytes || scalars::contains_all(&understood, bytes).map_err(Error::failed)? {
        Ok(change)
    } else {
        Err(Error::failed(
            "the change has a field that this version of the service ignores; finish the upgrade",
        ))
    }
}

/// A serializer that returns whether a value is encoded as nil. It fails on a `Some` around such a value,
/// which would be decoded as `None`.
struct NilCheck;

type Checked<T = bool> = Result<T, CheckError>;

/// Defines methods that ignore their arguments and return a constant.
macro_rules! constant_methods {
    ($output:ty = $value:expr; $($method:ident($($argument:ty),*))*) => {
        $(fn $method(self, $(_: $argument),*) -> Checked<$output> { Ok($value) })*
    };
}

impl Serializer for NilCheck {
    type Ok = bool;
    type Error = CheckError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    constant_methods! { bool = true; serialize_none() serialize_unit() }
    constant_methods! { bool = false;
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_f32(f32) serialize_f64(f64) serialize_bool(bool) serialize_char(char)
        serialize_str(&str) serialize_bytes(&[u8])
        serialize_unit_struct(&'static str) serialize_unit_variant(&'static str, u32, &'static str)
    }
    constant_methods! { Self = NilCheck;
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(&'static str, usize) serialize_struct(&'static str, usize)
        serialize_tuple_variant(&'static str, u32, &'static str, usize)
        serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Checked {
        match value.serialize(NilCheck)? {
            true => Err(CheckError::custom("Some(None) and Some(()) would be decoded as None; use an enum")),
            false => Ok(false),
        }
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Checked {
        value.serialize(NilCheck)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Checked {
        value.serialize(NilCheck).map(|_| false)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements one of serde's traits for compound values, by checking each member.
macro_rules! check_members {
    ($compound:ident: $($method:ident($($name:ty)?))*) => {
        impl ser::$compound for NilCheck {
            type Ok = bool;
            type Error = CheckError;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? member: &T) -> Checked<()> {
                member.serialize(NilCheck).map(drop)
            })*

            fn end(self) -> Checked {
                Ok(false)
            }
        }
    };
}

check_members!(SerializeSeq: serialize_element());
check_members!(SerializeTuple: serialize_element());
check_members!(SerializeTupleStruct: serialize_field());
check_members!(SerializeTupleVariant: serialize_field());
check_members!(SerializeMap: serialize_key() serialize_value());
check_members!(SerializeStruct: serialize_field(&'static str));
check_members!(SerializeStructVariant: serialize_field(&'static str));

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashSet};

    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    struct Marker;

    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    #[serde(untagged)]
    enum Untagged {
        Number(i64),
        Text(String),
    }

    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    enum Change {
        Clear,
        Numbers(u128, i128, f64, f32),
        Map(BTreeMap<(u8, Vec<u8>), Option<char>>),
        Patch { note: Option<Option<String>>, marker: Option<Marker> },
        Values(Vec<Untagged>),
    }

    #[test]
    fn common_types_round_trip() {
        for change in [
            Change::Clear,
            Change::Numbers(u128::MAX, i128::MIN, 0.1 + 0.2, f32::NEG_INFINITY),
            Change::Map([((1, vec![0, 255]), Some('é')), ((2, Vec::new()), None)].into()),
            Change::Patch { note: Some(Some("\0".to_owned())), marker: Some(Marker) },
            Change::Patch { note: None, marker: None },
            Change::Values(vec![Untagged::Number(-1), Untagged::Text("1".to_owned())]),
        ] {
            assert_eq!(decode::<Change>(&encode(&change).unwrap()), Ok(change));
        }
        assert!(decode::<f64>(&encode(&f64::NAN).unwrap()).unwrap().is_nan());
    }

    #[test]
    fn a_value_that_would_be_decoded_as_another_is_not_encoded() {
        assert!(encode(&vec![Change::Patch { note: Some(None), marker: None }]).is_err());
        assert!(encode(&BTreeMap::from([(1, Some(()))])).is_err());
    }

    #[test]
    fn another_version_decodes_by_name_or_fails() {
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        enum Other {
            Added,
            Clear,
            Numbers(u128),
        }
        let convert = |change| decode::<Other>(&encode(&change).unwrap());
        assert_eq!(convert(Change::Clear), Ok(Other::Clear));
        assert!(convert(Change::Values(Vec::new())).is_err());
        assert!(convert(Change::Numbers(1, 2, 3.0, 4.0)).is_err());
    }

    #[test]
    fn a_field_that_would_be_ignored_fails_the_decoding() {
        #[derive(Serialize, Deserialize, Default, PartialEq, Debug)]
        struct Old {
            seat: i32,
            tags: HashSet<u32>,
        }
        #[derive(Serialize, Deserialize, Default, PartialEq, Debug)]
        struct New {
            tags: HashSet<u32>,
            seat: i32,
            companion: Option<i32>,
        }
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        #[serde(tag = "type")]
        enum Tagged<T> {
            Taken(T),
        }
        let old = Old { seat: 1, tags: (0..100).collect() };
        let new = New { companion: Some(2), ..New::default() };
        assert!(decode::<Old>(&encode(&new).unwrap()).is_err());
        assert!(decode::<Vec<Tagged<Old>>>(&encode(&vec![Tagged::Taken(new)]).unwrap()).is_err());

        // Another order, and a field that the writer did not have, lose nothing.
        let bytes = encode(&old).unwrap();
        assert_eq!(decode::<New>(&bytes).unwrap().tags, old.tags);
        assert_eq!(decode::<Old>(&bytes), Ok(old));
    }

    /// Nodes of different versions of this crate share one log, so these bytes must not change.
    #[test]
    fn the_format_is_stable() {
        let change = Change::Patch { note: Some(Some("a".to_owned())), marker: None };
        assert_eq!(encode(&change).unwrap(), b"\x81\xa5Patch\x82\xa4note\xa1a\xa6marker\xc0");
    }
}
