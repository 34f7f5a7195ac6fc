//! Observes a type while it reads a payload, for [`trials`](super::trials).
//!
//! No deserializer sees what a type does with input that serde has buffered. Its errors still have
//! the deserializer's error type, so they can be counted, even those that an untagged enum discards.
//! serde makes errors without a receiver, which is why the count belongs to the thread.

use std::any::type_name;
use std::cell::RefCell;
use std::fmt;
use std::ops::Range;
use std::panic::Location;

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, Expected, MapAccess,
    SeqAccess, Unexpected, VariantAccess, Visitor,
};

use crate::payload::positions::{Positions, is_refused_position};
use crate::payload::serde_methods::{Name, typed_methods};

/// The least number that a `u8` refuses.
pub(crate) const NOT_A_BYTE: u64 = 256;
/// Fills the binary that trials put in a place. It is in no UTF-8.
pub(crate) const PROBE_BYTE: u8 = 0xff;
/// Somewhat less than the magnitude of any integer beyond 64 bits.
const EXTREME_MIN: f64 = 9e18;

/// What a type has done during one reading.
#[derive(Default)]
pub(crate) struct Seen {
    /// `None` if a caller of `Codec::decode` has brought a callback of its own.
    pub(crate) type_name: Option<Name>,
    /// Whether a value was read without a type, as serde does to buffer it.
    pub(crate) may_buffer: bool,
    /// The errors that the type has made.
    pub(crate) errors: Vec<Refusal>,
    pub(crate) extremes: Vec<Extreme>,
    /// Whether an untagged enum has buffered binary that a `String` would take. An enum inside
    /// another type's buffer is not seen.
    pub(crate) has_utf8_binary: bool,
    /// Whether an enum was given an integer for a variant's name. It outlasts the deserializer that
    /// has refused it, since the one for compact payloads then takes it.
    pub(crate) has_variant_number: bool,
    pub(crate) positions: Positions,
    buffering: Buffering,
}

/// Only an untagged enum starts a buffer itself. Other types ask a map or a list for buffered parts.
#[derive(Clone, Copy, Default, PartialEq)]
enum Buffering {
    #[default]
    Other,
    /// The next value is such a part.
    Part,
    Untagged,
}

/// Whether this is serde's buffer, which is private.
fn is_buffer<T>() -> bool {
    let name = type_name::<T>();
    name.starts_with("serde") && (name.ends_with("::Content<'_>") || name.ends_with("::Content"))
}

fn note_binary<T>(bytes: &[u8]) {
    if is_buffer::<T>() {
        note(|seen| {
            if seen.buffering == Buffering::Untagged && !seen.has_utf8_binary {
                seen.has_utf8_binary = str::from_utf8(bytes).is_ok();
            }
        });
    }
}

pub(crate) fn note_variant_number() {
    note(|seen| seen.has_variant_number = true);
}

/// The signed integer that serde's buffer is to get for one that may be the position of a variant.
fn as_signed<T>(number: u64) -> Option<i64> {
    let position = u16::try_from(number).ok().filter(|_| is_buffer::<T>())?;
    SEEN.with_borrow_mut(|seen| seen.as_mut()?.positions.add().then_some(position.into()))
}

/// A float that is not finite or may be a rounded integer, given to a type that is no float.
pub(crate) struct Extreme {
    pub(crate) number: f64,
    /// Whether an untyped value has taken it. Otherwise it may be in serde's buffer.
    pub(crate) is_untyped: bool,
}

fn note_float<T>(number: f64) {
    if number.abs() < EXTREME_MIN {
        return;
    }
    let name = type_name::<T>();
    let is_untyped = name == type_name::<serde_json::Value>()
        || name == type_name::<serde_json::Number>()
        || (name == type_name::<rmpv::Value>() && number.is_finite());
    if name != type_name::<f64>() && name != type_name::<f32>() {
        note(|seen| seen.extremes.push(Extreme { number, is_untyped }));
    }
}

/// An error that a type has made.
pub(crate) struct Refusal {
    pub(crate) cause: Cause,
    /// Whether it refuses a trial's binary, and not that of another field.
    pub(crate) is_of_probe: bool,
    /// The code that has made it.
    pub(crate) origin: &'static Location<'static>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Cause {
    Binary,
    Text,
    NotAByte,
    Length,
    Other,
}

impl Cause {
    fn of(found: Unexpected<'_>) -> Self {
        match found {
            Unexpected::Bytes(_) => Self::Binary,
            Unexpected::Str(_) => Self::Text,
            _ => Self::Other,
        }
    }
}

thread_local! {
    /// `None` outside [`observe`].
    static SEEN: RefCell<Option<Seen>> = const { RefCell::new(None) };
}

fn note(change: impl FnOnce(&mut Seen)) {
    SEEN.with_borrow_mut(|seen| seen.as_mut().map(change));
}

/// Runs a reading, and also returns what [`deserialize`] has seen of it.
pub(crate) fn observe<T>(reading: impl FnOnce() -> T) -> (T, Seen) {
    observe_from(Seen::default(), reading)
}

/// Like [`observe`], but serde's buffer gets a range of its small integers as signed ones.
pub(crate) fn observe_signed<T>(signed: Range<usize>, reading: impl FnOnce() -> T) -> (T, Seen) {
    observe_from(Seen { positions: Positions::new(signed), ..Seen::default() }, reading)
}

fn observe_from<T>(start: Seen, reading: impl FnOnce() -> T) -> (T, Seen) {
    let outer = SEEN.replace(Some(start));
    let outcome = reading();
    (outcome, SEEN.replace(outer).unwrap_or_default())
}

pub(crate) fn deserialize<T: DeserializeOwned>(
    source: &mut dyn erased_serde::Deserializer<'_>,
) -> erased_serde::Result<T> {
    note(|seen| {
        seen.type_name = Some(type_name::<T>());
        // A format may try several deserializers, and only the last one counts.
        seen.errors.clear();
        seen.extremes.clear();
        seen.positions.count = 0;
        seen.has_utf8_binary = false;
    });
    T::deserialize(Watched(source)).map_err(|error| error.0)
}

/// A deserializer, visitor, seed or access that gives the type [`Counted`] errors.
struct Watched<T>(T);

#[derive(Debug)]
struct Counted<E>(E);

impl<E: Error> fmt::Display for Counted<E> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, formatter)
    }
}

impl<E: Error> std::error::Error for Counted<E> {}

#[track_caller]
fn count<E>(error: E, cause: Cause, is_of_probe: bool) -> Counted<E> {
    let origin = Location::caller();
    note(|seen| seen.errors.push(Refusal { cause, is_of_probe, origin }));
    Counted(error)
}

macro_rules! errors {
    ($($method:ident($($name:ident: $type:ty),*) => $cause:expr;)*) => {$(
        #[track_caller]
        fn $method($($name: $type),*) -> Self {
            count(E::$method($($name),*), $cause, false)
        }
    )*};
}

impl<E: Error> Error for Counted<E> {
    fn custom<T: fmt::Display>(message: T) -> Self {
        count(E::custom(message), Cause::Other, false)
    }

    #[track_caller]
    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let is_of_probe = matches!(found, Unexpected::Bytes(bytes @ [_, ..])
            if bytes.iter().all(|byte| *byte == PROBE_BYTE));
        if is_refused_position(found, expected) {
            note(|seen| seen.positions.has_refusal = true);
        }
        count(E::invalid_type(found, expected), Cause::of(found), is_of_probe)
    }

    errors! {
        invalid_value(found: Unexpected<'_>, expected: &dyn Expected) =>
            if found == Unexpected::Unsigned(NOT_A_BYTE) { Cause::NotAByte } else { Cause::of(found) };
        invalid_length(length: usize, expected: &dyn Expected) => Cause::Length;
        unknown_variant(variant: &str, expected: &'static [Name]) => Cause::Other;
        unknown_field(field: &str, expected: &'static [Name]) => Cause::Other;
        missing_field(field: Name) => Cause::Other;
        duplicate_field(field: Name) => Cause::Other;
    }
}

macro_rules! pass_visitor {
    ($($method:ident($($name:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(
            self,
            $($name: $type,)*
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            self.0.$method($($name,)* Watched(visitor)).map_err(Counted)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Watched<D> {
    type Error = Counted<D::Error>;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        // These two keep what they are given, so untyped handlers need no second look.
        let untyped = [type_name::<serde_json::Value>(), type_name::<rmpv::Value>()];
        let mut is_untagged = false;
        if !untyped.contains(&type_name::<V::Value>()) {
            note(|seen| {
                seen.may_buffer = true;
                if is_buffer::<V::Value>() && seen.buffering != Buffering::Untagged {
                    is_untagged = seen.buffering == Buffering::Other;
                    seen.buffering =
                        if is_untagged { Buffering::Untagged } else { Buffering::Other };
                }
            });
        }
        let outcome = self.0.deserialize_any(Watched(visitor));
        if is_untagged {
            note(|seen| seen.buffering = Buffering::Other);
        }
        outcome.map_err(Counted)
    }

    typed_methods!(pass_visitor);

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

macro_rules! visit_scalars {
    ($($method:ident($($name:ident: $type:ty)?))*) => {$(
        fn $method<E: Error>(self, $($name: $type)?) -> Result<V::Value, E> {
            self.0.$method($($name)?).map_err(|error: Counted<E>| error.0)
        }
    )*};
}

macro_rules! visit_positions {
    ($($method:ident($type:ty))*) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<V::Value, E> {
            match as_signed::<V::Value>(value.into()) {
                Some(signed) => self.visit_i64(signed),
                None => self.0.$method(value).map_err(|error: Counted<E>| error.0),
            }
        }
    )*};
}

macro_rules! visit_binary {
    ($($method:ident($type:ty))*) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<V::Value, E> {
            note_binary::<V::Value>(&value);
            self.0.$method(value).map_err(|error: Counted<E>| error.0)
        }
    )*};
}

macro_rules! visit_nested {
    ($($method:ident($access:ident))*) => {$(
        fn $method<A: $access<'de>>(self, access: A) -> Result<V::Value, A::Error> {
            self.0.$method(Watched(access)).map_err(|error| error.0)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Watched<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(formatter)
    }

    visit_scalars! {
        visit_none() visit_unit() visit_bool(value: bool) visit_char(value: char)
        visit_i8(value: i8) visit_i16(value: i16) visit_i32(value: i32) visit_i64(value: i64)
        visit_u16(value: u16) visit_u32(value: u32) visit_i128(value: i128) visit_u128(value: u128)
        visit_str(value: &str) visit_borrowed_str(value: &'de str) visit_string(value: String)
    }

    // The buffer takes no other width for a variant.
    visit_positions! { visit_u8(u8) visit_u64(u64) }

    visit_binary! { visit_bytes(&[u8]) visit_borrowed_bytes(&'de [u8]) visit_byte_buf(Vec<u8>) }

    fn visit_f32<E: Error>(self, value: f32) -> Result<V::Value, E> {
        note_float::<V::Value>(value.into());
        self.0.visit_f32(value).map_err(|error: Counted<E>| error.0)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<V::Value, E> {
        // serde casts, which turns a number beyond the range of an `f32` into infinity.
        #[allow(clippy::cast_possible_truncation)]
        let overflows = value.is_finite() && (value as f32).is_infinite();
        if overflows && type_name::<V::Value>() == type_name::<f32>() {
            return Err(E::invalid_value(Unexpected::Float(value), &self));
        }
        note_float::<V::Value>(value);
        self.0.visit_f64(value).map_err(|error: Counted<E>| error.0)
    }

    visit_nested! {
        visit_some(Deserializer) visit_newtype_struct(Deserializer)
        visit_seq(SeqAccess) visit_map(MapAccess) visit_enum(EnumAccess)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Watched<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<S::Value, D::Error> {
        if is_buffer::<S::Value>() {
            note(|seen| {
                if seen.buffering == Buffering::Other {
                    seen.buffering = Buffering::Part;
                }
            });
        }
        self.0.deserialize(Watched(source)).map_err(|error| error.0)
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Watched<A> {
    type Error = Counted<A::Error>;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Self::Error> {
        self.0.next_element_seed(Watched(seed)).map_err(Counted)
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Watched<A> {
    type Error = Counted<A::Error>;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Self::Error> {
        if is_buffer::<S::Value>() {
            return self.0.next_key_seed(Watched(seed)).map_err(Counted); // It may name a variant.
        }
        self.0.next_key_seed(seed).map_err(Counted)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<S::Value, Self::Error> {
        self.0.next_value_seed(Watched(seed)).map_err(Counted)
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for Watched<A> {
    type Error = Counted<A::Error>;
    type Variant = Watched<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), Self::Error> {
        self.0.variant_seed(seed).map(|(name, content)| (name, Watched(content))).map_err(Counted)
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Watched<A> {
    type Error = Counted<A::Error>;

    fn unit_variant(self) -> Result<(), Self::Error> {
        self.0.unit_variant().map_err(Counted)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<S::Value, Self::Error> {
        self.0.newtype_variant_seed(Watched(seed)).map_err(Counted)
    }

    pass_visitor! { tuple_variant(length: usize) struct_variant(fields: &'static [Name]) }
}
