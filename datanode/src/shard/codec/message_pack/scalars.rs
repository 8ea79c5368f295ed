//! Compares two MessagePack values by their scalars, which include the names of fields. Order is ignored,
//! because a hash map or set has none.

use std::collections::HashMap;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// Returns whether each scalar of `part` is in `whole` at least as often.
pub(super) fn contains_all(whole: &[u8], part: &[u8]) -> Result<bool, rmp_serde::decode::Error> {
    let (whole, part) = (count(whole)?, count(part)?);
    Ok(part.iter().all(|(scalar, times)| whole.get(scalar) >= Some(times)))
}

fn count(bytes: &[u8]) -> Result<HashMap<Scalar<'_>, usize>, rmp_serde::decode::Error> {
    let mut counts = HashMap::new();
    Counter(&mut counts).deserialize(&mut rmp_serde::Deserializer::from_read_ref(bytes))?;
    Ok(counts)
}

#[derive(PartialEq, Eq, Hash)]
enum Scalar<'a> {
    Nil,
    Bool(bool),
    Integer(i128),
    /// The bits of the number, so that NaN equals itself.
    Float(u64),
    Bytes(&'a [u8]),
}

struct Counter<'c, 'a>(&'c mut HashMap<Scalar<'a>, usize>);

impl<'a> Counter<'_, 'a> {
    fn add<E>(self, scalar: Scalar<'a>) -> Result<(), E> {
        *self.0.entry(scalar).or_default() += 1;
        Ok(())
    }
}

impl<'a> DeserializeSeed<'a> for Counter<'_, 'a> {
    type Value = ();

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'a> Visitor<'a> for Counter<'_, 'a> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.add(Scalar::Nil)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.add(Scalar::Bool(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.add(Scalar::Integer(value.into()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.add(Scalar::Integer(value.into()))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.add(Scalar::Float(value.to_bits()))
    }

    fn visit_borrowed_str<E: Error>(self, value: &'a str) -> Result<(), E> {
        self.add(Scalar::Bytes(value.as_bytes()))
    }

    fn visit_borrowed_bytes<E: Error>(self, value: &'a [u8]) -> Result<(), E> {
        self.add(Scalar::Bytes(value))
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut elements: A) -> Result<(), A::Error> {
        while elements.next_element_seed(Counter(&mut *self.0))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'a>>(self, mut entries: A) -> Result<(), A::Error> {
        while entries.next_key_seed(Counter(&mut *self.0))?.is_some() {
            entries.next_value_seed(Counter(&mut *self.0))?;
        }
        Ok(())
    }
}
