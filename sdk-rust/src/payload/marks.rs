//! What a content type says about the strings in a payload that stand for bytes.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE};

/// The parameters `bytes=base64` or `bytes=base64url`, `strings=3+1` and `text=body+parts`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Marks<'a> {
    /// Whether the sender has written bytes as base64.
    pub(crate) has_base64: bool,
    /// Whether some of it is URL-safe. Only the sender can tell that from a UUID or a slug.
    has_url_safe: bool,
    /// The fields, at any depth, in which a pydantic model has written bytes as text instead.
    text_fields: &'a str,
    /// The value of `strings=`.
    pub(crate) runs: Option<&'a str>,
    /// The strings of the payload that `runs` marks as text.
    texts: Option<&'a BTreeSet<Vec<u8>>>,
    /// Whether the type has refused the payload, perhaps since serde's buffer converts nothing.
    /// The reader then gives it an enum's tag before its content.
    pub(crate) is_retry: bool,
    /// The value of `form=`.
    form: Option<&'a str>,
}

impl<'a> Marks<'a> {
    pub(crate) fn of(content_type: &'a str) -> Self {
        let mut marks = Self::default();
        for parameter in content_type.split(';').skip(1) {
            let parameter = parameter.trim_matches([' ', '\t']);
            marks.has_url_safe |= parameter.eq_ignore_ascii_case("bytes=base64url");
            marks.has_base64 |=
                marks.has_url_safe || parameter.eq_ignore_ascii_case("bytes=base64");
            marks.text_fields = parameter.strip_prefix("text=").unwrap_or(marks.text_fields);
            let named = parameter.split_once('=').filter(|it| it.0.eq_ignore_ascii_case("form"));
            marks.form = named.map(|(_, form)| form).or(marks.form);
            marks.runs = parameter.strip_prefix("strings=").or(marks.runs);
        }
        marks
    }

    /// The texts replace the names, which a field for base64 may share.
    pub(crate) fn with_texts(self, texts: &'a BTreeSet<Vec<u8>>) -> Self {
        Self { texts: Some(texts), text_fields: "", ..self }
    }

    /// Whether release 0.5.1 may have written the payload. No release with the compact form has
    /// marked base64, which the library would leave as letters.
    pub(crate) fn may_be_compact(self) -> bool {
        self.form.is_none() && !self.has_base64
    }

    pub(crate) fn for_retry(self) -> Self {
        Self { is_retry: true, ..self }
    }

    /// Decodes base64 in the alphabets that the sender has used, unless it is marked as text.
    pub(crate) fn decoded(self, text: &[u8]) -> Option<Vec<u8>> {
        if self.texts.is_some_and(|texts| texts.contains(text)) {
            return None;
        }
        match BASE64_STANDARD.decode(text) {
            Err(_) if self.has_url_safe => BASE64_URL_SAFE.decode(text).ok(),
            standard => standard.ok(),
        }
    }

    /// A string that is not base64 is text, which the sender may have written beside its bytes.
    pub(crate) fn bytes_of(self, text: &[u8]) -> Vec<u8> {
        self.decoded(text).unwrap_or_else(|| text.to_vec())
    }

    pub(crate) fn has_text(self) -> bool {
        !self.text_fields.is_empty()
    }

    /// Whether the sender has not named the fields, so that any string may be text.
    pub(crate) fn is_all_text(self) -> bool {
        self.text_fields == "*"
    }

    pub(crate) fn is_text(self, field: &str) -> bool {
        self.text_fields.split('+').any(|name| name == field)
    }
}
