//! Which call of the Rust client each command of the participant protocol makes.

use std::sync::Mutex;

use cronoq::{
    BulkAction, BulkChange, BulkOptions, CancelOptions, CancellationToken, Client, ClientOptions,
    Error, ListOptions, PageOptions, Payload, Priority, RedriveOptions, RescheduleOptions,
    Rescheduling, SequenceRef, TaskHandle, TaskSearch, WatchOptions,
};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::values::{
    bulk_json, detail_json, error_json, event_json, flag_in, hold_json, id_of, impossible_duration,
    info_json, list_in, number_in, payload_in, redrive_json, result_json, schedule_json,
    schedule_spec_json, seconds_in, set_options, sized, target_in, text_in, to_filter,
    to_redrive_from, to_schedule, to_spec,
};
use crate::{Failure, emit};

/// The commands for clients.
#[derive(Default)]
pub struct ClientCalls {
    client: Mutex<Option<Client>>,
    watch: Mutex<CancellationToken>,
}

impl ClientCalls {
    fn client(&self) -> Client {
        self.client.lock().expect("never poisoned").clone().expect("a client was started")
    }

    pub async fn act(&self, name: &str, fields: &Value) -> Result<Value, Failure> {
        if name == "start_client" {
            let mut options = ClientOptions::default();
            set_options!(options, &fields["options"]);
            crate::values::set_client_options(&mut options, &fields["options"]);
            *self.client.lock().expect("never poisoned") = Some(Client::new(options)?);
            return Ok(json!({}));
        }
        let mut client = self.client();
        if let Some(deadline) = seconds_in(fields, "call_deadline") {
            client = client.with_deadline(deadline);
        }
        if let Some(field) = impossible_duration(&fields["task"]) {
            return Err(Failure::Impossible(field));
        }
        let target = || target_in(&fields["target"]);
        let after = || fields["after"].as_str().unwrap_or("0-0").parse();
        let specs = || {
            let tasks = list_in(fields, "tasks").iter();
            tasks
                .filter(|task| impossible_duration(task).is_none())
                .map(to_spec)
                .collect::<Vec<_>>()
        };
        Ok(match name {
            "close_client" => {
                client.close();
                json!({})
            }
            "submit" => handle_json(&client.submit_task(to_spec(&fields["task"])).await?),
            "submit_together" => {
                let tasks = if fields["tasks"].is_array() { specs() } else { copies(fields) };
                let calls = tasks.into_iter().map(|task| client.submit_task(task));
                json!({"outcomes": outcomes_json(fields, join_all(calls).await)})
            }
            "submit_many" => {
                json!({"outcomes": outcomes_json(fields, client.submit_tasks(specs()).await)})
            }
            "submit_batch" => {
                if let Some(field) = list_in(fields, "tasks").iter().find_map(impossible_duration) {
                    return Err(Failure::Impossible(field));
                }
                let handles = client.submit_tasks_atomically(specs()).await?;
                json!({"outcomes": outcomes_json(fields, handles.into_iter().map(Ok).collect())})
            }
            "get" => json!({"task": info_json(&client.get(target()).await?)}),
            "detail" => detail_json(&client.detail(target()).await?),
            "wait" => {
                let result = match seconds_in(fields, "timeout") {
                    Some(timeout) => client.wait_within(target(), timeout).await?,
                    None => client.wait(target()).await?,
                };
                json!({"result": result_json(&result)})
            }
            "wait_many" => {
                let ids = list_in(fields, "targets").iter().map(id_of).collect::<Vec<_>>();
                let results = match seconds_in(fields, "timeout") {
                    Some(timeout) => client.wait_many_within(ids, timeout).await?,
                    None => client.wait_many(ids).await?,
                };
                json!({"results": results.iter().map(result_json).collect::<Vec<_>>()})
            }
            "result" => {
                let output: Payload = match seconds_in(fields, "timeout") {
                    Some(timeout) => client.result_within(target(), timeout).await?,
                    None => client.result(target()).await?,
                };
                output_json(&output)
            }
            "signal" => {
                let (name, payload) =
                    (text_in(fields, "name"), payload_in(fields, "payload").unwrap_or_default());
                let is_new = match fields["signal_id"].as_str() {
                    Some(id) => client.signal_with_id(target(), name, payload, id).await?,
                    None => client.signal(target(), name, payload).await.map(|()| true)?,
                };
                json!({"duplicate": !is_new})
            }
            "follow" => {
                let chunks = client.follow(target()).after(after()?).map_ok(chunk_json);
                json!({"chunks": chunks.try_collect::<Vec<_>>().await?})
            }
            "logs" => {
                let lines = client.logs(target()).after(after()?);
                let lines = if flag_in(fields, "follow") { lines.follow() } else { lines };
                json!({"lines": lines.map_ok(line_json).try_collect::<Vec<_>>().await?})
            }
            "cancel" => json!({"changed": client.cancel(target()).await?}),
            "retry" => json!({"changed": client.retry(target()).await?}),
            "delete" => json!({"changed": client.delete(target()).await?}),
            "cancel_with" => {
                let options = CancelOptions { force: flag_in(fields, "force") };
                let done = if flag_in(fields, "release") {
                    client.cancel_and_release(target()).await?
                } else {
                    client.cancel_with(target(), options).await?
                };
                json!({"cancelled": done.cancelled, "compensating": done.compensating, "released": done.released})
            }
            "redrive" => {
                let options = RedriveOptions {
                    from: to_redrive_from(fields),
                    dry_run: flag_in(fields, "dry_run"),
                };
                redrive_json(&client.redrive(target(), options).await?)
            }
            "reschedule" => {
                let (change, dry_run) = (to_rescheduling(fields), flag_in(fields, "dry_run"));
                let done =
                    client.reschedule(target(), RescheduleOptions { change, dry_run }).await?;
                json!({"changed": done.changed, "waiting_for": done.waiting_for})
            }
            "reschedule_many" => {
                let options =
                    BulkOptions { dry_run: flag_in(fields, "dry_run"), ..BulkOptions::default() };
                let wanted = TaskSearch::from(to_filter(&fields["filter"]));
                let change = BulkChange::Reschedule(to_rescheduling(fields));
                let done = client.bulk_change(change, &wanted, options).await?;
                let mut answer = bulk_json(&done);
                answer["unchanged"] = json!(done.unchanged);
                answer["refused_by_cause"] = json!(done.refused_by_cause);
                answer
            }
            "bulk" | "redrive_many" => {
                let (limit, dry_run) = (number_in(fields, "limit"), flag_in(fields, "dry_run"));
                let options = BulkOptions { limit, dry_run, ..BulkOptions::default() };
                let mut wanted = TaskSearch::from(to_filter(&fields["filter"]));
                let sequence = text_in(&fields["filter"], "sequence");
                if !sequence.is_empty() {
                    wanted = wanted.sequence(sequence);
                }
                let change = match BulkAction::from_word(&text_in(fields, "action")) {
                    Some(BulkAction::Cancel) if flag_in(fields, "force") => BulkChange::ForceCancel,
                    Some(action) => action.into(),
                    None => BulkChange::Redrive(to_redrive_from(fields)),
                };
                bulk_json(&client.bulk_change(change, &wanted, options).await?)
            }
            "list" => {
                let options = ListOptions {
                    page_size: number_in(fields, "page_size"),
                    newest_first: flag_in(fields, "newest_first"),
                    ..ListOptions::default()
                };
                let mut wanted = TaskSearch::from(to_filter(&fields["filter"]))
                    .sequence(text_in(fields, "sequence"));
                if let Some(starter) = fields.get("starter") {
                    wanted = wanted.starter(id_of(starter));
                }
                let mut pages = client.search(&wanted, options);
                let mut tasks = Vec::new();
                while let Some(task) = pages.next().await {
                    tasks.push(info_json(&task?));
                }
                json!({"tasks": tasks, "unavailable_shards": pages.unavailable_shards()})
            }
            "watch" => {
                let texts = |name| list_in(fields, name).iter().filter_map(Value::as_str);
                let mut watch = client.watch(WatchOptions {
                    pools: texts("pools").map(str::to_owned).collect(),
                    ids: list_in(fields, "ids").iter().map(id_of).collect(),
                    keys: texts("keys").map(str::to_owned).collect(),
                    all_transitions: flag_in(fields, "all_transitions"),
                    ..WatchOptions::default()
                });
                let stopped = CancellationToken::new();
                *self.watch.lock().expect("never poisoned") = stopped.clone();
                while let Some(Some(event)) = stopped.run_until_cancelled(watch.next()).await {
                    emit("event", event_json(&event?));
                }
                json!({})
            }
            "stop_watch" => {
                self.watch.lock().expect("never poisoned").cancel();
                json!({})
            }
            "held_sequences" => {
                let wanted = PageOptions::default()
                    .pool(text_in(fields, "pool"))
                    .limit(number_in(fields, "page_size"));
                let (mut sequences, mut next) = (Vec::new(), Some(String::new()));
                while let Some(after) = next {
                    let page = client.held_sequences_page(wanted.clone().after(after)).await?;
                    sequences.extend(page.items.iter().map(hold_json));
                    next = page.next_after;
                }
                json!({"sequences": sequences})
            }
            "release_sequence" => {
                let [name, pool, tenant] =
                    ["sequence", "pool", "tenant"].map(|it| text_in(fields, it));
                let sequence = SequenceRef { name, pool, tenant };
                let changed = match fields.get("held_by") {
                    Some(id) => client.release_sequence_held_by(sequence, id_of(id)).await?,
                    None => client.release_sequence(sequence).await?,
                };
                json!({"changed": changed})
            }
            "put_schedule" => {
                client.save_schedule(&to_schedule(&fields["schedule"])).await?;
                json!({})
            }
            "put_schedule_back" => {
                let found = client.schedule(text_in(fields, "name")).await?;
                client.save_schedule(&found.definition).await?;
                json!({})
            }
            "get_schedule" => {
                let found = client.schedule(text_in(fields, "name")).await?;
                json!({"schedule": schedule_json(&found.schedule), "spec": schedule_spec_json(&found)})
            }
            "remove_schedule" => {
                json!({"changed": client.remove_schedule(text_in(fields, "name")).await?})
            }
            _ => return crate::definitions::act(&client, name, fields).await,
        })
    }
}

/// The same task so many times, each with a key of its own if it has one.
fn copies(fields: &Value) -> Vec<cronoq::NewTask> {
    let numbered = |number: u32| {
        let (task, key) = (to_spec(&fields["task"]), text_in(&fields["task"], "key"));
        if key.is_empty() { task } else { task.key(format!("{key}-{number}")) }
    };
    (1..=number_in(fields, "count")).map(numbered).collect()
}

fn chunk_json(chunk: cronoq::Chunk<Payload>) -> Value {
    let position = chunk.position.to_string();
    json!({"value": chunk.value, "position": position, "first": chunk.first, "missed": chunk.missed})
}

fn line_json(line: cronoq::LogLine) -> Value {
    let (level, position) = (line.level.word(), line.position.to_string());
    json!({"text": line.text, "level": level, "position": position, "missed": line.missed})
}

fn handle_json(handle: &TaskHandle) -> Value {
    json!({"task_id": handle.id().to_string(), "duplicate": handle.duplicate()})
}

/// The outcomes in order, with a refusal for each task that no `TaskSpec` can express.
fn outcomes_json(fields: &Value, outcomes: Vec<Result<TaskHandle, Error>>) -> Vec<Value> {
    let to_json = |outcome: &Result<TaskHandle, Error>| match outcome {
        Ok(handle) => handle_json(handle),
        Err(error) => error_json(error),
    };
    let mut all: Vec<Value> = outcomes.iter().map(to_json).collect();
    for (index, task) in list_in(fields, "tasks").iter().enumerate() {
        if let Some(field) = impossible_duration(task) {
            let (kind, family) = ("invalid_field", "invalid_request");
            all.insert(index, json!({"type": kind, "family": family, "message": field}));
        }
    }
    all
}

fn output_json(output: &Payload) -> Value {
    match output.as_bytes() {
        Some(bytes) => {
            let mut fields = json!({});
            sized(&mut fields, "output", bytes);
            fields
        }
        None => json!({"output": output}),
    }
}

fn to_rescheduling(fields: &Value) -> Rescheduling {
    let priority = Priority::from_word(&text_in(fields, "priority"));
    Rescheduling { delay: seconds_in(fields, "delay"), priority, not_before: None }
}
