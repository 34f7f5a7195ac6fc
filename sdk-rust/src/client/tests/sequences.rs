//! The order of sequenced submits, and servers that lack sequences.

use futures_util::future::join;

use super::*;
use crate::proto::SubmitMode;
use crate::{NewSchedule, Priority, TaskSearch};

fn chat(key: &str) -> NewTask {
    TaskSpec::of("reply").key(key).sequence("chat")
}

/// Scripts one answer of `SubmitTasks`: for each task its id, or the reason of its refusal.
fn answer(server: &ScriptedServer, outcomes: &[Result<u64, &str>]) {
    let mut response = proto::SubmitColumnsResponse::default();
    for (index, outcome) in (0..).zip(outcomes) {
        response.ids.push(outcome.unwrap_or(0));
        if let Err(reason) = outcome {
            let status = Some(status_message(Code::FailedPrecondition, reason, "refused"));
            response.errors.push(proto::SubmitError { index, status });
        }
    }
    server.reply("submit_tasks", Ok(response));
}

/// The mode and the keys of each request so far.
fn sent(server: &ScriptedServer) -> Vec<(SubmitMode, String)> {
    let requests = server.requests::<proto::SubmitTasksRequest>("submit_tasks");
    requests.iter().map(|request| (request.mode(), request.keys.concat())).collect()
}

fn ids(outcomes: &[Result<TaskHandle>]) -> Vec<Option<u64>> {
    outcomes.iter().map(|outcome| outcome.as_ref().ok().map(TaskHandle::id)).collect()
}

#[tokio::test]
async fn resends_go_before_later_requests() {
    let server = ScriptedServer::start().await;
    let unavailable = refusal(Code::Unavailable, "store_unavailable");
    server.reply::<proto::SubmitColumnsResponse>("submit_tasks", Err(unavailable));
    answer(&server, &[Ok(1), Err("queue_full"), Err("predecessor_refused")]);
    answer(&server, &[Ok(2)]);
    answer(&server, &[Ok(3)]);
    answer(&server, &[Err("invalid_field"), Err("predecessor_refused")]);
    answer(&server, &[Ok(4)]);
    let client = Client::new(ClientOptions { max_tasks_per_batch: 3, ..options(&server) }).unwrap();
    let outcomes = soon(client.submit_tasks(["a", "b", "c", "d", "e"].map(chat))).await;
    assert_eq!(ids(&outcomes), [Some(1), Some(2), Some(3), None, Some(4)]);
    let (many, one) = (SubmitMode::Many, SubmitMode::One);
    let expected =
        [(many, "abc"), (many, "abc"), (one, "b"), (many, "c"), (many, "de"), (many, "e")];
    assert_eq!(sent(&server), expected.map(|(mode, keys)| (mode, keys.to_owned())));
}

#[tokio::test]
async fn a_stuck_sequence_holds_up_no_other_task() {
    let server = ScriptedServer::start().await;
    answer(&server, &[Err("shard_unavailable"), Err("predecessor_refused")]);
    server.reply("submit_many", Ok(admitted([7])));
    let year = Duration::from_hours(365 * 24);
    let backoff = Backoff { initial: year, maximum: year };
    let client = Client::new(ClientOptions { backoff, ..options(&server) }).unwrap();
    let other = async {
        while sent(&server).is_empty() {
            tokio::task::yield_now().await;
        }
        client.submit_task(TaskSpec::of("other")).await
    };
    tokio::select! {
        _ = join(client.submit_task(chat("a")), client.submit_task(chat("b"))) => panic!("admitted"),
        handle = soon(other) => assert_eq!(handle.unwrap().id(), 7),
    }
}

#[tokio::test]
async fn an_old_server_gets_only_tasks_without_a_sequence() {
    let server = ScriptedServer::start().await;
    server.reply("submit_many", Ok(admitted([1, 2])));
    server.reply("list_tasks", Ok(proto::ListTasksResponse::default()));
    let client = client_of(&server);
    let outcomes =
        soon(client.submit_tasks([TaskSpec::of("k").into(), chat("a"), TaskSpec::of("k").into()]))
            .await;
    assert_eq!(ids(&outcomes), [Some(1), None, Some(2)]);
    let schedule = NewSchedule::cron("s", "@daily", chat(""));
    let listed = client.search(&TaskSearch::default().sequence("chat"), ListOptions::default());
    for error in [
        outcomes[1].clone().unwrap_err(),
        soon(client.submit_tasks_atomically([chat("a"), chat("b")])).await.unwrap_err(),
        soon(client.save_schedule(&schedule)).await.unwrap_err(),
        soon(listed.collect()).await.unwrap_err(),
    ] {
        assert_eq!(error.reason(), Some(ErrorReason::Unsupported));
    }
    assert_eq!(server.requests::<proto::SubmitBatchRequest>("submit_batch"), []);
    assert_eq!(server.requests::<proto::RecurringRequest>("put_recurring"), []);

    answer(&server, &[Ok(3)]); // It has been upgraded.
    assert_eq!(soon(client.submit_task(chat("a"))).await.unwrap().id(), 3);
}

#[tokio::test]
async fn only_what_differs_goes_in_columns() {
    let server = ScriptedServer::start().await;
    answer(&server, &[Ok(1), Ok(2), Ok(3)]);
    let task = || TaskSpec::of("k").tenant("shop");
    let tasks = [
        task().tag("n", "1").delay(Duration::from_secs(2)),
        task().priority(Priority::Low),
        task().tag("n", "3").delay(Duration::ZERO),
    ];
    soon(client_of(&server).submit_tasks_atomically(tasks)).await.unwrap();
    let request = server.requests::<proto::SubmitTasksRequest>("submit_tasks").remove(0);
    let shared = proto::TaskSpec { kind: "k".into(), tenant: "shop".into(), ..Default::default() };
    let (names, values) = (vec!["n".into(); 2], vec!["1".into(), "3".into()]);
    let expected = proto::SubmitTasksRequest {
        mode: SubmitMode::Batch.into(),
        templates: vec![shared.clone(), proto::TaskSpec { delay_s: Some(0.0), ..shared }],
        template_indexes: vec![0, 0, 1],
        payloads: vec![Vec::new().into(); 3],
        priorities: vec![0, Priority::Low.number(), 0],
        tags: Some(proto::MapColumn { counts: vec![1, 0, 1], names, values }),
        delays_s: vec![2.0, 0.0, 0.0],
        kind_defaults: vec![true],
        ..Default::default()
    };
    assert_eq!(request, expected);
}

#[tokio::test]
async fn resends_after_a_refusal_start_small() {
    let server = ScriptedServer::start().await;
    let mut refusals = vec![Err("predecessor_refused"); 101];
    refusals[0] = Err("queue_full");
    answer(&server, &refusals);
    for ids in [1..2, 2..34, 34..98, 98..102] {
        answer(&server, &ids.map(Ok).collect::<Vec<_>>());
    }
    let outcomes = soon(client_of(&server).submit_tasks(vec![chat(""); 101])).await;
    assert_eq!(ids(&outcomes), (1..102).map(Some).collect::<Vec<_>>());
}

/// A dropped list gives up its tasks one by one, while another thread may be sending them.
#[tokio::test]
async fn a_half_dropped_list_leaves_no_gap() {
    let server = ScriptedServer::start().await;
    answer(&server, &[Ok(1)]);
    let client = client_of(&server);
    let mut group = crate::client::coalesce::TaskGroup::default();
    let [first, mut second] = ["a", "b"].map(|key| {
        client.submits.add(&mut group, &chat(key).hold_on_failure(true), client.ends_at()).unwrap()
    });
    group.seal();
    group.flush().await;
    drop(first);
    soon(second.admitted()).await.unwrap_err();
    assert_eq!(sent(&server), []);
}
