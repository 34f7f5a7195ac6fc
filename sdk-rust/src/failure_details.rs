//! Encodes and decodes a failure's details. Errors hold a `FailureInfo`, so it needs no codec itself.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::errors::Result;
use crate::failure_info::FailureInfo;
use crate::payload::{self, Codec as _, JsonCodec, Value};

// The server's limit, so that a step's failure is the same before and on replay.
const DETAILS_BYTES_MAX: usize = 4096;
/// Details travel without a content type, and never have bytes as text.
const DETAILS_TYPE: &str = "application/json;bytes=base64";

impl FailureInfo {
    /// The details, decoded. Absent details are `null`, which an `Option` reads as `None`.
    pub fn details<T: DeserializeOwned + 'static>(&self) -> Result<T> {
        let json: &[u8] = if self.details_json.is_empty() { b"null" } else { &self.details_json };
        // As an option, since a bare `Vec<u8>` would get the JSON text.
        payload::decode::<Option<T>>(&JsonCodec, json, DETAILS_TYPE)?
            .map_or_else(|| payload::decode(&JsonCodec, json, DETAILS_TYPE), Ok)
    }

    /// The error says why the details were dropped.
    pub(crate) fn set_details(&mut self, details: &impl Serialize) -> Result<(), String> {
        self.details_json.clear();
        let json = JsonCodec
            .encode(Value::Typed(details))
            .map_err(|error| format!("they cannot be encoded: {error}"))?
            .payload;
        if json.len() > DETAILS_BYTES_MAX {
            let size = json.len();
            return Err(format!("they have {size} bytes, and the limit is {DETAILS_BYTES_MAX}"));
        }
        self.details_json = json;
        Ok(())
    }
}
