//! Reads the parameter `strings=3+1`, which tells text from the base64 beside it. It counts
//! alternating runs of text and of other strings; see docs/payloads.md.

use std::collections::BTreeSet;

use rmpv::Value;

/// The strings that are marked as text; `None` for the counts of another payload.
pub(crate) fn marked_texts(whole: &Value, runs: &str) -> Option<BTreeSet<Vec<u8>>> {
    let (mut ordered, mut pending) = (BTreeSet::new(), vec![whole]);
    while let Some(value) = pending.pop() {
        match value {
            Value::Array(items) => pending.extend(items),
            Value::Map(pairs) => pending.extend(pairs.iter().map(|(_, item)| item)),
            Value::String(text) if looks_like_base64(text.as_bytes()) => {
                ordered.insert((text.as_bytes().len(), text.as_bytes()));
            }
            _ => {}
        }
    }
    let (mut rest, mut texts) = (ordered.into_iter(), BTreeSet::new());
    for (index, run) in runs.split('+').enumerate() {
        for _ in 0..run.parse::<usize>().ok()? {
            let (_, text) = rest.next()?;
            if index % 2 == 0 {
                texts.insert(text.to_vec());
            }
        }
    }
    rest.next().is_none().then_some(texts)
}

fn looks_like_base64(text: &[u8]) -> bool {
    let is_letter =
        |it: &u8| it.is_ascii_alphanumeric() || matches!(it, b'+' | b'/' | b'-' | b'_' | b'=');
    !text.is_empty() && text.len().is_multiple_of(4) && text.iter().all(is_letter)
}
