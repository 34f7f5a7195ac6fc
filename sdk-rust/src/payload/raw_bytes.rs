//! Reads a payload of raw bytes into a `Payload`, a byte buffer or a wrapper of `Vec<u8>`.

use serde::de::value::{Error, SeqDeserializer};
use serde::de::{Deserializer, IntoDeserializer, Visitor};

use crate::payload::read_typed::ReadTyped;
use crate::payload::reader::PAYLOAD_NAME;

pub(super) fn decode(payload: &[u8], read: &mut ReadTyped<'_>) -> Result<(), String> {
    let mut read_from = |bytes: &[u8], allows_list| {
        read(&mut <dyn erased_serde::Deserializer<'_>>::erase(RawBytes { bytes, allows_list }))
    };
    // Zero bytes would pass for a list of any type.
    let allows_list = !payload.is_empty() || read_from(&[0], true).is_ok();
    read_from(payload, allows_list).map_err(|error| error.to_string())
}

fn refusal() -> Error {
    serde::de::Error::custom("payload is bytes, but another type is wanted")
}

struct RawBytes<'a> {
    bytes: &'a [u8],
    allows_list: bool,
}

impl<'de> Deserializer<'de> for RawBytes<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(refusal())
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if name == PAYLOAD_NAME {
            visitor.visit_bytes(self.bytes)
        } else {
            visitor.visit_newtype_struct(self)
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bytes(self.bytes)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_byte_buf(self.bytes.to_vec())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if !self.allows_list {
            return Err(refusal());
        }
        SeqDeserializer::new(self.bytes.iter().copied().map(Byte)).deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string
        unit unit_struct tuple tuple_struct map struct enum identifier ignored_any
    }
}

/// An item that only a `u8` can read.
struct Byte(u8);

impl IntoDeserializer<'_, Error> for Byte {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Byte {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(refusal())
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.0)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}
