//! Writes a payload with another value in one place, for the trials of
//! [`hidden_bytes`](super::hidden_bytes).

use rmpv::{Value, ValueRef};

/// A longer array is no tuple, since serde has none.
const TUPLE_MAX: usize = 32;
/// A larger map is taken to be no struct.
const FIELDS_MAX: usize = 256;
/// A multiple of four, so that base64 stays valid.
const TEXT_MAX: usize = 256;

#[derive(Clone, Copy)]
pub(crate) struct Excerpt<'a> {
    pub(crate) whole: &'a Value,
    /// Leads to the place, with the index at each level.
    pub(crate) path: &'a [usize],
    /// Whether lists and large maps keep only one item, and long strings only their start. The
    /// trials of all places then take time in proportion to the payload.
    pub(crate) is_short: bool,
}

/// Whether a map is too large for a struct, or has many records or many strings of base64's length.
fn is_collection(pairs: &[(Value, Value)]) -> bool {
    let is_item = |item: &Value| item.is_map() || item.as_str().is_some_and(|it| it.len() % 4 == 0);
    pairs.len() > FIELDS_MAX || (pairs.len() > TUPLE_MAX && pairs.iter().all(|(_, it)| is_item(it)))
}

impl Excerpt<'_> {
    /// Returns `MessagePack` that has `probe` in the place.
    pub(crate) fn with(self, probe: &Value) -> Option<Vec<u8>> {
        let mut packed = Vec::new();
        let copy = self.copy(self.whole, Some(self.path), probe);
        rmpv::encode::write_value_ref(&mut packed, &copy).ok().map(|()| packed)
    }

    /// `path` is `None` for a value that does not contain the place.
    fn copy<'v>(self, value: &'v Value, path: Option<&[usize]>, probe: &'v Value) -> ValueRef<'v> {
        let value = if matches!(path, Some([])) { probe } else { value };
        let step = path.and_then(<[usize]>::split_first);
        let inner = |index| step.filter(|(next, _)| **next == index).map(|(_, rest)| rest);
        let kept = |length: usize, is_cut: bool| {
            let only = step.map_or(0, |(next, _)| *next);
            if self.is_short && is_cut { only..length.min(only + 1) } else { 0..length }
        };
        match value {
            Value::Array(items) if !matches!(path, Some([])) => {
                let is_list = items.len() > TUPLE_MAX || items.iter().all(Value::is_map);
                let copy = |index: usize| self.copy(&items[index], inner(index), probe);
                ValueRef::Array(kept(items.len(), is_list).map(copy).collect())
            }
            Value::Map(pairs) => {
                // The place comes last, so that a variant which refuses the probe has first made
                // all the errors that it makes without the probe.
                let mut order: Vec<_> = kept(pairs.len(), is_collection(pairs)).collect();
                order.sort_by_key(|index| inner(*index).is_some());
                let copy = |index: usize| {
                    let (key, item) = &pairs[index];
                    (key.as_ref(), self.copy(item, inner(index), probe))
                };
                ValueRef::Map(order.into_iter().map(copy).collect())
            }
            Value::String(text) if self.is_short => {
                let text = text.as_str().unwrap_or_default();
                (0..=TEXT_MAX)
                    .rev()
                    .find_map(|end| text.get(..end.min(text.len())))
                    .unwrap_or(text)
                    .into()
            }
            Value::Binary(bytes) if self.is_short => bytes[..bytes.len().min(TEXT_MAX)].into(),
            _ => value.as_ref(),
        }
    }
}
