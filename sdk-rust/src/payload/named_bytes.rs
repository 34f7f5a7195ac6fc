//! Warns of bytes that are a whole payload but no `Vec<u8>`, and are therefore encoded as a value.
//!
//! They cannot be sent as bytes, since a reader of 0.5.1 that has the same type would refuse those.

use std::any::type_name;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::{Mutex, PoisonError};

use serde::ser::{Serialize, Serializer};

use crate::outage::{Severity, announce};
use crate::payload::serde_methods::Name;

/// The types that have been warned of.
pub(super) static WARNED: Mutex<BTreeSet<Name>> = Mutex::new(BTreeSet::new());

pub(super) fn warn(name: Name) {
    if WARNED.lock().unwrap_or_else(PoisonError::into_inner).insert(name) {
        announce(
            Severity::Warning,
            format_args!(
                "{name} is encoded as a value, so a reader of raw bytes gets that encoding, such \
                 as [1,2,3]; to send the bytes, convert it to a Vec<u8>"
            ),
        );
    }
}

/// Wraps a value or its serializer, and sets the flag if all that it writes is bytes. A pass of its
/// own would not do: a value that holds an iterator can be serialized only once.
pub(super) struct NotingBytes<'a, T>(pub(super) T, pub(super) &'a Cell<bool>);

impl<T: Serialize + ?Sized> Serialize for NotingBytes<'_, &T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(NotingBytes(serializer, self.1))
    }
}

macro_rules! forward {
    ($($method:ident$(<$value:ident: $bound:ident>)?($($name:ident: $type:ty),*) -> $made:ident;)*) => {$(
        fn $method$(<$value: $bound + ?Sized>)?(self, $($name: $type),*) -> Result<S::$made, S::Error> {
            self.0.$method($($name),*)
        }
    )*};
}

impl<S: Serializer> Serializer for NotingBytes<'_, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = S::SerializeSeq;
    type SerializeTuple = S::SerializeTuple;
    type SerializeTupleStruct = S::SerializeTupleStruct;
    type SerializeTupleVariant = S::SerializeTupleVariant;
    type SerializeMap = S::SerializeMap;
    type SerializeStruct = S::SerializeStruct;
    type SerializeStructVariant = S::SerializeStructVariant;

    fn serialize_bytes(self, value: &[u8]) -> Result<S::Ok, S::Error> {
        self.1.set(true);
        self.0.serialize_bytes(value)
    }

    /// Slices and vectors come here. A set of `u8`, or a list of an enum that writes one, is no bytes.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<S::Ok, S::Error> {
        self.1.set([type_name::<&[u8]>(), type_name::<&Vec<u8>>()].contains(&type_name::<I>()));
        self.0.collect_seq(items)
    }

    fn serialize_newtype_struct<T>(self, name: Name, value: &T) -> Result<S::Ok, S::Error>
    where
        T: Serialize + ?Sized,
    {
        self.0.serialize_newtype_struct(name, &NotingBytes(value, self.1))
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }

    forward! {
        serialize_bool(value: bool) -> Ok;
        serialize_i8(value: i8) -> Ok;
        serialize_i16(value: i16) -> Ok;
        serialize_i32(value: i32) -> Ok;
        serialize_i64(value: i64) -> Ok;
        serialize_i128(value: i128) -> Ok;
        serialize_u8(value: u8) -> Ok;
        serialize_u16(value: u16) -> Ok;
        serialize_u32(value: u32) -> Ok;
        serialize_u64(value: u64) -> Ok;
        serialize_u128(value: u128) -> Ok;
        serialize_f32(value: f32) -> Ok;
        serialize_f64(value: f64) -> Ok;
        serialize_char(value: char) -> Ok;
        serialize_str(value: &str) -> Ok;
        collect_str<T: Display>(value: &T) -> Ok;
        serialize_none() -> Ok;
        serialize_some<T: Serialize>(value: &T) -> Ok;
        serialize_unit() -> Ok;
        serialize_unit_struct(name: Name) -> Ok;
        serialize_unit_variant(name: Name, index: u32, variant: Name) -> Ok;
        serialize_newtype_variant<T: Serialize>(name: Name, index: u32, variant: Name, value: &T) -> Ok;
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeTupleVariant;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_struct(name: Name, len: usize) -> SerializeStruct;
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeStructVariant;
    }
}
