//! The script behaviour: steps, waits, log lines and live output.

use std::sync::LazyLock;

use cronoq::{Attempt, HandlerError, JournalError, LogLevel, Payload, Wait};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use serde_json::{Value, json};
use tracing::Dispatch;
use tracing_subscriber::layer::SubscriberExt;

use crate::behaviours::{Behaviours, Ended};
use crate::emit;
use crate::values::{flag_in, list_in, number_in, payload_in, seconds_in, text_in, to_spec};

/// Made on first use, since from then on every failed attempt has a log.
static CAPTURING: LazyLock<Dispatch> =
    LazyLock::new(|| tracing_subscriber::registry().with(cronoq::log_layer()).into());

pub struct Script<'a> {
    pub behaviours: &'a Behaviours,
    pub attempt: &'a Attempt,
    pub payload: Payload,
}

/// Makes calls when the handler's future is dropped, as far as they get without waiting.
struct Cleanup<'a>(&'a Script<'a>, &'a [Value]);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        self.0.in_order(self.1).now_or_never();
    }
}

impl Script<'_> {
    pub async fn run(&self, does: &Value) -> Ended {
        let mut cleanup = Cleanup(self, list_in(does, "cleanup"));
        let ended = self.in_order(list_in(does, "calls")).await;
        if cleanup.1.is_empty() {
            return ended;
        }
        let _ = self.in_order(std::mem::take(&mut cleanup.1)).await;
        Ok(Payload::new("swallowed"))
    }

    async fn in_order(&self, calls: &[Value]) -> Ended {
        let mut results = Vec::new();
        for call in calls {
            results.push(self.catching(call).await?);
        }
        Ok(Payload::new(results))
    }

    fn catching<'a>(&'a self, call: &'a Value) -> BoxFuture<'a, Ended> {
        Box::pin(async move {
            let catches = flag_in(call, "catch");
            match self.call(call).await {
                Ok(Err(error)) if catches => Ok(caught(&error)),
                Err(error) if catches => Ok(caught(&JournalError::AttemptEnded(error.to_string()))),
                result => Ok(result??),
            }
        })
    }

    async fn call(&self, call: &Value) -> Result<Result<Payload, JournalError>, HandlerError> {
        let times = 0..number_in(call, "count").max(1);
        match text_in(call, "op").as_str() {
            "step" => return Ok(self.step(call).await),
            "do" => return self.act(call).await.map(Ok),
            "together" => {
                let results = join_all(list_in(call, "calls").iter().map(|it| self.catching(it)));
                let values: Result<Vec<_>, _> = results.await.into_iter().collect();
                return Ok(Ok(Payload::new(values?)));
            }
            "log" => times.for_each(|_| self.log(call)),
            "emit" => {
                for _ in times {
                    self.attempt.emit(payload_in(call, "value").unwrap_or_default()).await?;
                }
            }
            _ => return Ok(self.wait(call).await),
        }
        Ok(Ok(Payload::nothing()))
    }

    async fn act(&self, call: &Value) -> Ended {
        match call.get("does") {
            Some(does) => self.behaviours.act(does, self.attempt, self.payload.clone()).await,
            None => Ok(Payload::nothing()),
        }
    }

    async fn step(&self, call: &Value) -> Result<Payload, JournalError> {
        let (task_id, attempt) = (self.attempt.task_id().to_string(), self.attempt.number());
        let function = || {
            emit("step_ran", json!({"task_id": task_id, "attempt": attempt, "name": call["name"]}));
            self.act(call)
        };
        let value = self.attempt.step(text_in(call, "name"), function).await?;
        Ok(if flag_in(call, "describe") {
            Payload::new(format!("{:?}", json!(value)))
        } else {
            value
        })
    }

    fn wait(&self, call: &Value) -> Wait<Payload> {
        let (attempt, name) = (self.attempt, text_in(call, "name"));
        let mut wait = match text_in(call, "op").as_str() {
            "sleep" => attempt
                .sleep(&name, seconds_in(call, "seconds").unwrap_or_default())
                .map_result(|result| result.map(Payload::new)),
            "receive" => attempt.receive(text_in(call, "signal")),
            "subtask" => attempt.subtask(to_spec(&call["task"])),
            _ => attempt
                .all(list_in(call, "calls").iter().map(|part| self.wait(part)))
                .map_result(|result| result.map(Payload::new)),
        };
        if let Some(timeout) = seconds_in(call, "timeout") {
            wait = wait.timeout(timeout);
        }
        if name.is_empty() { wait } else { wait.named(name) }
    }

    fn log(&self, call: &Value) {
        let text = text_in(call, "text").repeat(number_in(call, "repeat").max(1) as usize);
        let level = LogLevel::from_word(&text_in(call, "level")).unwrap_or(LogLevel::Info);
        if !flag_in(call, "captured") {
            return self.attempt.log_at(level, text);
        }
        tracing::dispatcher::with_default(&CAPTURING, || match level {
            LogLevel::Debug => tracing::debug!("{text}"),
            LogLevel::Info => tracing::info!("{text}"),
            LogLevel::Warning => tracing::warn!("{text}"),
            LogLevel::Error => tracing::error!("{text}"),
        });
    }
}

fn caught(error: &JournalError) -> Payload {
    let (kind, status) = match error {
        JournalError::StepFailed(_) => ("step_failed", None),
        JournalError::ReceiveTimeout(_) => ("receive_timeout", None),
        JournalError::SubtaskFailed(failure) => ("subtask_failed", Some(failure.status.word())),
        JournalError::Unsupported => ("unsupported", None),
        _ => ("other", None),
    };
    Payload::new(json!({"error": kind, "message": error.to_string(), "status": status}))
}
