//! Intervals, bounds, warnings and pages of schedules.

use std::time::{Duration, UNIX_EPOCH};

use cronoq::{PageOptions, ScheduleOptions, ScheduleSpec, TaskSpec};

use crate::Bench;

fn schedule(name: &str, cron: &str) -> ScheduleSpec {
    let template = TaskSpec::new("square", 3);
    ScheduleSpec { name: name.into(), cron: cron.into(), template, ..Default::default() }
}

#[tokio::test]
async fn an_interval_keeps_its_bounds() -> cronoq::Result<()> {
    let Some(bench) = Bench::new().await else { return Ok(()) };
    let client = &bench.client;
    let start = UNIX_EPOCH + Duration::from_secs(4_000_000_000);
    // docs: interval
    let template = TaskSpec::of("sync");
    let spec = ScheduleSpec { name: "sync".into(), template, ..Default::default() };
    let every = Duration::from_secs(90 * 60);
    let options = ScheduleOptions::default().every(every).start_at(start).end_at(start + 2 * every);
    client.put_schedule_with(&spec, &options).await?;
    // docs: end
    assert_eq!(client.schedule("sync").await?.options, options);
    let instants = client.preview_schedule_with(&spec, &options, 10).await?;
    assert_eq!(instants, [start, start + every, start + 2 * every]);
    let options = options.jitter(Duration::from_secs(60));
    client.put_schedule_with(&spec, &options).await?;
    assert_eq!(client.schedule("sync").await?.options, options);
    bench.end().await;
    Ok(())
}

#[tokio::test]
async fn a_misleading_expression_is_warned_about() -> cronoq::Result<()> {
    let Some(bench) = Bench::new().await else { return Ok(()) };
    let (first_sunday, options) = (schedule("s", "1 1 1-7 * */7"), ScheduleOptions::default());
    assert_eq!(bench.client.put_schedule_with(&first_sunday, &options).await?.len(), 1);
    assert!(
        bench.client.put_schedule_with(&first_sunday, &options.both_days(true)).await?.is_empty()
    );
    bench.end().await;
    Ok(())
}

#[tokio::test]
async fn schedules_are_searched_page_by_page() -> cronoq::Result<()> {
    let Some(bench) = Bench::new().await else { return Ok(()) };
    for name in ["report-a", "report-b", "report-c", "sweep"] {
        bench.client.put_schedule(&schedule(name, "@daily")).await?;
    }
    let wanted = PageOptions::default().text("REPORT").limit(2);
    let first = bench.client.schedules_page(wanted.clone()).await?;
    let last = bench.client.schedules_page(wanted.after(first.next_after.unwrap())).await?;
    let names: Vec<_> = first.items.iter().chain(&last.items).map(|it| it.name.as_str()).collect();
    assert_eq!((names, last.next_after), (vec!["report-a", "report-b", "report-c"], None));
    bench.end().await;
    Ok(())
}
