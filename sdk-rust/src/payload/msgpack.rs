//! Writes and reads `MessagePack`. Types take the form that they have in JSON, so a UUID is text and
//! not 16 bytes.

use rmp::Marker;
use serde::Serialize as _;

use crate::payload::json_text;
use crate::payload::lossless::{Format, Lossless, Writing};
use crate::payload::marks::Marks;
use crate::payload::read_typed::ReadTyped;
use crate::payload::reader::Reader;

pub(crate) fn encode(
    value: &dyn erased_serde::Serialize,
    is_strict: bool,
) -> Result<Vec<u8>, String> {
    let mut writer = rmp_serde::Serializer::new(Vec::new()).with_struct_map();
    Lossless(value, Writing::new(Format::Msgpack, is_strict))
        .serialize(&mut writer)
        .map_err(|error| error.to_string())?;
    Ok(writer.into_inner())
}

/// Reads JSON that its own deserializer refused with the conversions of [`Reader`], if one may help.
pub(crate) fn decode_json(
    payload: &[u8],
    marks: Marks<'_>,
    read: &mut ReadTyped<'_>,
) -> Result<(), String> {
    let value = json_text::parse(payload).map_err(|error| error.to_string())?;
    let packed = rmp_serde::to_vec(&value).map_err(|error| error.to_string())?;
    decode_as_json_would(Reader::new(&packed, marks), read)
}

pub(crate) fn decode(
    payload: &[u8],
    marks: Marks<'_>,
    read: &mut ReadTyped<'_>,
) -> Result<(), String> {
    // `rmp_serde` would pass such text on as bytes.
    if find_invalid_text(payload).is_some() {
        return Err("its text is not UTF-8".to_owned());
    }
    // Up to 0.5.1, types were written in their compact form, and such payloads may be stored.
    let mut source = Reader::new(payload, marks);
    match read_all(&mut source, read) {
        Err(error) if source.negative_u128.is_none() => {
            decode_compact(payload, read).map_err(|_| error)
        }
        // A type may take one form for the other, as 1500 ms for 1500.0 s. The compact one wins.
        Ok(()) if marks.may_be_compact() && source.has_two_forms.get() => {
            decode_compact(payload, read)
                .or_else(|_| decode_as_json_would(Reader::new(payload, marks), read))
        }
        outcome => outcome,
    }
}

pub(crate) fn decode_as_json_would(
    mut source: Reader<'_>,
    read: &mut ReadTyped<'_>,
) -> Result<(), String> {
    read_all(&mut source, read)
}

fn read_all(source: &mut Reader<'_>, read: &mut ReadTyped<'_>) -> Result<(), String> {
    read(&mut <dyn erased_serde::Deserializer<'_>>::erase(&mut *source))
        .map_err(|error| error.to_string())?;
    require_end(source.rest)
}

fn require_end(rest: &[u8]) -> Result<(), String> {
    if rest.is_empty() { Ok(()) } else { Err("there is more behind the value".to_owned()) }
}

/// The first string that is not UTF-8. A payload that is cut off is left to the decoder.
fn find_invalid_text(mut rest: &[u8]) -> Option<&[u8]> {
    use Marker as M;
    loop {
        let marker = M::from_u8(*rest.split_off_first()?);
        // Bytes of the length that follows, and bytes that follow in any case.
        let (width, fixed) = match marker {
            M::FixStr(length) => (0, length.into()),
            M::Str8 | M::Bin8 => (1, 0),
            M::Str16 | M::Bin16 => (2, 0),
            M::Str32 | M::Bin32 => (4, 0),
            M::Ext8 => (1, 1),
            M::Ext16 => (2, 1),
            M::Ext32 => (4, 1),
            M::U8 | M::I8 => (0, 1),
            M::U16 | M::I16 | M::Array16 | M::Map16 | M::FixExt1 => (0, 2),
            M::U32 | M::I32 | M::F32 | M::Array32 | M::Map32 => (0, 4),
            M::U64 | M::I64 | M::F64 => (0, 8),
            M::FixExt2 => (0, 3),
            M::FixExt4 => (0, 5),
            M::FixExt8 => (0, 9),
            M::FixExt16 => (0, 17),
            _ => continue,
        };
        let digits = rest.split_off(..width)?.iter();
        let length = digits.fold(0usize, |length, digit| (length << 8) | usize::from(*digit));
        let body = rest.split_off(..length.checked_add(fixed)?)?;
        let is_text = matches!(marker, M::FixStr(_) | M::Str8 | M::Str16 | M::Str32);
        if is_text && str::from_utf8(body).is_err() {
            return Some(body);
        }
    }
}

fn decode_compact(mut payload: &[u8], read: &mut ReadTyped<'_>) -> Result<(), String> {
    let mut source = rmp_serde::Deserializer::new(&mut payload);
    read(&mut <dyn erased_serde::Deserializer<'_>>::erase(&mut source))
        .map_err(|error| error.to_string())?;
    require_end(payload)
}
