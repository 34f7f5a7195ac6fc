//! Reads a payload with test values in some places, to learn what a type does with buffered input.

use std::cmp::Reverse;

use rmpv::Value;

use crate::payload::excerpt::{Cut, Excerpt, Gap};
use crate::payload::marks::Marks;
use crate::payload::msgpack::decode_as_json_would;
use crate::payload::read_typed::ReadTyped;
use crate::payload::reader::Reader;
use crate::payload::reading::Reading;
use crate::payload::watched::{Cause, PROBE_BYTE, Refusal, observe};

/// Trials use short excerpts if the payload's size times its places is more than this.
const WHOLE_BYTES_MAX: usize = 64 << 10;
/// The trials of a payload read at most this many times its size, plus `TRIAL_BYTES_MIN`.
const TRIAL_READINGS_MAX: usize = 128;
const TRIAL_BYTES_MIN: usize = 16 << 20;
pub(crate) const PROBE_LENGTH_MAX: usize = 64;

/// A value that may be misread, under the nearest key.
pub(crate) struct Place<'a> {
    pub(crate) name: &'a str,
    pub(crate) value: &'a Value,
    pub(crate) length: usize,
    /// The index at each level.
    pub(crate) path: Vec<usize>,
}

impl Place<'_> {
    /// Binary that is not UTF-8, so that a `String` refuses it.
    pub(crate) fn binary_probe(&self) -> Value {
        Value::Binary(vec![PROBE_BYTE; self.length.clamp(1, PROBE_LENGTH_MAX)])
    }
}

/// The outcome of one trial.
pub(crate) struct Answer {
    pub(crate) is_read: bool,
    pub(crate) errors: Vec<Refusal>,
}

impl Answer {
    /// How many errors the type has made and discarded; `None` if it has failed.
    pub(crate) fn detours(&self) -> Option<usize> {
        self.is_read.then_some(self.errors.len())
    }
}

pub(crate) struct Trials<'a, 'r> {
    pub(crate) whole: &'a Value,
    pub(crate) marks: Marks<'a>,
    pub(crate) read: &'a mut ReadTyped<'r>,
    /// Whether errors are counted. If not, a diverted probe looks like one that is taken.
    pub(crate) is_watched: bool,
    /// How many errors the type makes and discards for the payload as it was sent.
    pub(crate) detours: usize,
    bytes_left: usize,
}

impl<'a, 'r> Trials<'a, 'r> {
    pub(crate) fn new(
        whole: &'a Value,
        reading: &Reading<'a>,
        read: &'a mut ReadTyped<'r>,
    ) -> Self {
        let Reading { payload, marks, ref seen, .. } = *reading;
        let bytes_left =
            payload.len().saturating_mul(TRIAL_READINGS_MAX).saturating_add(TRIAL_BYTES_MIN);
        let (is_watched, detours) = (seen.type_name.is_some(), seen.errors.len());
        Self { whole, marks, read, is_watched, detours, bytes_left }
    }

    /// Returns `None` once the trials have reached their limit.
    pub(crate) fn excerpt(&self, place: &Place<'_>, cut: Cut, gap: Gap) -> Option<Excerpt> {
        if self.bytes_left == 0 { None } else { Excerpt::new(self.whole, &place.path, cut, gap) }
    }

    /// The detours for an excerpt with its own value; `None` if the cut may have caused some.
    pub(crate) fn usual_detours(
        &mut self,
        excerpt: &Excerpt,
        place: &Place<'_>,
        cut: Cut,
    ) -> Option<usize> {
        let answer = self.answer(excerpt, place.value);
        let has_cut_tuple =
            cut == Cut::Most && answer.errors.iter().any(|it| it.cause == Cause::Length);
        let has_more_errors = cut != Cut::Nothing && answer.errors.len() > self.detours;
        answer.detours().filter(|_| !has_cut_tuple && !has_more_errors)
    }

    pub(crate) fn answer(&mut self, excerpt: &Excerpt, probe: &Value) -> Answer {
        // A field that is not buffered gets its bytes anyway, and must not count as unknown.
        self.trial(excerpt, probe, !self.is_watched)
    }

    pub(crate) fn trial(
        &mut self,
        excerpt: &Excerpt,
        probe: &Value,
        is_buffered_only: bool,
    ) -> Answer {
        let packed = excerpt.with(probe).unwrap_or_default();
        self.bytes_left = self.bytes_left.saturating_sub(packed.len());
        let reader = Reader::new(&packed, self.marks).for_trial(is_buffered_only);
        let (outcome, seen) = observe(|| decode_as_json_would(reader, self.read));
        Answer { is_read: outcome.is_ok(), errors: seen.errors }
    }
}

/// The cuts to try, in order.
pub(crate) fn cuts_for(payload: &[u8], places: &[Place<'_>]) -> &'static [Cut] {
    let is_short = places.len().saturating_mul(payload.len()) > WHOLE_BYTES_MAX;
    if is_short { &[Cut::Most, Cut::Long, Cut::Nothing] } else { &[Cut::Nothing] }
}

/// Takes a value, and whether its sender may have written it as base64.
type Wanted<'a> = dyn Fn(&Value, bool) -> bool + 'a;

/// The places of the wanted values, longest first.
pub(crate) fn find_places<'a>(
    whole: &'a Value,
    marks: Marks<'_>,
    is_wanted: &Wanted<'_>,
) -> Vec<Place<'a>> {
    let mut found = Vec::new();
    find(whole, "", marks, is_wanted, &mut Vec::new(), &mut found);
    found.sort_by_key(|place| Reverse(place.length));
    found
}

fn find<'a>(
    value: &'a Value,
    name: &'a str,
    mut marks: Marks<'_>,
    is_wanted: &Wanted<'_>,
    path: &mut Vec<usize>,
    found: &mut Vec<Place<'a>>,
) {
    marks.has_base64 &= !(marks.is_all_text() || (marks.has_text() && marks.is_text(name)));
    let parts: Vec<_> = match value {
        Value::Array(items) => items.iter().map(|item| (name, item)).collect(),
        Value::Map(pairs) => {
            pairs.iter().map(|(key, item)| (key.as_str().unwrap_or(name), item)).collect()
        }
        _ => Vec::new(),
    };
    for (index, (name, part)) in parts.into_iter().enumerate() {
        path.push(index);
        find(part, name, marks, is_wanted, path, found);
        path.pop();
    }
    let is_base64 = marks.has_base64
        && value.as_str().is_some_and(|text| marks.decoded(text.as_bytes()).is_some());
    if is_wanted(value, is_base64) {
        let length = value.as_slice().map_or(0, <[u8]>::len);
        found.push(Place { name, value, length, path: path.clone() });
    }
}

pub(crate) fn value_at<'a>(whole: &'a mut Value, path: &[usize]) -> &'a mut Value {
    path.iter().fold(whole, |value, index| match value {
        Value::Array(items) => &mut items[*index],
        Value::Map(pairs) => &mut pairs[*index].1,
        scalar => scalar,
    })
}
