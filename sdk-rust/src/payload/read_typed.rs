//! The callback through which a codec hands its deserializer to the caller.

/// Reads one value out of a deserializer.
pub type ReadTyped<'a> =
    dyn FnMut(&mut dyn erased_serde::Deserializer<'_>) -> erased_serde::Result<()> + 'a;
