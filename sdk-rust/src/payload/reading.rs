//! A payload that a type has read once, as the checks of that reading need it.

use rmpv::Value;

use crate::payload::doubts::{Doubt, refuse_or_warn};
use crate::payload::marks::Marks;
use crate::payload::read_typed::ReadTyped;
use crate::payload::watched::Seen;

/// How to read one of the two formats.
#[derive(Clone, Copy)]
pub(crate) struct Syntax {
    pub(crate) is_json: bool,
    pub(crate) read: fn(&[u8], Marks<'_>, &mut ReadTyped<'_>) -> Result<(), String>,
    pub(crate) parse: fn(&[u8]) -> Option<Value>,
}

pub(crate) struct Reading<'a> {
    pub(crate) payload: &'a [u8],
    pub(crate) syntax: Syntax,
    pub(crate) marks: Marks<'a>,
    pub(crate) seen: Seen,
    pub(crate) is_strict: bool,
}

impl Reading<'_> {
    pub(crate) fn parse(&self) -> Option<Value> {
        (self.syntax.parse)(self.payload)
    }

    pub(crate) fn repeat(&self, read: &mut ReadTyped<'_>) -> Result<(), String> {
        (self.syntax.read)(self.payload, self.marks, read)
    }

    pub(crate) fn report(&self, field: &str, doubt: Doubt) -> Result<(), String> {
        refuse_or_warn(self.seen.type_name, field, doubt, self.is_strict)
    }
}
