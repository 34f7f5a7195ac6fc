//! `run_task` against `conformance/vectors/tasks.json`, which a real server passes too.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use cronoq::testing::{Submitted, TaskScript, run_task};
use cronoq::{Attempt, HandlerError, JournalError, RetryPolicy, Step, TaskSpec, Wait};
use serde::Deserialize;

const JOURNAL_ROWS: f64 = 10_000.0;

#[derive(Deserialize)]
struct Vectors {
    vectors: Vec<Vector>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Vector {
    name: String,
    calls: Vec<Call>,
    max_attempts: Option<u32>,
    faults: VecDeque<String>,
    signals: BTreeMap<String, Vec<String>>,
    subtasks: BTreeMap<String, Option<String>>,
    subtask_errors: BTreeMap<String, String>,
    expect: End,
}

#[derive(Debug, Default, Deserialize, PartialEq)]
#[serde(default)]
struct End {
    status: String,
    output: Option<Vec<String>>,
    ran: Vec<String>,
    subtasks: Vec<String>,
    compensations: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Call {
    op: String,
    name: String,
    signal: String,
    kind: Option<String>,
    key: String,
    permanent: bool,
    catch: bool,
    reject: bool,
    tries: Option<u32>,
    seconds: Option<u64>,
    calls: Vec<Call>,
}

impl Call {
    fn spec(&self) -> TaskSpec {
        TaskSpec::new(self.kind.as_ref().unwrap_or(&self.name), ()).key(&self.key)
    }

    fn wait(&self, attempt: &Attempt, began: SystemTime) -> Wait<String> {
        let limit = self.seconds.map(Duration::from_secs);
        let parts = self.calls.iter().map(|part| part.wait(attempt, began));
        match (self.op.as_str(), limit) {
            ("sleep", Some(limit)) => attempt.sleep(&self.name, limit).map(|()| String::new()),
            ("sleep_until", Some(limit)) => {
                attempt.sleep_until(&self.name, began + limit).map(|()| String::new())
            }
            ("receive", Some(limit)) => {
                attempt.receive(&self.signal).timeout(limit).named(&self.name)
            }
            ("receive", None) => attempt.receive(&self.signal).named(&self.name),
            ("subtask", _) => attempt.subtask(self.spec()).named(&self.name),
            ("all", _) => attempt.all(parts).map(|values| values.join(",")),
            ("first", _) => {
                attempt.first(&self.name, parts).map(|won| format!("{}={}", won.name, won.value))
            }
            (op, _) => panic!("unknown call {op}"),
        }
    }
}

/// The handler of one vector, with what it has done in all attempts.
struct Program {
    began: SystemTime,
    calls: Vec<Call>,
    faults: Mutex<VecDeque<String>>,
    ran: Mutex<Vec<String>>,
}

impl Program {
    async fn handle(
        self: Arc<Self>,
        attempt: Attempt,
        has_restarted: bool,
    ) -> Result<Vec<String>, HandlerError> {
        let mut results = Vec::new();
        for call in &self.calls {
            let result = match call.op.as_str() {
                "step" => self.step(&attempt, call).await,
                "check" => Ok(self.check(&attempt, call)?),
                "number" => Ok(attempt.number().to_string()),
                "fail" => return Err(HandlerError::permanent("failed")),
                "cancel" => return Err(HandlerError::cancel("cancelled")),
                "compensate" => {
                    attempt.compensate(&call.name, call.spec()).await.map(|()| String::new())
                }
                "restart" if has_restarted => Ok(String::new()),
                "restart" => return attempt.restart(true).await,
                "rows" => Ok((attempt.journal_fill() * JOURNAL_ROWS).round().to_string()),
                _ => call.wait(&attempt, self.began).await,
            };
            results.push(match result {
                Err(JournalError::StepFailed(_)) if call.catch => "step failed".to_owned(),
                Err(JournalError::ReceiveTimeout(_)) if call.catch => "timed out".to_owned(),
                Err(JournalError::SubtaskFailed(end)) if call.catch => {
                    format!("subtask {}", end.status.word())
                }
                other => other?,
            });
        }
        Ok(results)
    }

    fn check(&self, attempt: &Attempt, call: &Call) -> Result<String, HandlerError> {
        let name = call.name.as_str();
        let mut faults = self.faults.lock().unwrap();
        if faults.front().is_none_or(|next| next != name) {
            return Ok(name.to_owned());
        }
        faults.pop_front();
        if call.reject {
            self.ran.lock().unwrap().push(format!("{name} rejected"));
            return Err(HandlerError::reject("a fault"));
        }
        let last = if attempt.is_last() { " last" } else { "" };
        self.ran.lock().unwrap().push(format!("{name} failed{last}"));
        Err(HandlerError::retryable("a fault"))
    }

    async fn step(&self, attempt: &Attempt, call: &Call) -> Result<String, JournalError> {
        let mut step = Step::new(&call.name);
        if let Some(max_attempts) = call.tries {
            step = step.retry(RetryPolicy { max_attempts, ..RetryPolicy::default() });
        }
        let function = || async {
            let name = self.check(attempt, call)?;
            self.ran.lock().unwrap().push(name.clone());
            if call.permanent { Err(HandlerError::permanent("failed")) } else { Ok(name) }
        };
        attempt.step_with(step, function).await
    }
}

fn script_of(vector: &Vector) -> TaskScript {
    let mut script = TaskScript::with_payload(false);
    if let Some(max_attempts) = vector.max_attempts {
        script = script.max_attempts(max_attempts);
    }
    for (name, payloads) in &vector.signals {
        for payload in payloads {
            script = script.signal(name, payload.clone());
        }
    }
    for (kind, output) in &vector.subtasks {
        script = match output {
            Some(output) => script.subtask(kind, output.clone()),
            None => script.fail_subtask(kind, "failed"),
        };
    }
    for (kind, name) in &vector.subtask_errors {
        let error = match name.as_str() {
            "retryable" => HandlerError::retryable("a fault"),
            "cancel" => HandlerError::cancel("cancelled"),
            _ => panic!("unknown error {name}"),
        };
        script = script.fail_subtask_with(kind, error);
    }
    script
}

fn names(tasks: &[Submitted]) -> Vec<String> {
    tasks.iter().map(|task| task.name.clone()).collect()
}

#[tokio::test]
async fn run_task_passes_the_shared_vectors() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../conformance/vectors/tasks.json");
    let Vectors { vectors } = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    assert!(vectors.len() >= 50);
    let mut differences = Vec::new();
    for vector in vectors {
        let script = script_of(&vector);
        let Vector { name, calls, faults, expect, .. } = vector;
        let program = Arc::new(Program {
            began: SystemTime::now(),
            calls,
            faults: faults.into(),
            ran: Mutex::default(),
        });
        let shared = Arc::clone(&program);
        let handler = move |attempt, payload| Arc::clone(&shared).handle(attempt, payload);
        let result = run_task(handler, script).await;
        let ran = program.ran.lock().unwrap().clone();
        match result {
            // A wait that never ends is an error here, so there is no outcome to compare.
            Err(_) if expect.status == "blocked" && ran == expect.ran => {}
            Err(error) => differences.push(format!("{name}: {error}")),
            Ok(outcome) => {
                let end = End {
                    status: outcome.status.word().to_owned(),
                    output: outcome.value().ok(),
                    ran,
                    subtasks: names(&outcome.subtasks),
                    compensations: names(&outcome.compensations),
                };
                if end != expect {
                    differences.push(format!("{name}: got {end:?}, expected {expect:?}"));
                }
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
