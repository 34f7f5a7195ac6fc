//! Handles the values that `serde_json` holds as text: a `RawValue`, and every `Number` once any
//! crate of a program enables `arbitrary_precision`. Other formats see them as a struct with one field.

use std::sync::LazyLock;

use rmpv::Value;
use serde::ser::SerializeStruct as _;
use serde::{Serialize, Serializer as _};

static HAS_TEXT_NUMBERS: LazyLock<bool> =
    LazyLock::new(|| serde_json::from_str("0.5").is_ok_and(|it: Value| it.is_map()));

/// Parses JSON. With `arbitrary_precision`, only a number that would be rounded stays text.
pub(crate) fn parse(json: &[u8]) -> serde_json::Result<Value> {
    let mut value = serde_json::from_slice(json)?;
    if *HAS_TEXT_NUMBERS {
        restore_floats(&mut value);
    }
    Ok(value)
}

fn restore_floats(value: &mut Value) {
    if matches!(value.as_map().map(Vec::as_slice), Some([(_, Value::String(_))]))
        && let Ok(number) = rmpv::ext::deserialize_from::<serde_json::Number, _>(value.as_ref())
        && let Some(float) = number.as_f64().filter(|_| fits(&number.to_string()))
    {
        *value = float.into();
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(restore_floats),
        Value::Map(pairs) => pairs.iter_mut().for_each(|(_, item)| restore_floats(item)),
        _ => {}
    }
}

/// Whether `serde_json` writes no braces for a struct of this name.
pub(crate) fn is_wrapper(name: &'static str) -> bool {
    let mut start = [0];
    let is_begun = serde_json::Serializer::new(&mut start[..]).serialize_struct(name, 1).is_ok();
    is_begun && start != *b"{"
}

/// What such a struct stands for, or `None` if one of its numbers would be rounded.
pub(crate) fn unwrapped<T: Serialize + ?Sized>(
    name: &'static str,
    key: &'static str,
    text: &T,
) -> Option<Value> {
    let mut writer = serde_json::Serializer::new(Vec::new());
    let mut fields = writer.serialize_struct(name, 1).ok()?;
    fields.serialize_field(key, text).ok()?;
    fields.end().ok()?;
    let json = writer.into_inner();
    // A single float is the common case with `arbitrary_precision`, and needs no tree.
    if let Ok(number) = str::from_utf8(&json)
        && number.contains('.')
        && let Ok(float) = number.parse::<f64>()
    {
        return fits(number).then(|| float.into());
    }
    let is_exact = words(&json)
        .filter(|word| matches!(word, [b'-' | b'0'..=b'9', ..]))
        .all(|word| str::from_utf8(word).is_ok_and(fits));
    parse(&json).ok().filter(|_| is_exact)
}

/// The numbers and keywords of valid JSON, among empty slices.
pub(crate) fn words(json: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (mut is_in_string, mut is_escaped) = (false, false);
    json.split(move |byte| {
        is_in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_in_string || !(byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
    })
}

/// Whether `MessagePack` keeps a JSON number's significant digits.
fn fits(number: &str) -> bool {
    if !number.contains(['.', 'e', 'E']) {
        return number.parse::<i64>().is_ok() || number.parse::<u64>().is_ok();
    }
    let digits = |text: &str| {
        let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
        mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
    };
    let shortest = number.parse().ok().and_then(serde_json::Number::from_f64);
    shortest
        .map(|it| it.to_string())
        .is_some_and(|it| it == number || digits(&it) == digits(number))
}

/// Run these with `--features serde_json/arbitrary_precision` too.
#[cfg(test)]
mod tests {
    use serde_json::value::RawValue;

    use crate::payload::{decode, encode};
    use crate::{JsonCodec, MsgpackCodec};

    /// Other languages cannot read the struct that holds the text.
    #[test]
    fn text_is_written_as_its_value() {
        let json = r#"[1,-2,1.50,1e300,{"a":"1e999"},null]"#;
        let map = std::collections::BTreeMap::from([("a", "1e999")]);
        let plain = encode(&MsgpackCodec, &(1, -2, 1.5, 1e300, map, ())).unwrap().payload;
        let raw = RawValue::from_string(json.to_owned()).unwrap();
        let value: serde_json::Value = serde_json::from_str(json).unwrap();
        assert_eq!(encode(&MsgpackCodec, &raw).unwrap().payload, plain);
        assert_eq!(encode(&MsgpackCodec, &value).unwrap().payload, plain);
        let float = RawValue::from_string("-1.50".to_owned()).unwrap();
        let plain = encode(&MsgpackCodec, &-1.5).unwrap().payload;
        assert_eq!(encode(&MsgpackCodec, &float).unwrap().payload, plain);
    }

    /// A Rust reader with the same features gets them back.
    #[test]
    fn long_numbers_keep_their_digits() {
        for json in ["0.12345678901234567890123", "[100000000000000000000]", "1e999", "1e-999"] {
            let raw = RawValue::from_string(json.to_owned()).unwrap();
            assert!(encode(&MsgpackCodec, &raw).unwrap().payload.ends_with(json.as_bytes()));
        }
    }

    /// Base64 takes the payload through an untyped value.
    #[test]
    fn a_float_is_read_beside_base64() {
        let read = decode::<(Vec<u8>, f64)>(&JsonCodec, br#"["AQI=",1.5]"#, "application/json");
        assert_eq!(read.unwrap(), (vec![1, 2], 1.5));
    }
}
