//! Uses the Rust SDK of release 0.3.0. Frozen: see ../test_programs.py.

use std::sync::Arc;
use std::time::Duration;

use cronoq::*;

fn price(_: Attempt, (count, cents): (u32, String)) -> Result<u32, HandlerError> {
    Ok(count * cents.parse::<u32>()?)
}

async fn total(attempt: Attempt, (): ()) -> Result<u32> {
    attempt.progress("adding", 0.5)?;
    let mut sum = 0;
    for parent in attempt.parents() {
        sum += attempt.output::<u32>(*parent).await?;
    }
    Ok(sum)
}

async fn echo(attempt: Attempt, text: String) -> Result<String, HandlerError> {
    attempt.until_cancelled(tokio::task::yield_now()).await?;
    match text.as_str() {
        "again" if attempt.number() == 1 => {
            Err(HandlerError::retry_after(Duration::from_millis(1), "later"))
        }
        "failed" => Err(HandlerError::permanent("no")),
        "cancelled" => Err(HandlerError::cancel("no")),
        "broken" => Err(std::io::Error::other("no").into()),
        _ => Ok(text),
    }
}

async fn run_tasks(client: &Client) -> Result<()> {
    let second = Duration::from_secs(1);
    let retry = RetryPolicy {
        max_attempts: 5,
        initial_backoff: second,
        multiplier: 2.0,
        max_backoff: second,
        jitter: false,
    };
    let spec = TaskSpec {
        priority: Some(Priority::High),
        tags: [("t".into(), "1".into())].into(),
        resources: [("db".into(), 1)].into(),
        tenant: "shop".into(),
        timeout: Some(30 * second),
        retry: Some(retry),
        ..TaskSpec::new("price", (2, "50")).key("a")
    };
    let task = client.submit(spec).await?;
    assert_eq!(task.result::<u32>().await?, 100);
    assert!(client.submit(TaskSpec::of("price").key("a")).await?.duplicate());
    assert_eq!(client.with_deadline(30 * second).get("a").await?.max_attempts, 5);
    assert_eq!(client.detail(task.id()).await?.task.tags["t"], "1");
    let deps = vec![task.id().into(), Dep { target: "b".into(), cond: EdgeCond::OnComplete }];
    let specs =
        [TaskSpec { deps, ..TaskSpec::of("total") }, TaskSpec::new("price", (1, "5")).key("b")];
    let batch = client.submit_batch(specs).await?;
    let results = client.wait_many(batch.iter().map(TaskHandle::id)).await?;
    assert_eq!(client.decode::<u32>(&results[0])?, 105);
    for text in ["again".to_owned(), "é".repeat(500)] {
        let handle = client.submit(TaskSpec::new("echo", text.clone()).key(new_key())).await?;
        assert_eq!(handle.result::<String>().await?, text);
    }
    for (text, status) in [
        ("failed", TaskStatus::Failed),
        ("cancelled", TaskStatus::Cancelled),
        ("broken", TaskStatus::DeadLettered),
    ] {
        let result = client.submit(TaskSpec::new("echo", text)).await?.result::<String>().await;
        assert_eq!(result.unwrap_err().task_failure().unwrap().status, status);
    }
    let mut events = client.watch(WatchOptions { ids: vec![task.id()], ..Default::default() });
    assert_eq!(events.next().await.unwrap()?.status, TaskStatus::Succeeded);
    Ok(())
}

async fn operate(client: &Client) -> Result<()> {
    let specs = ["idle", "no"].map(|pool| TaskSpec { pool: pool.into(), ..TaskSpec::of("x") });
    let mut many = client.submit_many(specs).await;
    assert_eq!(many.remove(1).unwrap_err().reason(), Some(ErrorReason::PoolUnknown));
    let idle = many.remove(0)?.id();
    assert!(client.wait_within(idle, Duration::from_millis(10)).await.unwrap_err().is_deadline());
    let wanted = TaskFilter { pools: vec!["idle".into()], ..Default::default() };
    assert_eq!(client.list(&wanted, ListOptions::default()).collect().await?[0].id, idle);
    assert!(client.cancel(idle).await? && client.retry(idle).await?);
    let options = BulkOptions { limit: 0, after: 0, dry_run: false };
    assert_eq!(client.bulk(BulkAction::Cancel, &wanted, options).await?.changed, 1);
    assert!(client.delete(idle).await?);
    assert_eq!(client.get(idle).await.unwrap_err().kind(), ErrorKind::NotFound);
    let schedule = ScheduleSpec {
        name: "s".into(),
        cron: "0 3 29 2 *".into(),
        tz: "Europe/Berlin".into(),
        overlap: Some(Overlap::Allow),
        template: TaskSpec::new("echo", "tick"),
        ..Default::default()
    };
    client.put_schedule(&schedule).await?;
    assert_eq!(client.preview_schedule("s", 2).await?.len(), 2);
    assert_eq!(client.result::<String>(client.trigger_schedule("s").await?).await?, "tick");
    client.pause_schedule("s").await?;
    assert!(client.schedule("s").await?.schedule.paused);
    client.resume_schedule("s").await?;
    assert!(!client.schedules().await?.items[0].paused);
    assert!(client.remove_schedule("s").await?);
    client.pause_pool("idle").await?;
    assert!(client.pools().await?.items[1].paused);
    client.resume_pool("idle").await?;
    let size = ResourceSize { permits: Some(5), rate: None, burst: None };
    assert_eq!(client.set_resource("db", size).await?.permits, 5);
    assert_eq!(client.workers().await?.items[0].slots, 4);
    assert_eq!(client.snapshot().await?.totals.dead_lettered, 1);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let endpoint = std::env::var("CRONOQ_ENDPOINT").unwrap();
    let token = std::env::var("CRONOQ_TOKEN").ok();
    let zlib = ZlibTransform { min_bytes: 64, max_bytes: 1 << 20 };
    let codec: Arc<dyn Codec> =
        Arc::new(TransformingCodec::new(MsgpackCodec, vec![Arc::new(zlib)]));
    let mut worker = Worker::new(WorkerOptions {
        endpoint: endpoint.clone(),
        token: token.clone(),
        codec: codec.clone(),
        slots: 4,
        ..Default::default()
    })?;
    worker.handler_blocking("price", price)?.handler("total", total)?.default_handler(echo)?;
    worker.start()?;
    worker.wait_ready().await?;
    let client = Client::new(ClientOptions { endpoint, token, codec, ..Default::default() })?;
    run_tasks(&client).await?;
    operate(&client).await?;
    let () = worker.stop().await;
    client.close();
    println!("done");
    Ok(())
}
