//! Codecs and transforms for payloads and outputs.
//!
//! A codec names the content type of what it makes and reads content types it knows. `Vec<u8>`
//! stays bytes (`application/octet-stream`), everything else goes through the codec of the client
//! or worker. Transforms (compression, encryption) wrap the bytes and add `;transform=NAME` to the
//! content type, so that the reader undoes what the writer did. Bytes that do not match their
//! content type are [`ErrorKind::Payload`](crate::ErrorKind::Payload); a worker fails such an
//! attempt permanently, since no retry can change the bytes.
//!
//! [`Payload`] stands for any of these, where the type is not known beforehand.

mod doubts;
mod excerpt;
mod hidden_bytes;
mod json_bytes;
mod json_text;
mod losses;
mod lossless;
mod marks;
mod msgpack;
mod named_bytes;
mod node_buffers;
mod number_keys;
mod offsets;
mod positions;
mod raw_bytes;
pub(crate) mod read_typed;
mod reader;
mod reading;
mod serde_methods;
mod string_runs;
mod timestamps;
mod trials;
mod utf8_binary;
mod variant_numbers;
mod watched;

use std::any::{Any, TypeId, type_name};
use std::cell::Cell;
use std::fmt;
use std::io::{Read, Write};
use std::sync::Arc;

use serde::de::{DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::enums::TaskStatus;
use crate::errors::{Error, ErrorKind, Result};
use crate::payload::lossless::{Format, Lossless, Writing};
use crate::payload::marks::Marks;
use crate::payload::named_bytes::NotingBytes;
use crate::payload::read_typed::ReadTyped;
use crate::payload::reader::PAYLOAD_NAME;
use crate::payload::reading::{Reading, Syntax};

const BYTES_TYPE: &str = "application/octet-stream";
pub(crate) const JSON_TYPE: &str = "application/json";
pub(crate) const MSGPACK_TYPE: &str = "application/msgpack";
/// Tells a Go reader that this is not what its own SDK stored up to 0.5.1; see docs/payloads.md.
const MSGPACK_WRITTEN: &str = "application/msgpack;form=plain";
pub(crate) const TRANSFORM_MARK: &str = ";transform=";

/// Bytes with the content type that says what they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoded {
    /// The bytes.
    pub payload: Vec<u8>,
    /// Their content type, ASCII.
    pub content_type: String,
}

/// What a codec is asked to encode.
#[derive(Clone, Copy)]
pub enum Value<'a> {
    /// Bytes, which stay what they are.
    Bytes(&'a [u8]),
    /// A value of any other type.
    Typed(&'a dyn erased_serde::Serialize),
}

/// Where a codec is asked to put what it decodes.
pub enum Slot<'a> {
    /// Bytes are wanted as they are.
    Bytes(&'a mut Vec<u8>),
    /// A value of any other type is wanted: call this with a deserializer over the payload.
    Typed(&'a mut ReadTyped<'a>),
}

/// Turns values into bytes and back. Used from several threads at once.
pub trait Codec: Send + Sync + 'static {
    /// Returns the bytes and their content type.
    fn encode(&self, value: Value<'_>) -> Result<Encoded>;

    /// Puts the value in `payload` into `slot`. An empty `content_type` means that the sender did
    /// not say; the codec's own is meant.
    fn decode(&self, payload: &[u8], content_type: &str, slot: Slot<'_>) -> Result<()>;
}

/// Wraps bytes on their way out and unwraps them on their way in: compression, encryption.
///
/// In a worker, its error fails the task for good, unless it is a [`transform_unavailable`].
pub trait Transform: Send + Sync + 'static {
    /// What the content type calls it; the reader finds its transform by this name.
    fn name(&self) -> &str;

    /// Returns the wrapped bytes, or `None` to leave this payload alone.
    fn wrap(&self, payload: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Returns the original bytes.
    fn unwrap(&self, payload: &[u8]) -> Result<Vec<u8>>;
}

/// An error for bytes and values that do not match, for codecs and transforms of your own.
pub fn payload_error(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Payload, message)
}

/// An error for a transform that cannot work at the moment, as while a key service is down.
/// A worker retries the attempt, except at a new result or output.
pub fn transform_unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, message)
}

/// JSON for values, bytes as they are.
#[derive(Clone, Copy, Debug, Default)]
pub struct JsonCodec;

impl Codec for JsonCodec {
    fn encode(&self, value: Value<'_>) -> Result<Encoded> {
        encode_json(value, false)
    }

    fn decode(&self, payload: &[u8], content_type: &str, slot: Slot<'_>) -> Result<()> {
        decode_known(payload, content_type, JSON_TYPE, false, slot)
    }
}

/// `MessagePack` for values, bytes as they are. Types have the same form as in JSON.
#[derive(Clone, Copy, Debug, Default)]
pub struct MsgpackCodec;

impl Codec for MsgpackCodec {
    fn encode(&self, value: Value<'_>) -> Result<Encoded> {
        encode_msgpack(value, false)
    }

    fn decode(&self, payload: &[u8], content_type: &str, slot: Slot<'_>) -> Result<()> {
        decode_known(payload, content_type, MSGPACK_TYPE, false, slot)
    }
}

/// A built-in codec that refuses a value which its sender may have meant differently, such as base64
/// that an untagged enum of text and bytes would take for text. It also refuses to write a time whose
/// UTC offset `chrono` may have rounded. The plain codec logs one warning.
///
/// ```
/// use cronoq::{JsonCodec, TransformingCodec, ZlibTransform};
/// use std::sync::Arc;
///
/// let codec = TransformingCodec::new(JsonCodec.strict(), vec![Arc::new(ZlibTransform::default())]);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct StrictCodec {
    is_msgpack: bool,
}

impl JsonCodec {
    /// Returns this codec as a [`StrictCodec`], which writes the same bytes.
    #[must_use]
    pub const fn strict(self) -> StrictCodec {
        StrictCodec { is_msgpack: false }
    }
}

impl MsgpackCodec {
    /// Returns this codec as a [`StrictCodec`], which writes the same bytes.
    #[must_use]
    pub const fn strict(self) -> StrictCodec {
        StrictCodec { is_msgpack: true }
    }
}

impl Codec for StrictCodec {
    fn encode(&self, value: Value<'_>) -> Result<Encoded> {
        if self.is_msgpack { encode_msgpack(value, true) } else { encode_json(value, true) }
    }

    fn decode(&self, payload: &[u8], content_type: &str, slot: Slot<'_>) -> Result<()> {
        let own_type = if self.is_msgpack { MSGPACK_TYPE } else { JSON_TYPE };
        decode_known(payload, content_type, own_type, true, slot)
    }
}

/// A codec whose bytes go through transforms: the first in the list is the innermost.
#[derive(Clone)]
pub struct TransformingCodec {
    inner: Arc<dyn Codec>,
    /// The inner codec, if it has transforms too.
    nested: Option<Box<Self>>,
    transforms: Vec<Arc<dyn Transform>>,
}

impl TransformingCodec {
    /// Makes the codec.
    pub fn new(inner: impl Codec, transforms: Vec<Arc<dyn Transform>>) -> Self {
        let nested = (&inner as &dyn std::any::Any).downcast_ref::<Self>().cloned().map(Box::new);
        Self { inner: Arc::new(inner), nested, transforms }
    }

    /// The transforms of a name. A nested codec's count if there is no other, or one per layer.
    fn candidates(&self, name: &str, layers: usize) -> Vec<&Arc<dyn Transform>> {
        let own: Vec<_> = self.transforms.iter().filter(|one| one.name() == name).collect();
        let Some(nested) = &self.nested else { return own };
        let mut all = nested.candidates(name, layers.saturating_sub(own.len()));
        all.extend(&own);
        if own.is_empty() || all.len() == layers { all } else { own }
    }
}

impl Codec for TransformingCodec {
    fn encode(&self, value: Value<'_>) -> Result<Encoded> {
        let mut encoded = self.inner.encode(value)?;
        for transform in &self.transforms {
            if let Some(wrapped) = transform.wrap(&encoded.payload)? {
                encoded.payload = wrapped;
                encoded.content_type.push_str(TRANSFORM_MARK);
                encoded.content_type.push_str(transform.name());
            }
        }
        Ok(encoded)
    }

    fn decode(&self, payload: &[u8], content_type: &str, slot: Slot<'_>) -> Result<()> {
        let mut parts = content_type.split(TRANSFORM_MARK);
        let plain_type = parts.next().unwrap_or_default();
        let names: Vec<&str> = parts.collect();
        let mut unwrapped: Option<Vec<u8>> = None;
        for (index, name) in names.iter().enumerate().rev() {
            let layers = |among: &[&str]| among.iter().filter(|other| *other == name).count();
            let known = self.candidates(name, layers(&names));
            // Transforms that share a name, such as a cipher with two keys, pair up in order.
            let is_paired = known.len() == layers(&names);
            let position = if is_paired { layers(&names[..index]) } else { 0 };
            let transform = known.get(position).ok_or_else(|| not_configured(name))?;
            unwrapped = Some(transform.unwrap(unwrapped.as_deref().unwrap_or(payload))?);
        }
        self.inner.decode(unwrapped.as_deref().unwrap_or(payload), plain_type, slot)
    }
}

/// Compresses payloads that are long enough to gain from it.
#[derive(Clone, Copy, Debug)]
pub struct ZlibTransform {
    /// Shorter payloads stay as they are.
    pub min_bytes: usize,
    /// What a payload may unpack to; more is refused.
    pub max_bytes: usize,
}

impl Default for ZlibTransform {
    fn default() -> Self {
        Self { min_bytes: 1024, max_bytes: 64 * 1024 * 1024 }
    }
}

impl Transform for ZlibTransform {
    fn name(&self) -> &'static str {
        "zlib"
    }

    fn wrap(&self, payload: &[u8]) -> Result<Option<Vec<u8>>> {
        if payload.len() < self.min_bytes {
            return Ok(None);
        }
        let mut encoder =
            flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::default());
        let packed = encoder
            .write_all(payload)
            .and_then(|()| encoder.finish())
            .map_err(|error| payload_error(format!("cannot compress: {error}")))?;
        Ok((packed.len() < payload.len()).then_some(packed))
    }

    fn unwrap(&self, payload: &[u8]) -> Result<Vec<u8>> {
        let mut plain = Vec::new();
        // One byte more than is allowed tells a payload that is too long from one that just fits.
        let limit = u64::try_from(self.max_bytes).unwrap_or(u64::MAX).saturating_add(1);
        flate2::read::ZlibDecoder::new(payload)
            .take(limit)
            .read_to_end(&mut plain)
            .map_err(|error| payload_error(format!("payload is not zlib, or cut off: {error}")))?;
        if plain.len() > self.max_bytes {
            let text = format!("payload unpacks to more than {} bytes", self.max_bytes);
            return Err(payload_error(text));
        }
        Ok(plain)
    }
}

/// Whether a payload has a transform that this codec cannot undo, as without its key.
pub(crate) fn is_sealed(codec: &dyn Codec, payload: &[u8], content_type: &str) -> bool {
    content_type.contains(TRANSFORM_MARK)
        && codec.decode(payload, content_type, Slot::Bytes(&mut Vec::new())).is_err()
}

fn not_configured(transform: &str) -> Error {
    payload_error(format!("payload needs transform {transform:?}, which is not configured"))
}

fn encode_json(value: Value<'_>, is_strict: bool) -> Result<Encoded> {
    let writing = Writing::new(Format::Json, is_strict);
    encode_with(value, JSON_TYPE, |typed| {
        serde_json::to_vec(&Lossless(typed, writing)).map_err(|error| error.to_string())
    })
}

fn encode_msgpack(value: Value<'_>, is_strict: bool) -> Result<Encoded> {
    encode_with(value, MSGPACK_WRITTEN, |typed| msgpack::encode(typed, is_strict))
}

fn encode_with(
    value: Value<'_>,
    own_type: &str,
    write: impl Fn(&dyn erased_serde::Serialize) -> std::result::Result<Vec<u8>, String>,
) -> Result<Encoded> {
    match value {
        Value::Bytes(bytes) => {
            Ok(Encoded { payload: bytes.to_vec(), content_type: BYTES_TYPE.to_owned() })
        }
        Value::Typed(typed) => {
            let payload = write(typed)
                .map_err(|error| payload_error(format!("cannot encode the value: {error}")))?;
            Ok(Encoded { payload, content_type: own_type.to_owned() })
        }
    }
}

fn decode_known(
    payload: &[u8],
    content_type: &str,
    own_type: &str,
    is_strict: bool,
    slot: Slot<'_>,
) -> Result<()> {
    if let Some((_, names)) = content_type.split_once(TRANSFORM_MARK) {
        return Err(not_configured(names));
    }
    let read = match slot {
        Slot::Bytes(bytes) => {
            bytes.extend_from_slice(payload);
            return Ok(());
        }
        Slot::Typed(read) => read,
    };
    if payload.is_empty() && content_type.is_empty() {
        // A task without payload is a null, for types that have one.
        return read_json(b"null", Marks::default(), read)
            .map_err(|error| payload_error(format!("there is no payload: {error}")));
    }
    let named = if content_type.is_empty() { own_type } else { content_type };
    let media = media_of(named);
    let decoded = match media.as_str() {
        JSON_TYPE => read_checked(payload, JSON_SYNTAX, Marks::of(named), is_strict, read),
        MSGPACK_TYPE => read_checked(payload, MSGPACK_SYNTAX, Marks::of(named), is_strict, read),
        BYTES_TYPE => raw_bytes::decode(payload, read),
        _ if media.starts_with("text/") => decode_text(payload, named, read),
        _ => return Err(payload_error(format!("unknown content type {content_type:?}"))),
    };
    decoded.map_err(|error| payload_error(format!("{error} ({media})")))
}

/// `read` may be called with other values first; its last call has the right one.
fn read_checked(
    payload: &[u8],
    syntax: Syntax,
    marks: Marks<'_>,
    is_strict: bool,
    read: &mut ReadTyped<'_>,
) -> std::result::Result<(), String> {
    let texts =
        marks.runs.and_then(|runs| string_runs::marked_texts(&(syntax.parse)(payload)?, runs));
    let marks = texts.as_ref().map_or(marks, |texts| marks.with_texts(texts));
    let (mut outcome, seen) = variant_numbers::observe(|| (syntax.read)(payload, marks, read));
    let mut reading = Reading { payload, syntax, marks, seen, is_strict };
    let rewritten = node_buffers::as_lists(&reading, read)?;
    if let Some(payload) = &rewritten {
        reading.payload = payload;
        (outcome, reading.seen) = variant_numbers::observe(|| reading.repeat(read));
    }
    if outcome.is_err() && !marks.is_retry {
        return read_checked(payload, syntax, marks.for_retry(), is_strict, read).or(outcome);
    }
    let rekeyed = outcome.is_err().then(|| number_keys::as_text(&reading, read)).flatten();
    if let Some(payload) = &rekeyed {
        reading.payload = payload;
        (outcome, reading.seen) = variant_numbers::observe(|| reading.repeat(read));
    }
    outcome?;
    losses::check(&reading, read)?;
    utf8_binary::check(&reading, read)?;
    hidden_bytes::correct(&reading, read)
}

/// Reads text as a JSON string would be read.
fn decode_text(
    payload: &[u8],
    content_type: &str,
    read: &mut ReadTyped<'_>,
) -> std::result::Result<(), String> {
    let has_other_charset = content_type.to_ascii_lowercase().split(';').any(|parameter| {
        let charset = parameter.trim_matches([' ', '\t']).strip_prefix("charset=");
        charset.is_some_and(|name| !matches!(name.trim_matches('"'), "utf-8" | "us-ascii"))
    });
    let text = str::from_utf8(payload).ok().filter(|_| !has_other_charset);
    let quoted = serde_json::to_vec(text.ok_or("it is not UTF-8")?);
    // The mark keeps a list of bytes from taking the text for base64.
    read_json(&quoted.map_err(|error| error.to_string())?, Marks::of(";text=*"), read)
}

const MSGPACK_SYNTAX: Syntax = Syntax {
    is_json: false,
    read: msgpack::decode,
    parse: |mut payload| rmpv::decode::read_value(&mut payload).ok(),
};
const JSON_SYNTAX: Syntax =
    Syntax { is_json: true, read: read_json, parse: |payload| json_text::parse(payload).ok() };

fn read_json(
    payload: &[u8],
    marks: Marks<'_>,
    read: &mut ReadTyped<'_>,
) -> std::result::Result<(), String> {
    // Only this reader knows which field it is in. If it fails, the type may need `serde_json`.
    if marks.has_base64 && marks.has_text() && msgpack::decode_json(payload, marks, read).is_ok() {
        return Ok(());
    }
    let mut source = serde_json::Deserializer::from_slice(payload);
    let outcome = if marks.has_base64 && !marks.has_text() {
        let decoding = json_bytes::Base64Bytes(&mut source, marks);
        read(&mut <dyn erased_serde::Deserializer<'_>>::erase(decoding))
    } else {
        read(&mut <dyn erased_serde::Deserializer<'_>>::erase(&mut source))
    };
    match outcome {
        Ok(()) => source.end().map_err(|error| error.to_string()),
        Err(error) => msgpack::decode_json(payload, marks, read).map_err(|later| {
            // The first error may be about base64 that the second reader has accepted.
            let first = error.to_string();
            if marks.has_text() || marks.has_base64 {
                later
            } else if first.contains(&later) {
                first
            } else {
                format!("{first}; with base64 read as bytes: {later}")
            }
        }),
    }
}

pub(crate) fn media_of(content_type: &str) -> String {
    let media = content_type.split(';').next().unwrap_or_default();
    media.trim_matches([' ', '\t']).to_ascii_lowercase()
}

/// Encodes a value; a `Vec<u8>` stays bytes.
pub(crate) fn encode<T: Serialize + 'static>(codec: &dyn Codec, value: &T) -> Result<Encoded> {
    encode_any(codec, value, |typed| typed.encode_whole(codec))
}

/// [`encode`] for a value that only Rust reads back, as the same type.
pub(crate) fn encode_step_result<T: Serialize + 'static>(
    codec: &dyn Codec,
    value: &T,
) -> Result<Encoded> {
    encode_any(codec, value, |typed| codec.encode(Value::Typed(typed)))
}

fn encode_any<T: Serialize + 'static>(
    codec: &dyn Codec,
    value: &T,
    encode_typed: impl Fn(&dyn Whole) -> Result<Encoded>,
) -> Result<Encoded> {
    let any: &dyn Any = value;
    let encoded = if let Some(bytes) = any.downcast_ref::<Vec<u8>>() {
        codec.encode(Value::Bytes(bytes))?
    } else if let Some(payload) = any.downcast_ref::<Payload>() {
        match &payload.0 {
            Content::Nothing | Content::Absent(..) => encode_typed(&())?,
            Content::Bytes(bytes) => codec.encode(Value::Bytes(bytes))?,
            Content::Value(value) => encode_typed(value.as_ref())?,
            Content::Packed(packed) => packed.encode(codec)?,
        }
    } else {
        encode_typed(value)?
    };
    if encoded.content_type.is_ascii() {
        Ok(encoded)
    } else {
        // One bad report would take the whole message with it.
        Err(payload_error("the codec's content type is not ASCII"))
    }
}

/// A value that is a whole payload, output or chunk.
pub(crate) trait Whole: erased_serde::Serialize {
    fn encode_whole(&self, codec: &dyn Codec) -> Result<Encoded>;
}

impl<T: Serialize + 'static> Whole for T {
    fn encode_whole(&self, codec: &dyn Codec) -> Result<Encoded> {
        let is_bytes = Cell::new(false);
        let encoded = codec.encode(Value::Typed(&NotingBytes(self, &is_bytes)))?;
        // A `Payload` that was read passes its value on, and another codec may send bytes as such.
        if is_bytes.get()
            && TypeId::of::<T>() != TypeId::of::<rmpv::Value>()
            && [JSON_TYPE, MSGPACK_TYPE].contains(&media_of(&encoded.content_type).as_str())
        {
            named_bytes::warn(type_name::<T>());
        }
        Ok(encoded)
    }
}

/// Decodes a value; a `Vec<u8>` gets the bytes, `()` whatever there is.
pub(crate) fn decode<T: DeserializeOwned + 'static>(
    codec: &dyn Codec,
    payload: &[u8],
    content_type: &str,
) -> Result<T> {
    let mut value: Option<T> = None;
    let place: &mut dyn Any = &mut value;
    if TypeId::of::<T>() == TypeId::of::<()>() {
        if let Some(unit) = place.downcast_mut::<Option<()>>() {
            *unit = Some(());
        }
    } else if let Some(bytes) = place.downcast_mut::<Option<Vec<u8>>>() {
        codec.decode(payload, content_type, Slot::Bytes(bytes.insert(Vec::new())))?;
    } else if let Some(optional) = place.downcast_mut::<Option<Option<Vec<u8>>>>()
        && media_of(content_type) == BYTES_TYPE
    {
        *optional = Some(Some(decode(codec, payload, content_type)?));
    } else {
        let mut read = |source: &mut dyn erased_serde::Deserializer<'_>| {
            value = Some(watched::deserialize(source)?);
            Ok(())
        };
        codec.decode(payload, content_type, Slot::Typed(&mut read)).map_err(|error| {
            if error.is_unavailable() {
                return error;
            }
            payload_error(format!("cannot decode {}: {error}", type_name::<T>())).caused_by(error)
        })?;
    }
    let place: &mut dyn Any = &mut value;
    if let Some(Some(Payload(Content::Packed(packed), _))) = place.downcast_mut() {
        packed.may_be_compact = may_be_compact(content_type);
    }
    value.ok_or_else(|| payload_error("the codec read no value"))
}

/// Whether readers try the compact form first, if the bytes are `MessagePack`.
fn may_be_compact(content_type: &str) -> bool {
    ["", MSGPACK_TYPE].contains(&media_of(content_type).as_str())
        && Marks::of(content_type).may_be_compact()
}

/// Bytes or a value: what a task carries for its handler.
///
/// As a handler's or result's type it takes whatever there is: bytes as bytes, anything else as an
/// untyped value. What a handler returns as one is encoded as what it holds.
#[derive(Clone, Default)]
pub struct Payload(pub(crate) Content, pub(crate) SpecFlags);

/// Options of a task that its payload holds, since `TaskSpec` cannot gain a field and typed tasks
/// convert into it.
#[derive(Clone, Copy, Default)]
pub(crate) struct SpecFlags {
    pub(crate) skips_kind_defaults: bool,
    /// It was read with jitter on whatever its pool says, which `RetryPolicy` cannot express.
    pub(crate) has_own_jitter: bool,
}

impl From<Content> for Payload {
    fn from(content: Content) -> Self {
        Self(content, SpecFlags::default())
    }
}

#[derive(Clone, Default)]
pub(crate) enum Content {
    #[default]
    Nothing,
    /// Stands for the output of a fake parent that ended with this status.
    #[cfg_attr(not(feature = "testing"), allow(dead_code))]
    Absent(TaskStatus, Option<Box<crate::proto::FailureInfo>>),
    Bytes(Vec<u8>),
    Value(Arc<dyn Whole + Send + Sync>),
    Packed(Packed),
}

/// An untyped value that is as its sender wrote it.
#[derive(Clone)]
pub(crate) struct Packed {
    value: Arc<rmpv::Value>,
    /// Whether release 0.5.1 may have written it, so that `form=plain` could change its meaning.
    may_be_compact: bool,
}

impl Packed {
    fn encode(&self, codec: &dyn Codec) -> Result<Encoded> {
        let mut encoded = codec.encode(Value::Typed(self.value.as_ref()))?;
        let plain_type = encoded.content_type.split(TRANSFORM_MARK).next();
        if self.may_be_compact && plain_type == Some(MSGPACK_WRITTEN) {
            encoded.content_type.replace_range(..MSGPACK_WRITTEN.len(), MSGPACK_TYPE);
        }
        Ok(encoded)
    }
}

impl Payload {
    /// A value that the client's codec encodes; a `Vec<u8>` stays bytes.
    pub fn new<T: Serialize + Send + Sync + 'static>(value: T) -> Self {
        let mut held = Some(value);
        let place: &mut dyn Any = &mut held;
        if let Some(bytes) = place.downcast_mut::<Option<Vec<u8>>>().and_then(Option::take) {
            return Self::bytes(bytes);
        }
        if let Some(payload) = place.downcast_mut::<Option<Self>>().and_then(Option::take) {
            return payload.0.into();
        }
        held.map_or_else(Self::nothing, |value| Content::Value(Arc::new(value)).into())
    }

    /// Bytes, which stay what they are.
    #[must_use]
    pub fn bytes(bytes: Vec<u8>) -> Self {
        Content::Bytes(bytes).into()
    }

    /// No payload at all, which is not the same as a null.
    #[must_use]
    pub fn nothing() -> Self {
        Self::default()
    }

    /// The bytes; `None` if this is a value.
    #[must_use]
    pub fn as_bytes(&self) -> Option<&[u8]> {
        match &self.0 {
            Content::Nothing | Content::Absent(..) => Some(&[]),
            Content::Bytes(bytes) => Some(bytes),
            Content::Value(_) | Content::Packed(_) => None,
        }
    }

    pub(crate) fn encode(&self, codec: &dyn Codec) -> Result<Option<Encoded>> {
        match &self.0 {
            Content::Nothing | Content::Absent(..) => Ok(None),
            Content::Bytes(bytes) => codec.encode(Value::Bytes(bytes)).map(Some),
            Content::Value(value) => value.as_ref().encode_whole(codec).map(Some),
            Content::Packed(packed) => packed.encode(codec).map(Some),
        }
    }
}

impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        match &self.0 {
            Content::Nothing | Content::Absent(..) => serializer.serialize_unit(),
            Content::Bytes(bytes) => serializer.serialize_bytes(bytes),
            Content::Value(value) => erased_serde::serialize(value.as_ref(), serializer),
            Content::Packed(packed) => packed.value.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Payload {
    fn deserialize<D: Deserializer<'de>>(source: D) -> std::result::Result<Self, D::Error> {
        source.deserialize_newtype_struct(PAYLOAD_NAME, PayloadVisitor)
    }
}

struct PayloadVisitor;

impl<'de> Visitor<'de> for PayloadVisitor {
    type Value = Payload;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes or a value")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> std::result::Result<Payload, E> {
        Ok(Payload::bytes(bytes.to_vec()))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(
        self,
        source: D,
    ) -> std::result::Result<Payload, D::Error> {
        if source.is_human_readable() {
            return serde_json::Value::deserialize(source).map(Payload::new);
        }
        // A JSON value cannot hold NaN, nested bytes or keys that are not text.
        let mut value = rmpv::Value::deserialize(source)?;
        if timestamps::replace_timestamps(&mut value) > 0 {
            // A timestamp has kept readers from the compact form, and its text would not.
            return Ok(Payload::new(value));
        }
        Ok(Content::Packed(Packed { value: Arc::new(value), may_be_compact: false }).into())
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Payloads are the user's secrets, so only their size is shown.
        match &self.0 {
            Content::Nothing | Content::Absent(..) => f.write_str("Payload(nothing)"),
            Content::Bytes(bytes) => write!(f, "Payload({} bytes)", bytes.len()),
            Content::Value(_) | Content::Packed(_) => f.write_str("Payload(value)"),
        }
    }
}

#[cfg(test)]
mod hidden_bytes_tests;
#[cfg(test)]
mod losses_tests;
#[cfg(test)]
mod named_bytes_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod values_tests;
