//! Tells structs from maps with enum keys, which schemars describes alike.
//!
//! The type reads a minimal value that has one unknown key. serde reports that key as an unknown
//! field of a struct, or as an unknown variant of a map's key.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Value, json};

const UNKNOWN_KEY: &str = "cronoq: unknown key";
const SAMPLE_DEPTH_MAX: usize = 8;

/// What refused the unknown key.
#[derive(Debug, PartialEq)]
pub(crate) enum Refusal {
    Struct,
    EnumMap,
    /// The value failed for another reason, which tells nothing.
    Other,
}

/// Probes the ambiguous objects of `T`'s schema, and returns the refusals by JSON pointer.
pub(crate) fn refusals<T: DeserializeOwned>(root: &Value) -> BTreeMap<String, Refusal> {
    let read = |value| std::panic::catch_unwind(|| T::deserialize(Probe(value)).err()).ok()?;
    let mut found = BTreeMap::new();
    walk(root, String::new(), &read, &mut found);
    found
}

/// `read` puts a value at the place that this subschema describes, and reads the whole.
fn walk(
    root: &Value,
    at: String,
    read: &dyn Fn(Value) -> Option<Refusal>,
    found: &mut BTreeMap<String, Refusal>,
) {
    let Some(part) = root.pointer(&at).filter(|_| !found.contains_key(&at)) else { return };
    found.insert(at.clone(), Refusal::Other);
    let with = |value| read(merged(required_fields(part, root, 0), value));
    let mut is_ambiguous = false;
    for (name, field) in part["properties"].as_object().into_iter().flatten() {
        let is_bare = field.get("default").is_none() || part["additionalProperties"] == false;
        is_ambiguous |= is_bare && !required(part).any(|one| one == name);
        let inner = format!("{at}/properties/{}", name.replace('~', "~0").replace('/', "~1"));
        walk(root, inner, &|value| with(json!({name: value})), found);
    }
    for union in ["oneOf", "anyOf"] {
        for index in 0..part[union].as_array().map_or(0, Vec::len) {
            walk(root, format!("{at}/{union}/{index}"), &with, found);
        }
    }
    if let Some(target) = reference(part) {
        walk(root, target.to_owned(), &with, found);
    }
    walk(root, format!("{at}/items"), &|value| read(json!([value])), found);
    walk(root, format!("{at}/additionalProperties"), &|value| with(json!({"": value})), found);
    if is_ambiguous {
        found.insert(at, with(json!({UNKNOWN_KEY: null})).unwrap_or(Refusal::Other));
    }
}

fn reference(part: &Value) -> Option<&str> {
    part["$ref"].as_str()?.strip_prefix('#')
}

fn required(part: &Value) -> impl Iterator<Item = &str> {
    part["required"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn required_fields(part: &Value, root: &Value, depth: usize) -> Value {
    required(part).map(|name| (name, sample(&part["properties"][name], root, depth + 1))).collect()
}

fn merged(base: Value, value: Value) -> Value {
    match (base, value) {
        (Value::Object(base), Value::Object(more)) => base.into_iter().chain(more).collect(),
        (_, value) => value,
    }
}

/// A small value that probably fits a schema.
fn sample(part: &Value, root: &Value, depth: usize) -> Value {
    if depth > SAMPLE_DEPTH_MAX {
        return Value::Null;
    }
    if let Some(value) = part.get("const").or(part["enum"].get(0)) {
        return value.clone();
    }
    let target = reference(part).and_then(|to| root.pointer(to));
    if let Some(inner) = target.or(part["oneOf"].get(0)).or(part["anyOf"].get(0)) {
        return merged(required_fields(part, root, depth), sample(inner, root, depth + 1));
    }
    match (part["type"].as_str(), part["format"].as_str()) {
        (Some("string"), Some("date-time")) => json!("2000-01-01T00:00:00Z"),
        (Some("string"), Some("date")) => json!("2000-01-01"),
        (Some("string"), Some("uuid")) => json!("00000000-0000-0000-0000-000000000000"),
        (Some("string"), _) => json!("1"),
        (Some("integer" | "number"), _) => json!(1),
        (Some("boolean"), _) => json!(false),
        (Some("array"), _) => json!([]),
        (Some("object"), _) => required_fields(part, root, depth),
        _ => Value::Null,
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, formatter)
    }
}

impl std::error::Error for Refusal {}

impl de::Error for Refusal {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Other
    }

    fn unknown_field(name: &str, _: &'static [&'static str]) -> Self {
        if name == UNKNOWN_KEY { Self::Struct } else { Self::Other }
    }

    fn unknown_variant(name: &str, _: &'static [&'static str]) -> Self {
        if name == UNKNOWN_KEY { Self::EnumMap } else { Self::Other }
    }
}

/// Reads a value as `serde_json` does, but keeps the kind of the error.
struct Probe(Value);

fn entries<'de>(map: serde_json::Map<String, Value>) -> impl de::MapAccess<'de, Error = Refusal> {
    MapDeserializer::new(map.into_iter().map(|(key, value)| (Probe(key.into()), Probe(value))))
}

impl IntoDeserializer<'_, Refusal> for Probe {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Probe {
    type Error = Refusal;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refusal> {
        match self.0 {
            Value::Object(map) => visitor.visit_map(entries(map)),
            Value::Array(all) => visitor.visit_seq(SeqDeserializer::new(all.into_iter().map(Self))),
            Value::String(text) => visitor.visit_string(text),
            other => other.deserialize_any(visitor).map_err(|_| Refusal::Other),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refusal> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Refusal> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Refusal> {
        match self.0 {
            Value::Object(map) => visitor.visit_enum(MapAccessDeserializer::new(entries(map))),
            Value::String(name) => visitor.visit_enum(name.into_deserializer()),
            _ => Err(Refusal::Other),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
