//! A `MessagePack` deserializer that gives a type what JSON would, and bytes in any SDK's form.
//!
//! `rmp_serde` reads only the form that it writes itself. This one also converts timestamps to text,
//! map keys to and from their text, and each way of saying "no arguments" to the others.

use std::cell::Cell;
use std::collections::HashSet;

use rmp::Marker;
use rmp_serde::decode::Error;
use rmpv::ValueRef;
use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};

use crate::payload::marks::Marks;
use crate::payload::timestamps::{TIMESTAMP_TYPE, timestamp_text};
use crate::payload::watched;

/// How a `Payload` asks for bytes; nothing else that is read is called so.
pub(crate) const PAYLOAD_NAME: &str = "$cronoq::Payload";
const DEPTH_MAX: usize = 256;
/// How Node's JSON form of a `Buffer` begins; the list of its bytes follows.
const NODE_BUFFER: &[u8] = b"\x82\xa4type\xa6Buffer\xa4data";
/// [`opaque_probe`] in `MessagePack`.
const OPAQUE_PROBE: &[u8] = b"\xd4\x80\0";

type Name = &'static str;

pub(crate) struct Reader<'a> {
    pub(crate) rest: &'a [u8],
    depth: usize,
    is_key: bool,
    /// Whether the key just read was converted to or from text.
    is_key_converted: bool,
    /// A number that was refused, and that the library would wrap.
    pub(super) negative_u128: Option<i64>,
    /// Whether a type has asked which of its two forms to read.
    pub(super) has_two_forms: Cell<bool>,
    marks: Marks<'a>,
    /// Whether the next value is inside a field whose strings are bytes as text.
    is_in_text: bool,
    purpose: Purpose,
}

#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Payload,
    Trial,
    /// A trial in which only buffered fields take binary.
    BufferedTrial,
}

/// A trial gives this to the type as a newtype without content, which only an ignored field takes.
pub(crate) fn opaque_probe() -> rmpv::Value {
    rmpv::Value::Ext(i8::MIN, vec![0])
}

fn invalid(error: impl std::fmt::Display) -> Error {
    de::Error::custom(error)
}

/// Whether the map at the start of these bytes has a key both as text and in another form.
fn has_equal_keys(mut map: &[u8]) -> bool {
    let Ok(ValueRef::Map(pairs)) = rmpv::decode::read_value_ref(&mut map) else { return false };
    let mut texts = HashSet::new();
    let mut others = Vec::new();
    for (key, _) in pairs {
        match key {
            ValueRef::String(text) => texts.extend(text.into_str()),
            ValueRef::Boolean(flag) => others.push(flag.to_string()),
            ValueRef::Integer(integer) => others.push(integer.to_string()),
            ValueRef::F64(float) => others.push(serde_json::Value::from(float).to_string()),
            _ => {}
        }
    }
    others.iter().any(|other| texts.contains(other.as_str()))
}

/// Hands the next value to `rmp_serde`.
macro_rules! by_library {
    ($reader:ident.$method:ident($($argument:expr),*)) => {
        rmp_serde::Deserializer::new(&mut $reader.rest).$method($($argument),*)
    };
}

impl<'a> Reader<'a> {
    pub(crate) fn new(payload: &'a [u8], marks: Marks<'a>) -> Self {
        let is_in_text = marks.is_all_text();
        Self {
            rest: payload,
            depth: 0,
            is_key: false,
            is_key_converted: false,
            negative_u128: None,
            has_two_forms: Cell::new(false),
            marks,
            is_in_text,
            purpose: Purpose::Payload,
        }
    }

    pub(crate) fn for_trial(self, is_buffered_only: bool) -> Self {
        let purpose = if is_buffered_only { Purpose::BufferedTrial } else { Purpose::Trial };
        Self { purpose, ..self }
    }

    fn marker(&self) -> Result<Marker, Error> {
        self.rest.first().map(|byte| Marker::from_u8(*byte)).ok_or_else(|| invalid("it is cut off"))
    }

    fn is_text(&self) -> bool {
        use Marker as M;
        matches!(self.marker(), Ok(M::FixStr(_) | M::Str8 | M::Str16 | M::Str32))
    }

    /// Notes it if the next value, which is to name a variant, is an integer.
    fn note_variant_number(&self) {
        if rmp::decode::read_int::<u64, _>(&mut { self.rest }).is_ok() {
            watched::note_variant_number();
        }
    }

    /// Reads a value that is known not to be an array or a map.
    fn scalar(&mut self) -> Result<ValueRef<'a>, Error> {
        rmpv::decode::read_value_ref(&mut self.rest).map_err(invalid)
    }

    fn text(&mut self) -> Result<&'a str, Error> {
        let (text, rest) = rmp::decode::read_str_from_slice(self.rest).map_err(invalid)?;
        self.rest = rest;
        Ok(text)
    }

    /// Reads a key that is a number or a bool, as the text that it has in JSON.
    fn key_as_text(&mut self) -> Option<String> {
        if !self.is_key {
            return None;
        }
        let mut rest = self.rest;
        let text = if let Ok(number) = rmp::decode::read_int::<i128, _>(&mut rest) {
            number.to_string()
        } else if matches!(self.marker(), Ok(Marker::True | Marker::False)) {
            rest = self.rest;
            rmp::decode::read_bool(&mut rest).ok()?.to_string()
        } else {
            rest = self.rest;
            serde_json::Number::from_f64(rmp::decode::read_f64(&mut rest).ok()?)?.to_string()
        };
        self.is_key_converted = true;
        self.rest = rest;
        Some(text)
    }

    /// If the next value is a map of `content` and then `tag`, the bytes from `tag` on, from
    /// `content` on, and behind the map.
    fn content_before_tag(&self, tag: Name, content: Name) -> Option<[&'a [u8]; 3]> {
        let behind_pair = |pair: &'a [u8], key| {
            let mut ahead = Self::new(pair, Marks::default());
            ahead.text().ok().filter(|found| *found == key)?;
            ahead.deserialize_any(de::IgnoredAny).ok()?;
            Some(ahead.rest)
        };
        let at_content = self.rest.strip_prefix(&[Marker::FixMap(2).to_u8()])?;
        let at_tag = behind_pair(at_content, content)?;
        Some([at_tag, at_content, behind_pair(at_tag, tag)?])
    }

    fn skip(&mut self, prefix: &[u8]) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    fn items<T>(
        &mut self,
        count: u32,
        visit: impl FnOnce(&mut Items<'_, 'a>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.depth == DEPTH_MAX {
            return Err(Error::DepthLimitExceeded);
        }
        self.depth += 1;
        self.is_key = false;
        let is_in_text = self.is_in_text;
        let mut items = Items { reader: self, left: count, is_in_text, converted_keys: 0 };
        let value = visit(&mut items)?;
        if items.left > 0 {
            return Err(invalid(format!("{count} items are too many")));
        }
        self.depth -= 1;
        self.is_in_text = is_in_text;
        Ok(value)
    }

    /// Reads bytes that are binary, or base64 as Python and Go write them in JSON.
    fn bytes(&mut self) -> Result<Option<Vec<u8>>, Error> {
        if self.is_text() && self.is_in_text {
            return Err(invalid(
                "its sender wrote bytes as text, which would be taken for base64; use \
                 base64 in the sender (pydantic.Base64Bytes, or in its toJSON), or a String or serde_bytes here",
            ));
        }
        if self.is_text() {
            let bytes = self.marks.decoded(self.text()?.as_bytes());
            return bytes.map(Some).ok_or_else(|| invalid("expected a list, got a string"));
        }
        if matches!(self.marker()?, Marker::Bin8 | Marker::Bin16 | Marker::Bin32)
            && let ValueRef::Binary(bytes) = self.scalar()?
        {
            return Ok(Some(bytes.to_vec()));
        }
        self.skip(NODE_BUFFER);
        Ok(None)
    }
}

macro_rules! integers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            if !(self.is_key && self.is_text()) {
                return self.deserialize_any(visitor);
            }
            let digits = self.text()?;
            self.is_key_converted = true;
            match digits.parse() {
                Ok(unsigned) => visitor.visit_u64(unsigned),
                Err(_) => visitor.visit_i64(digits.parse().map_err(invalid)?),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        self.has_two_forms.set(true);
        true
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        use Marker as M;
        match self.marker()? {
            M::FixArray(_) | M::Array16 | M::Array32 => {
                let count = rmp::decode::read_array_len(&mut self.rest)?;
                self.items(count, |items| visitor.visit_seq(items))
            }
            M::FixMap(_) | M::Map16 | M::Map32 => {
                let map = self.rest;
                let count = rmp::decode::read_map_len(&mut self.rest)?;
                self.items(count, |items| {
                    let value = visitor.visit_map(&mut *items)?;
                    if (1..count).contains(&items.converted_keys) && has_equal_keys(map) {
                        return Err(invalid("a map has keys that are equal as strings"));
                    }
                    Ok(value)
                })
            }
            M::FixStr(_) | M::Str8 | M::Str16 | M::Str32 => {
                visitor.visit_borrowed_str(self.text()?)
            }
            M::FixExt1 if self.purpose != Purpose::Payload && self.skip(OPAQUE_PROBE) => {
                visitor.visit_newtype_struct(().into_deserializer())
            }
            M::FixExt4 | M::FixExt8 | M::Ext8 => {
                let start = self.rest;
                if let ValueRef::Ext(TIMESTAMP_TYPE, data) = self.scalar()?
                    && let Some(text) = timestamp_text(data)
                {
                    return visitor.visit_string(text);
                }
                self.rest = start;
                by_library!(self.deserialize_any(visitor))
            }
            _ => by_library!(self.deserialize_any(visitor)),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_key
            && let Ok((word, rest)) = rmp::decode::read_str_from_slice(self.rest)
            && let Ok(flag) = word.parse()
        {
            self.rest = rest;
            self.is_key_converted = true;
            return visitor.visit_bool(flag);
        }
        self.deserialize_any(visitor)
    }

    integers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        by_library!(self.deserialize_i128(visitor))
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.marker()? == Marker::Bin8 {
            return by_library!(self.deserialize_u128(visitor));
        }
        self.negative_u128 = rmp::decode::read_int(&mut { self.rest }).ok().filter(|n| *n < 0);
        self.deserialize_u64(visitor)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.key_as_text() {
            Some(text) => visitor.visit_string(text),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.marks.has_base64 && !self.is_key && !self.is_in_text && self.is_text() {
            return visitor.visit_byte_buf(self.marks.bytes_of(self.text()?.as_bytes()));
        }
        if self.purpose == Purpose::BufferedTrial && self.marker()? == Marker::Bin8 {
            return Err(invalid("this field asks for its bytes itself"));
        }
        self.skip(NODE_BUFFER);
        self.deserialize_any(visitor)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.skip(&[Marker::Null.to_u8()]) {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // Up to 0.5.1, a unit struct was written as an empty array.
        if self.skip(&[Marker::FixMap(0).to_u8()]) || self.skip(&[Marker::FixArray(0).to_u8()]) {
            return visitor.visit_unit();
        }
        self.deserialize_any(visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if name == PAYLOAD_NAME || name == rmp_serde::MSGPACK_EXT_STRUCT_NAME {
            return by_library!(self.deserialize_newtype_struct(name, visitor));
        }
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.bytes()? {
            Some(bytes) => {
                SeqDeserializer::new(bytes.into_iter().map(Byte)).deserialize_any(visitor)
            }
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // An adjacently tagged enum asks for these two fields; a real struct takes any order.
        if self.marks.is_retry
            && let [tag, content] = fields
            && let Some([at_tag, at_content, behind]) = self.content_before_tag(tag, content)
        {
            let starts = [at_tag, at_content].into_iter();
            let value = self.items(2, |items| visitor.visit_map(Reordered { items, starts }))?;
            self.rest = behind;
            return Ok(value);
        }
        if self.depth == 0 && self.skip(&[Marker::Null.to_u8()]) {
            return visitor.visit_map(MapDeserializer::new(std::iter::empty::<((), ())>()));
        }
        self.deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: Name,
        _: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let has_content = self.skip(&[Marker::FixMap(1).to_u8()]);
        self.note_variant_number();
        if has_content {
            self.items(1, |items| visitor.visit_enum(MapAccessDeserializer::new(items)))
        } else if self.is_text() {
            visitor.visit_enum(self.text()?.into_deserializer())
        } else {
            Err(invalid("expected the name of a variant, or a map with one"))
        }
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if !self.is_key {
            self.note_variant_number(); // It is the tag of an internally tagged enum.
        }
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! { f32 f64 char tuple_struct map ignored_any }
}

/// The items of an array, or the pairs of a map.
struct Items<'r, 'a> {
    reader: &'r mut Reader<'a>,
    left: u32,
    /// That of the reader, for the array or map itself.
    is_in_text: bool,
    converted_keys: u32,
}

impl<'de> de::SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        seed.deserialize(&mut *self.reader).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        usize::try_from(self.left).ok().map(|left| left.min(self.reader.rest.len()))
    }
}

impl<'de> de::MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        if self.reader.marks.has_text() {
            let key = rmp::decode::read_str_from_slice(self.reader.rest);
            self.reader.is_in_text =
                self.is_in_text || key.is_ok_and(|(key, _)| self.reader.marks.is_text(key));
        }
        self.reader.is_key = true;
        let key = de::SeqAccess::next_element_seed(self, seed);
        self.reader.is_key = false;
        self.converted_keys += u32::from(std::mem::take(&mut self.reader.is_key_converted));
        key
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(&mut *self.reader)
    }
}

/// The pairs of a map, in the order of `starts`.
struct Reordered<'i, 'r, 'a> {
    items: &'i mut Items<'r, 'a>,
    starts: std::array::IntoIter<&'a [u8], 2>,
}

impl<'de> de::MapAccess<'de> for Reordered<'_, '_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        let Some(start) = self.starts.next() else { return Ok(None) };
        self.items.reader.rest = start;
        self.items.next_key_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        self.items.next_value_seed(seed)
    }
}

/// One of some bytes. Only a `u8` takes it, so that a string is never read as a list of numbers.
struct Byte(u8);

impl IntoDeserializer<'_, Error> for Byte {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Byte {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(invalid("expected a list, got bytes or a string"))
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.0)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}
