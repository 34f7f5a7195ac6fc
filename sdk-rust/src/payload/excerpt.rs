//! Writes a payload with another value in one place, for [`trials`](super::trials).

use std::ops::Range;

use rmp::encode::{write_array_len, write_bin, write_map_len, write_str};
use rmpv::Value;
use rmpv::encode::write_value;

/// A longer array is no tuple, since serde has none.
const TUPLE_MAX: usize = 32;
/// A larger map is taken to be no struct.
const FIELDS_MAX: usize = 256;
/// A multiple of four, so that base64 stays valid.
const TEXT_MAX: usize = 256;

/// What an excerpt shortens, so that the trials of all places take time in proportion to the payload.
/// A list or a map keeps one item, and a string its start.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Cut {
    /// Long strings, and whatever looks like a collection.
    Most,
    /// Only what is too long for a tuple or a struct.
    Long,
    Nothing,
}

/// Where the gap is among the fields of each map.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Gap {
    /// A variant reaches the probe even if it refuses another field.
    First,
    /// A variant that refuses the probe has first made all the errors that it makes without it.
    Last,
    /// The last resort: an adjacently tagged enum is buffered if its tag comes after its content,
    /// and may then refuse what it reads in the sender's order.
    InPlace,
}

/// `MessagePack` with a gap for one value.
pub(crate) struct Excerpt {
    packed: Vec<u8>,
    gap: usize,
    order: Gap,
    /// Whether the gap's item has moved in what may be a tuple, so that another type reads it.
    pub(crate) may_shift_tuple: bool,
}

impl Cut {
    fn shortens_array(self, items: &[Value]) -> bool {
        (self != Self::Nothing && items.len() > TUPLE_MAX)
            || (self == Self::Most && items.iter().all(Value::is_map))
    }

    fn shortens_map(self, pairs: &[(Value, Value)]) -> bool {
        // A record, or a string of base64's length.
        let is_item =
            |item: &Value| item.is_map() || item.as_str().is_some_and(|it| it.len() % 4 == 0);
        (self != Self::Nothing && pairs.len() > FIELDS_MAX)
            || (self == Self::Most
                && pairs.len() > TUPLE_MAX
                && pairs.iter().all(|(_, it)| is_item(it)))
    }
}

impl Excerpt {
    /// `path` leads to the gap, with the index at each level.
    pub(crate) fn new(whole: &Value, path: &[usize], cut: Cut, order: Gap) -> Option<Self> {
        let mut excerpt =
            Self { packed: Vec::with_capacity(TEXT_MAX), gap: 0, order, may_shift_tuple: false };
        excerpt.write(whole, Some(path), cut).map(|()| excerpt)
    }

    /// Returns `MessagePack` that has `probe` in the gap.
    pub(crate) fn with(&self, probe: &Value) -> Option<Vec<u8>> {
        let mut packed = Vec::with_capacity(self.packed.len() + TEXT_MAX);
        packed.extend_from_slice(&self.packed[..self.gap]);
        write_value(&mut packed, probe).ok()?;
        packed.extend_from_slice(&self.packed[self.gap..]);
        Some(packed)
    }

    /// `path` is `None` for a value that does not contain the gap.
    fn write(&mut self, value: &Value, path: Option<&[usize]>, cut: Cut) -> Option<()> {
        let next = path.and_then(<[usize]>::first).copied();
        let inner = |index| path.filter(|_| next == Some(index)).map(|path| &path[1..]);
        let kept = |length: usize, is_cut: bool| -> Range<usize> {
            let only = next.unwrap_or(0);
            if is_cut { only..length.min(only + 1) } else { 0..length }
        };
        match value {
            _ if matches!(path, Some([])) => self.gap = self.packed.len(),
            Value::Array(items) => {
                let kept = kept(items.len(), cut.shortens_array(items));
                self.may_shift_tuple |= kept.start > 0 && items.len() <= TUPLE_MAX;
                write_array_len(&mut self.packed, kept.len().try_into().ok()?).ok()?;
                for index in kept {
                    self.write(&items[index], inner(index), cut)?;
                }
            }
            Value::Map(pairs) => {
                let kept = kept(pairs.len(), cut.shortens_map(pairs));
                write_map_len(&mut self.packed, kept.len().try_into().ok()?).ok()?;
                let moved = next.filter(|_| self.order != Gap::InPlace);
                let (first, last) =
                    if self.order == Gap::First { (moved, None) } else { (None, moved) };
                let others = kept.filter(|index| Some(*index) != moved);
                for index in first.into_iter().chain(others).chain(last) {
                    write_value(&mut self.packed, &pairs[index].0).ok()?;
                    self.write(&pairs[index].1, inner(index), cut)?;
                }
            }
            Value::String(text) if cut == Cut::Most && text.as_bytes().len() > TEXT_MAX => {
                let start = (0..=TEXT_MAX).rev().find_map(|end| text.as_str()?.get(..end))?;
                write_str(&mut self.packed, start).ok()?;
            }
            Value::Binary(bytes) if cut == Cut::Most && bytes.len() > TEXT_MAX => {
                write_bin(&mut self.packed, &bytes[..TEXT_MAX]).ok()?;
            }
            _ => write_value(&mut self.packed, value).ok()?,
        }
        Some(())
    }
}
