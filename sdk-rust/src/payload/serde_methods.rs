//! The methods that each wrapper of a deserializer has to pass on.

pub(crate) type Name = &'static str;

/// Calls a macro with the methods of `Deserializer` that ask for a type, without their visitor.
macro_rules! typed_methods {
    ($implement:ident) => {
        $implement! {
            deserialize_bool() deserialize_char() deserialize_f32() deserialize_f64()
            deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
            deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
            deserialize_str() deserialize_string() deserialize_identifier() deserialize_ignored_any()
            deserialize_bytes() deserialize_byte_buf() deserialize_option() deserialize_unit()
            deserialize_seq() deserialize_map() deserialize_tuple(length: usize)
            deserialize_unit_struct(name: Name) deserialize_newtype_struct(name: Name)
            deserialize_tuple_struct(name: Name, length: usize)
            deserialize_struct(name: Name, fields: &'static [Name])
            deserialize_enum(name: Name, variants: &'static [Name])
        }
    };
}

pub(crate) use typed_methods;
