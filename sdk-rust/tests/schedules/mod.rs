//! Intervals, bounds, warnings and pages of schedules.

use std::time::{Duration, UNIX_EPOCH};

use cronoq::{NewSchedule, Overlap, PageOptions, Payload, ScheduleSpec, Supersede, TaskSpec};

use crate::Bench;

const MINUTE: Duration = Duration::from_secs(60);

fn schedule(name: &str, cron: &str) -> NewSchedule {
    NewSchedule::cron(name, cron, TaskSpec::new("square", 3))
}

#[tokio::test]
async fn an_interval_keeps_its_bounds() -> cronoq::Result<()> {
    let Some(bench) = Bench::new().await else { return Ok(()) };
    let client = &bench.client;
    let start = UNIX_EPOCH + Duration::from_secs(4_000_000_000);
    // docs: interval
    let every = Duration::from_mins(90);
    let sync = NewSchedule::every("sync", every, TaskSpec::of("sync")).start_at(start);
    client.save_schedule(&sync).await?;

    let changed = client.schedule("sync").await?.definition.end_at(start + 2 * every);
    client.save_schedule(&changed).await?;
    // docs: end
    let instants = [start, start + every, start + 2 * every];
    assert_eq!(client.preview_schedule("sync", 10).await?, instants);
    assert_eq!(client.preview_new_schedule(&changed, 10).await?, instants);
    bench.end().await;
    Ok(())
}

#[tokio::test]
#[allow(deprecated)]
async fn a_schedule_survives_being_read_and_put_back() -> cronoq::Result<()> {
    let Some(bench) = Bench::new().await else { return Ok(()) };
    let (client, end) = (&bench.client, UNIX_EPOCH + Duration::from_secs(4_000_000_000));
    let task = TaskSpec::new("square", 3).sequence("sums").supersede(Supersede::All);
    let saved = NewSchedule::cron("s", "@daily", task).overlap(Overlap::Allow).tz("Asia/Tokyo");
    client.save_schedule(&saved.end_at(end).jitter(MINUTE).both_days(true)).await?;
    let first = client.schedule("s").await?;
    let options = &first.options;
    assert_eq!((options.end_at, options.jitter), (Some(end), Some(MINUTE)));
    assert_eq!(options.sequence.sequence, "sums");

    client.save_schedule(&first.definition).await?;
    let second = client.schedule("s").await?;
    assert_eq!(format!("{:?}", second.definition), format!("{:?}", first.definition));

    let mut spec = ScheduleSpec { cron: "@hourly".into(), ..second.spec };
    spec.template.payload = Payload::new(4);
    client.put_schedule(&spec).await?;
    let third = client.schedule("s").await?;
    assert_eq!((third.spec.cron.as_str(), &third.options), ("@hourly", options));

    // The options are the stored ones, whatever this client has read.
    client.save_schedule(&schedule("s", "@daily").jitter(2 * MINUTE)).await?;
    client.put_schedule(&spec).await?;
    let only_jitter = cronoq::ScheduleOptions::default().jitter(2 * MINUTE);
    assert_eq!(client.schedule("s").await?.options, only_jitter);

    let mut moved = spec.clone();
    moved.template.pool = "other".into();
    let refused = client.put_schedule(&moved).await.unwrap_err();
    assert_eq!(refused.reason(), Some(cronoq::ErrorReason::InvalidField));
    assert_eq!(client.schedule("s").await?.options, only_jitter);

    client.remove_schedule("s").await?;
    client.put_schedule(&spec).await?;
    assert_eq!(client.schedule("s").await?.options, cronoq::ScheduleOptions::default());
    bench.end().await;
    Ok(())
}

#[tokio::test]
async fn a_misleading_expression_is_warned_about() -> cronoq::Result<()> {
    let Some(bench) = Bench::new().await else { return Ok(()) };
    let first_sunday = schedule("s", "1 1 1-7 * */7");
    assert_eq!(bench.client.save_schedule(&first_sunday).await?.len(), 1);
    assert_eq!(bench.client.save_schedule(&first_sunday.both_days(true)).await?, [""; 0]);
    bench.end().await;
    Ok(())
}

#[tokio::test]
async fn schedules_are_searched_page_by_page() -> cronoq::Result<()> {
    let Some(bench) = Bench::new().await else { return Ok(()) };
    for name in ["report-a", "report-b", "report-c", "sweep"] {
        bench.client.save_schedule(&schedule(name, "@daily")).await?;
    }
    let wanted = PageOptions::default().text("REPORT").limit(2);
    let first = bench.client.schedules_page(wanted.clone()).await?;
    let last = bench.client.schedules_page(wanted.after(first.next_after.unwrap())).await?;
    let names: Vec<_> = first.items.iter().chain(&last.items).map(|it| it.name.as_str()).collect();
    assert_eq!((names, last.next_after), (vec!["report-a", "report-b", "report-c"], None));
    bench.end().await;
    Ok(())
}
