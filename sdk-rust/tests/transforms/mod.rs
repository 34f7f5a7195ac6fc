//! A transform that cannot unwrap at the moment fails only the attempt.

use std::sync::Arc;

use cronoq::testing::{FakeAttempt, FakeJournal};
use cronoq::{
    Attempt, HandlerError, JsonCodec, Result, Transform, TransformingCodec, payload_error,
    transform_unavailable,
};

/// Cannot unwrap the value "sealed".
struct Vault {
    is_down: bool,
}

impl Transform for Vault {
    fn name(&self) -> &'static str {
        "vault"
    }

    fn wrap(&self, payload: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(Some(payload.to_vec()))
    }

    fn unwrap(&self, payload: &[u8]) -> Result<Vec<u8>> {
        match payload {
            b"\"sealed\"" if self.is_down => Err(transform_unavailable("no key")),
            b"\"sealed\"" => Err(payload_error("no key")),
            _ => Ok(payload.to_vec()),
        }
    }
}

async fn handler(attempt: Attempt, stem: String) -> Result<String, HandlerError> {
    attempt.step("read", || async { Ok(stem + "ed") }).await?;
    Ok(attempt.receive("answer").await?)
}

#[tokio::test]
async fn an_outage_is_retried_except_at_a_new_result() {
    for is_down in [true, false] {
        let fresh = FakeJournal::default;
        for (place, payload, mut journal, is_permanent) in [
            ("payload", "sealed", fresh(), !is_down),
            ("recorded step", "", fresh().step("read", "sealed").clone(), !is_down),
            ("signal", "", fresh().end_wait("answer", "sealed").clone(), !is_down),
            ("new step", "seal", fresh(), true), // A retry would repeat its effect.
        ] {
            let mut fake = FakeAttempt::with_payload(payload);
            let vault = Arc::new(Vault { is_down });
            fake.codec = Arc::new(TransformingCodec::new(JsonCodec, vec![vault]));
            let outcome = journal.run(handler, fake).await.unwrap();
            assert!(outcome.failure.unwrap().contains("no key"), "{place}");
            assert_eq!(outcome.is_permanent, is_permanent, "{place}");
        }
    }
}
