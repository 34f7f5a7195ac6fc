//! Uses what commit dea2698 added to the Rust SDK. Frozen: see ../test_programs.py.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use cronoq::*;

static CHARGES: AtomicU32 = AtomicU32::new(0);

async fn order(attempt: Attempt, item: String) -> Result<String, HandlerError> {
    let charge = || async {
        CHARGES.fetch_add(1, Ordering::Relaxed);
        attempt.log("charging");
        Ok(format!("paid {item}"))
    };
    let receipt: String = attempt.step("charge", charge).await?;
    let decline = || async { Err::<u32, _>(HandlerError::permanent("declined")) };
    let Err(JournalError::StepFailed(message)) = attempt.step("coupon", decline).await else {
        panic!("the step did not fail");
    };
    assert_eq!(message, "declined");
    attempt.sleep("nap", Duration::from_millis(1)).await?;
    let early: Wait<String> = attempt.receive("address").named("early").timeout(Duration::ZERO);
    assert_eq!(early.await, Err(JournalError::ReceiveTimeout("address".to_owned())));
    let nothing: Wait<String> = attempt.subtask(TaskSpec::new("ship", "")).named("nothing");
    let Err(JournalError::SubtaskFailed(failure)) = nothing.await else {
        panic!("the subtask did not fail");
    };
    assert_eq!(failure.status, TaskStatus::Failed);
    let address: String = attempt.receive("paid").await?;
    let label: Wait<String> = attempt.subtask(TaskSpec::new("ship", address));
    let (label, ()) = label.and(attempt.sleep_until("until", UNIX_EPOCH)).await?;
    attempt.all(["a", "b"].map(|name| attempt.sleep(name, Duration::ZERO))).await?;
    attempt.log_at(LogLevel::Error, "shipped");
    attempt.emit(label).await?;
    Ok(receipt)
}

fn ship(attempt: Attempt, address: String) -> Result<String, HandlerError> {
    if address.is_empty() {
        return Err(HandlerError::permanent("no address"));
    }
    let label = attempt.step_blocking("print", || Ok(address.to_uppercase()))?;
    attempt.sleep("dry", Duration::ZERO).blocking()?;
    attempt.emit_blocking("printed")?;
    Ok(label)
}

async fn report(attempt: Attempt, (): ()) -> Result<bool> {
    Ok(attempt.parent_result(attempt.parents()[0]).await?.status == TaskStatus::Succeeded)
}

async fn run_order(client: &Client) -> Result<()> {
    let task = client.submit(TaskSpec::new("order", "tea")).await?;
    assert!(client.signal_with_id(&task, "paid", "dock 4", "once").await?);
    assert_eq!(task.result::<String>().await?, "paid tea");
    assert_eq!(CHARGES.load(Ordering::Relaxed), 1);
    let refused = client.signal(&task, "paid", "again").await.unwrap_err();
    assert_eq!(refused.reason(), Some(ErrorReason::TaskEnded));
    assert_eq!(client.follow::<String>(&task).next().await.unwrap()?.value, "DOCK 4");
    assert_eq!(client.logs(&task).next().await.unwrap()?.text, "charging");
    assert_eq!(client.logs(&task).last(1).next().await.unwrap()?.text, "shipped");
    let entries = client.detail(&task).await?.entries;
    let coupon = entries.into_iter().find(|entry| entry.name == "coupon").unwrap();
    assert_eq!((coupon.kind, coupon.state), (EntryKind::Step, EntryState::Failed));
    let child = TaskSpec { deps: vec![task.id().into()], ..TaskSpec::of("report") };
    assert!(client.submit(child).await?.result::<bool>().await?);
    // Without `..`, so that a new field shows as a break.
    let filter = TaskFilter {
        pools: vec![],
        statuses: vec![TaskStatus::Failed],
        kinds: vec![],
        keys: vec![],
        tags: Default::default(),
        tenants: vec![],
        schedule: String::new(),
    };
    let wanted = TaskSearch::from(filter).text("no address");
    assert_eq!(client.bulk_delete(&wanted, BulkOptions::default()).await?.changed, 1);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let endpoint = std::env::var("CRONOQ_ENDPOINT").unwrap();
    let token = std::env::var("CRONOQ_TOKEN").ok();
    let mut worker = Worker::new(WorkerOptions {
        endpoint: endpoint.clone(),
        token: token.clone(),
        slots: 4,
        ..Default::default()
    })?;
    worker.handler("order", order)?.handler_blocking("ship", ship)?.handler("report", report)?;
    worker.start()?;
    let client = Client::new(ClientOptions { endpoint, token, ..Default::default() })?;
    run_order(&client).await?;
    worker.stop().await;
    client.close();
    assert!(outbox_text(&TaskSpec::new("order", "tea"))?.contains("\"order\""));
    println!("done");
    Ok(())
}
