//! A serializer adapter for the values that the encoders would change silently.
//!
//! `serde_json` writes NaN and infinities as `null`: they are refused. `rmp_serde` writes every 128-bit
//! integer as bytes: those that fit in 64 bits become integers, which other languages can read.
//! It also differs from JSON in `f32`, unit structs and `is_human_readable`, and is made to agree.
//! Both write `Some(None)` and `Some(())` as `null`, which is read as `None`: that is a doubt.

use std::fmt::Display;

use serde::ser::{self, Serialize, Serializer};

use crate::payload::doubts::{Doubt, refuse_or_warn};
use crate::payload::json_text;
use crate::payload::offsets::may_be_rounded;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    Msgpack,
}

#[derive(Clone, Copy)]
pub(crate) struct Writing {
    format: Format,
    is_strict: bool,
    place: Place,
}

/// Where a value is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Under a name. Here `Some(None)` is the usual way to tell null from an absent field.
    Field,
    /// Directly in a `Some` that is not a field.
    Present,
    Other,
}

impl Writing {
    pub(crate) fn new(format: Format, is_strict: bool) -> Self {
        Self { format, is_strict, place: Place::Other }
    }

    fn at(self, place: Place) -> Self {
        Self { place, ..self }
    }
}

/// Wraps a value, a serializer or one of its compound states, and everything nested in it.
pub(crate) struct Lossless<T>(pub(crate) T, pub(crate) Writing);

impl<T: Serialize + ?Sized> Serialize for Lossless<&T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Lossless(serializer, self.1))
    }
}

impl<S: Serializer> Lossless<S> {
    fn check_float(&self, value: f64) -> Result<(), S::Error> {
        if value.is_finite() || self.1.format == Format::Msgpack {
            return Ok(());
        }
        Err(ser::Error::custom(format!("JSON cannot hold {value}; use an Option or MsgpackCodec")))
    }

    fn check_null(&self) -> Result<(), S::Error> {
        if self.1.place != Place::Present {
            return Ok(());
        }
        refuse_or_warn(None, "", Doubt::NullInSome, self.1.is_strict).map_err(ser::Error::custom)
    }
}

type Name = &'static str;

macro_rules! forward {
    (plain $($method:ident($($name:ident: $type:ty),*);)*) => {$(
        fn $method(self, $($name: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($name),*)
        }
    )*};
    (compound $($method:ident($($name:ident: $type:ty),*) -> $state:ident;)*) => {$(
        type $state = Lossless<S::$state>;

        fn $method(self, $($name: $type),*) -> Result<Self::$state, S::Error> {
            self.0.$method($($name),*).map(|state| Lossless(state, self.1))
        }
    )*};
}

impl<S: Serializer> Serializer for Lossless<S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeStruct = Lossless<Fields<S>>;

    fn serialize_struct(self, name: Name, len: usize) -> Result<Self::SerializeStruct, S::Error> {
        let fields = if len == 1 && self.1.format == Format::Msgpack && json_text::is_wrapper(name)
        {
            Fields::JsonText(name, Some(self.0))
        } else {
            Fields::Plain(self.0.serialize_struct(name, len)?)
        };
        Ok(Lossless(fields, self.1))
    }

    fn serialize_f32(self, value: f32) -> Result<S::Ok, S::Error> {
        self.check_float(value.into())?;
        if self.1.format == Format::Json {
            return self.0.serialize_f32(value);
        }
        // By its shortest digits, so that 0.1 does not arrive as 0.10000000149.
        let shortest = value.to_string().parse::<f64>().ok();
        #[allow(clippy::cast_possible_truncation)] // As a reader does; that changes 7.038531e-26.
        let exact = shortest.filter(|wide| (*wide as f32).to_bits() == value.to_bits());
        self.0.serialize_f64(exact.unwrap_or(value.into()))
    }

    fn serialize_f64(self, value: f64) -> Result<S::Ok, S::Error> {
        self.check_float(value)?;
        self.0.serialize_f64(value)
    }

    fn serialize_i128(self, value: i128) -> Result<S::Ok, S::Error> {
        match (i64::try_from(value), u64::try_from(value)) {
            (Ok(signed), _) => self.0.serialize_i64(signed),
            (_, Ok(unsigned)) => self.0.serialize_u64(unsigned),
            _ => self.0.serialize_i128(value),
        }
    }

    fn serialize_u128(self, value: u128) -> Result<S::Ok, S::Error> {
        match u64::try_from(value) {
            Ok(unsigned) => self.0.serialize_u64(unsigned),
            Err(_) => self.0.serialize_u128(value),
        }
    }

    fn serialize_unit_struct(self, _: Name) -> Result<S::Ok, S::Error> {
        self.serialize_unit()
    }

    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        self.check_null()?;
        self.0.serialize_unit()
    }

    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.check_null()?;
        self.0.serialize_none()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        let place = if self.1.place == Place::Field { Place::Field } else { Place::Present };
        self.0.serialize_some(&Lossless(value, self.1.at(place)))
    }

    fn serialize_newtype_struct<T>(self, name: Name, value: &T) -> Result<S::Ok, S::Error>
    where
        T: Serialize + ?Sized,
    {
        self.0.serialize_newtype_struct(name, &Lossless(value, self.1))
    }

    fn serialize_newtype_variant<T>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error>
    where
        T: Serialize + ?Sized,
    {
        let value = Lossless(value, self.1.at(Place::Other));
        self.0.serialize_newtype_variant(name, index, variant, &value)
    }

    /// `chrono` writes its times this way, and strings do not.
    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        let text = value.to_string();
        if may_be_rounded(&text) {
            refuse_or_warn(None, "", Doubt::RoundedOffset, self.1.is_strict)
                .map_err(ser::Error::custom)?;
        }
        self.0.serialize_str(&text)
    }

    fn is_human_readable(&self) -> bool {
        true
    }

    forward! { plain
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_char(value: char);
        serialize_str(value: &str);
        serialize_bytes(value: &[u8]);
        serialize_unit_variant(name: Name, index: u32, variant: Name);
    }

    forward! { compound
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeTupleVariant;
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeStructVariant;
    }
}

/// The state of a struct. One that wraps JSON text is written only once that text is known.
pub(crate) enum Fields<S: Serializer> {
    Plain(S::SerializeStruct),
    JsonText(Name, Option<S>),
    Written(S::Ok),
}

const NOT_ONE_FIELD: &str = "JSON text must be a struct's only field";

impl<S: Serializer> ser::SerializeStruct for Lossless<Fields<S>> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_field<T>(&mut self, key: Name, value: &T) -> Result<(), S::Error>
    where
        T: Serialize + ?Sized,
    {
        if let Fields::JsonText(name, waiting) = &mut self.0
            && let Some(serializer) = waiting.take()
        {
            if let Some(plain) = json_text::unwrapped(name, key, value) {
                self.0 = Fields::Written(plain.serialize(serializer)?);
                return Ok(());
            }
            self.0 = Fields::Plain(serializer.serialize_struct(name, 1)?);
        }
        match &mut self.0 {
            Fields::Plain(fields) => {
                fields.serialize_field(key, &Lossless(value, self.1.at(Place::Field)))
            }
            _ => Err(ser::Error::custom(NOT_ONE_FIELD)),
        }
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        match self.0 {
            Fields::Plain(fields) => fields.end(),
            Fields::Written(written) => Ok(written),
            Fields::JsonText(..) => Err(ser::Error::custom(NOT_ONE_FIELD)),
        }
    }
}

macro_rules! compound {
    ($($state:ident at $place:ident: $($method:ident($($key:ident)?)),*;)*) => {$(
        impl<S: ser::$state> ser::$state for Lossless<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T>(&mut self, $($key: Name,)? value: &T) -> Result<(), S::Error>
            where
                T: Serialize + ?Sized,
            {
                self.0.$method($($key,)? &Lossless(value, self.1.at(Place::$place)))
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    )*};
}

compound! {
    SerializeSeq at Other: serialize_element();
    SerializeMap at Field: serialize_key(), serialize_value(); // A flattened struct is a map.
    SerializeTuple at Other: serialize_element();
    SerializeTupleStruct at Other: serialize_field();
    SerializeTupleVariant at Other: serialize_field();
    SerializeStructVariant at Field: serialize_field(key);
}
