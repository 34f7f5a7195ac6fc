//! A transform that is down at the moment fails only the attempt.

use std::sync::Arc;

use cronoq::testing::{FakeAttempt, FakeJournal};
use cronoq::{
    Attempt, HandlerError, JsonCodec, Payload, Result, TaskSpec, Transform, TransformingCodec,
    payload_error, transform_unavailable,
};

/// Cannot unwrap the value "sealed", and cannot wrap "new".
struct Vault {
    is_down: bool,
}

impl Transform for Vault {
    fn name(&self) -> &'static str {
        "vault"
    }

    fn wrap(&self, payload: &[u8]) -> Result<Option<Vec<u8>>> {
        self.failing_at("new", payload).map(Some)
    }

    fn unwrap(&self, payload: &[u8]) -> Result<Vec<u8>> {
        self.failing_at("sealed", payload)
    }
}

impl Vault {
    fn failing_at(&self, text: &str, payload: &[u8]) -> Result<Vec<u8>> {
        if payload != format!("{text:?}").as_bytes() {
            return Ok(payload.to_vec());
        }
        Err(if self.is_down { transform_unavailable("no key") } else { payload_error("no key") })
    }
}

async fn handler(attempt: Attempt, stem: String) -> Result<String, HandlerError> {
    let new =
        || TaskSpec { kind: "sub".into(), payload: Payload::new("new"), ..Default::default() };
    match stem.as_str() {
        "subtask" => attempt.subtask_from::<()>(new()).await?,
        "compensation" => attempt.compensate("undo", new()).await?,
        "restart" => attempt.restart("new").await?,
        _ => {}
    }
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
            ("subtask", "subtask", fresh(), !is_down),
            ("compensation", "compensation", fresh(), !is_down),
            ("restart", "restart", fresh(), !is_down),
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
