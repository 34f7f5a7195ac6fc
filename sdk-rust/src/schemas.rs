//! Derives a task's JSON Schemas with schemars, and adds what generated callers need to know.

use std::any::TypeId;

use serde_json::Value;

use crate::kinds::Schemas;
use crate::task::Task;

impl Schemas {
    /// Derives the schemas of a task's payload and output.
    ///
    /// ```
    /// # use cronoq::{Schemas, Task};
    /// #[derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
    /// struct Invoice {
    ///     order: i64,
    /// }
    ///
    /// impl Task for Invoice {
    ///     const KIND: &str = "invoice";
    ///     type Output = String;
    ///
    ///     fn schemas() -> Schemas {
    ///         Schemas::of::<Self>()
    ///     }
    /// }
    ///
    /// assert!(Invoice::schemas().payload.unwrap().contains(r#""format":"int64""#));
    /// ```
    #[must_use]
    pub fn of<T>() -> Self
    where
        T: Task<Output: schemars::JsonSchema> + schemars::JsonSchema,
    {
        let settings = schemars::generate::SchemaSettings::draft2020_12;
        let writer = || settings().for_serialize().into_generator();
        let reader = || settings().for_deserialize().into_generator();
        let mut payload = without_changing_defaults(|| {
            let mut read = reader().into_root_schema_for::<T>().to_value();
            let written = writer().into_root_schema_for::<T>();
            visit_pairs(&mut read, written.as_value(), &state_null_defaults);
            state_enum_maps(&mut read, written.as_value());
            read
        });
        let mut output = without_changing_defaults(|| {
            let mut written = writer().into_root_schema_for::<T::Output>().to_value();
            let read = reader().into_root_schema_for::<T::Output>();
            visit_pairs(&mut written, read.as_value(), &state_optional_fields);
            state_enum_maps(&mut written, read.as_value());
            written
        });
        for schema in [&mut payload, &mut output] {
            visit_pairs(schema, &Value::Null, &keep_base64_as_text);
        }
        state_encoded_bytes::<T>(&mut payload);
        state_encoded_bytes::<T::Output>(&mut output);
        Self::new(Some(payload.to_string()), Some(output.to_string()))
    }
}

/// Derives a schema twice, and leaves out the defaults that differ, such as a random id.
fn without_changing_defaults(derive: impl Fn() -> Value) -> Value {
    fn prune(part: &mut Value, again: &Value, holds_names: bool) {
        for (index, member) in part.as_array_mut().into_iter().flatten().enumerate() {
            prune(member, &again[index], false);
        }
        let Some(entries) = part.as_object_mut() else { return };
        entries.retain(|key, value| holds_names || key != "default" || *value == again[key]);
        for (key, inner) in entries {
            prune(inner, &again[key], !holds_names && (key == "properties" || key == "$defs"));
        }
    }

    let [mut schema, again] = [derive(), derive()].map(|root| {
        let mut sorted = root.clone();
        visit_pairs(&mut sorted, &root, &|part, _| {
            if let Some(mut default) = part.get("default").cloned() {
                sort_sets(&mut default, vec![part], &root);
                part["default"] = default;
            }
        });
        sorted
    });
    prune(&mut schema, &again, false);
    schema
}

/// Sorts the arrays in a value that are sets, whichever of these schemas it has.
fn sort_sets<'a>(value: &mut Value, mut schemas: Vec<&'a Value>, root: &'a Value) {
    let mut options = Vec::new();
    while let Some(one) = schemas.pop() {
        if !options.contains(&one) {
            options.push(one);
            let unions = [one["anyOf"].as_array(), one["oneOf"].as_array()];
            schemas.extend(unions.into_iter().flatten().flatten());
            schemas.extend(one["$ref"].as_str().and_then(|to| root.pointer(to.strip_prefix('#')?)));
        }
    }
    for (name, member) in value.as_object_mut().into_iter().flatten() {
        let at = |one: &&'a Value| one["properties"].get(name).or(one.get("additionalProperties"));
        sort_sets(member, options.iter().filter_map(at).collect(), root);
    }
    let Some(members) = value.as_array_mut() else { return };
    for (index, member) in members.iter_mut().enumerate() {
        let at = |one: &&'a Value| one["prefixItems"].get(index).or(one.get("items"));
        sort_sets(member, options.iter().filter_map(at).collect(), root);
    }
    options.retain(|one| one["type"] == "array" || lists(&one["type"], "array"));
    if !options.is_empty() && options.iter().all(|one| one["uniqueItems"] == true) {
        members.sort_by_cached_key(Value::to_string);
    }
}

/// Generated callers would send such a string as bytes, which an adapter for base64 refuses.
fn keep_base64_as_text(schema: &mut Value, _: &Value) {
    if let Some(parts) = schema.as_object_mut() {
        parts.remove("contentEncoding");
    }
}

/// Bounds a whole list of bytes that the codec encodes, such as a newtype of `Vec<u8>`.
///
/// Generated callers take an unbounded one for raw bytes, and a bounded one for numbers.
fn state_encoded_bytes<T: 'static>(schema: &mut Value) {
    let raw = [TypeId::of::<Vec<u8>>(), TypeId::of::<Option<Vec<u8>>>()];
    let has_bytes = schema.pointer("/items/format").is_some_and(|format| format == "uint8");
    if has_bytes && !raw.contains(&TypeId::of::<T>()) && schema.get("maxItems").is_none() {
        schema["maxItems"] = u32::MAX.into();
    }
}

/// Visits every subschema, with its counterpart in the same type's schema for the other direction.
fn visit_pairs(schema: &mut Value, other: &Value, visit: &dyn Fn(&mut Value, &Value)) {
    let Some(parts) = schema.as_object_mut() else { return };
    for (keyword, part) in parts {
        let other = &other[keyword];
        match (keyword.as_str(), part) {
            ("default" | "examples" | "const" | "enum", _) => {}
            ("properties" | "$defs", Value::Object(named)) => {
                for (name, inner) in named {
                    visit_pairs(inner, &other[name], visit);
                }
            }
            (_, Value::Array(members)) => {
                let others = other.as_array().map_or(&[][..], Vec::as_slice);
                let is_aligned = others.len() == members.len();
                for (index, member) in members.iter_mut().enumerate() {
                    // serde can skip a variant in one direction only, which shifts the rest.
                    let at_index = others.get(index).filter(|_| is_aligned);
                    let mut candidates = at_index.into_iter().chain(others);
                    let same = candidates.find(|one| is_same_variant(member, one));
                    visit_pairs(member, same.or(at_index).unwrap_or(&Value::Null), visit);
                }
            }
            (_, inner) => visit_pairs(inner, other, visit),
        }
    }
    visit(schema, other);
}

/// Compares two variants by their tag or, without one, by the names of their properties.
fn is_same_variant(one: &Value, other: &Value) -> bool {
    let (Some(one), Some(other)) = (one["properties"].as_object(), other["properties"].as_object())
    else {
        return false;
    };
    let mut tags = one.iter().filter(|(_, field)| field.get("const").is_some()).peekable();
    match tags.peek() {
        Some(_) => tags.all(|(name, tag)| other.get(name) == Some(tag)),
        None => one.keys().eq(other.keys()),
    }
}

/// Leaves `"default": null` on just the fields that are known to read null as a missing field.
///
/// schemars describes `Option<Option<T>>` like `Option<T>`. But to tell null apart, a field needs
/// `#[serde(default)]`, which shows as a default, unless `written` says that it may be skipped.
fn state_null_defaults(read: &mut Value, written: &Value) {
    let required = read["required"].clone();
    for (name, field) in properties(read).filter(|(name, _)| !lists(&required, name)) {
        let Some(field) = field.as_object_mut() else { continue };
        if field.get("default") == Some(&Value::Null) {
            field.remove("default");
        } else if lists(&written["required"], name) {
            field.entry("default").or_insert(Value::Null);
        }
    }
}

/// Makes the fields of an output optional that its type can be read without.
///
/// schemars requires every field that is always written. But callers also read the outputs of older
/// handlers, such as those in a journal, which lack the fields that were added since.
fn state_optional_fields(written: &mut Value, read: &Value) {
    let mut required = written["required"].as_array().cloned().unwrap_or_default();
    for (name, field) in properties(written) {
        let is_optional = match read["properties"].get(name) {
            Some(_) => !lists(&read["required"], name),
            None => field["readOnly"] == true,
        };
        if is_optional && required.iter().any(|one| one == name) {
            required.retain(|one| one != name);
            // Without a default, callers would tell null from a missing field.
            if let Some(field) = field.as_object_mut() {
                field.entry("default").or_insert(Value::Null);
            }
        }
    }
    if let Some(names) = written.get_mut("required") {
        *names = required.into();
    }
}

/// Declares a map with enum keys as a map, as pydantic and zod do.
///
/// schemars lists its keys as optional properties. Generated callers would get a struct, which drops
/// the keys of another version of the enum. Both forms accept the same values.
fn state_enum_maps(schema: &mut Value, other_root: &Value) {
    visit_pairs(schema, other_root, &|part, other| {
        let Some(entries) = part["properties"].as_object() else { return };
        let Some(value) = entries.values().next().cloned() else { return };
        let has_map_form = part["additionalProperties"] == false
            && part.get("patternProperties").is_none()
            && part.get("required").or(other.get("required")).is_none()
            && entries.values().all(|one| *one == value);
        // A struct with `deny_unknown_fields` has that form too, if it skips each `None`.
        let mut definitions = other_root["$defs"].as_object().into_iter().flatten();
        let is_named = definitions.any(|(_, one)| std::ptr::eq(one, other))
            || part["title"].as_str().is_some_and(|title| !title.contains("Map_from_"));
        let is_option = lists(&value["type"], "null") || value["anyOf"][1]["type"] == "null";
        if !has_map_form || (is_named && is_option) {
            return;
        }
        let keys: Value = entries.keys().cloned().collect();
        part["propertyNames"]["enum"] = keys;
        part["additionalProperties"] = value;
        if let Some(keywords) = part.as_object_mut() {
            keywords.remove("properties");
        }
    });
}

fn properties(schema: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flatten()
}

fn lists(names: &Value, name: &str) -> bool {
    names.as_array().is_some_and(|names| names.iter().any(|one| one == name))
}

#[cfg(test)]
mod tests {
    use schemars::JsonSchema;
    use serde::{Deserialize, Serialize};
    use serde_json::json;

    use super::*;

    /// Two orders of a set can agree by chance, so its default would come and go between starts.
    #[test]
    fn sets_in_defaults_are_sorted() {
        #[derive(Serialize, JsonSchema)]
        #[serde(default)]
        struct Inner {
            members: Option<std::collections::HashSet<u32>>,
            ordered: Vec<u32>,
        }

        impl Default for Inner {
            fn default() -> Self {
                Self { members: Some((0..9).collect()), ordered: vec![8, 1] }
            }
        }

        #[derive(Serialize, JsonSchema)]
        struct Outer {
            #[serde(default)]
            inner: Inner,
        }

        let schema = without_changing_defaults(|| schemars::schema_for!(Outer).to_value());
        let members: Value = (0..9).collect();
        assert_eq!(schema["$defs"]["Inner"]["properties"]["members"]["default"], members);
        let inner = json!({"members": members, "ordered": [8, 1]});
        assert_eq!(schema["properties"]["inner"]["default"], inner);
    }

    /// A variant that is only read, or only written, must not shift the others against each other.
    #[test]
    fn variants_are_paired_by_name() {
        #[derive(Deserialize, Serialize, JsonSchema)]
        #[serde(tag = "type")]
        enum Payment {
            #[serde(skip_serializing)]
            Cheque {
                _amount: Option<u8>,
            },
            Card {
                _amount: u8,
            },
            Voucher {
                code: Option<u8>,
            },
        }

        #[derive(Deserialize, Serialize, JsonSchema)]
        enum Refund {
            #[serde(skip_deserializing)]
            _Cheque {
                number: u8,
            },
            Voucher {
                code: Option<u8>,
            },
        }

        impl Task for Refund {
            const KIND: &str = "refund";
            type Output = Payment;
        }

        let schemas = Schemas::of::<Refund>();
        let [payload, output] = [schemas.payload, schemas.output]
            .map(|text| serde_json::from_str::<Value>(&text.unwrap()).unwrap());
        assert_eq!(output["oneOf"][0]["required"], json!(["type", "_amount"]));
        assert_eq!(output["oneOf"][1]["required"], json!(["type"]));
        let default = payload.pointer("/oneOf/0/properties/Voucher/properties/code/default");
        assert_eq!(default, Some(&Value::Null));
    }

    /// As a struct, a generated caller would drop the keys of another version of the enum.
    #[test]
    fn maps_with_enum_keys_are_maps() {
        use std::collections::BTreeMap;

        #[derive(Deserialize, Serialize, JsonSchema, PartialEq, Eq, PartialOrd, Ord)]
        enum Tier {
            Circle,
            Stalls,
        }

        #[derive(Deserialize, Serialize, JsonSchema)]
        #[serde(deny_unknown_fields)]
        struct Change {
            #[serde(skip_serializing_if = "Option::is_none")]
            name: Option<String>,
        }

        #[derive(Deserialize, Serialize, JsonSchema)]
        struct Sale {
            seats: Option<BTreeMap<Tier, Option<u8>>>,
            change: Change,
        }

        impl Task for Sale {
            const KIND: &str = "sale";
            type Output = BTreeMap<Tier, u8>;
        }

        let schemas = Schemas::of::<Sale>();
        let [payload, output] = [schemas.payload, schemas.output]
            .map(|text| serde_json::from_str::<Value>(&text.unwrap()).unwrap());
        for map in [&payload["properties"]["seats"], &output] {
            assert_eq!(map.get("properties"), None);
            assert_eq!(map["propertyNames"]["enum"], json!(["Circle", "Stalls"]));
            assert_eq!(map["additionalProperties"]["format"], "uint8");
        }
        assert!(payload["$defs"]["Change"]["properties"]["name"].is_object());
    }

    /// A list of the enum's names would refuse the other keys.
    #[test]
    fn keys_that_match_a_pattern_stay_allowed() {
        #[derive(Deserialize, Serialize, JsonSchema, PartialEq, Eq, PartialOrd, Ord)]
        enum Size {
            Small,
            Large,
        }

        #[derive(Deserialize, Serialize, JsonSchema, PartialEq, Eq, PartialOrd, Ord)]
        #[serde(untagged)]
        enum Key {
            Named(Size),
            Custom(#[schemars(pattern("^x"))] String),
        }

        #[derive(Deserialize, Serialize, JsonSchema)]
        struct Counts(std::collections::BTreeMap<Key, u8>);

        impl Task for Counts {
            const KIND: &str = "counts";
            type Output = Self;
        }

        let schemas = Schemas::of::<Counts>();
        for text in [schemas.payload, schemas.output] {
            let schema: Value = serde_json::from_str(&text.unwrap()).unwrap();
            assert!(schema["patternProperties"]["^x"].is_object());
            assert_eq!(schema.get("propertyNames"), None);
        }
    }

    #[test]
    fn base64_of_an_adapter_is_text_for_callers() {
        #[derive(Deserialize, Serialize, JsonSchema)]
        struct Ticket {
            #[schemars(extend("contentEncoding" = "base64"))]
            code: String,
        }

        impl Task for Ticket {
            const KIND: &str = "ticket";
            type Output = Self;
        }

        let schemas = Schemas::of::<Ticket>();
        for text in [schemas.payload, schemas.output] {
            assert!(text.unwrap().contains(r#""code":{"type":"string"}"#));
        }
    }
}
