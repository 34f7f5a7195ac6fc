//! The client's calls for schedules. A pool tells apart schedules with the same name.

use std::time::SystemTime;

use crate::client::Client;
use crate::client::pages::{PageOptions, gathered, page, page_after};
use crate::enums::Overlap;
use crate::errors::{Error, Result};
use crate::outage::{Severity, Tracked};
use crate::proto;
use crate::proto::preview_recurring_request::Schedule;
use crate::schedule::NewSchedule;
use crate::transport::calls::rpc;
use crate::transport::convert::{
    instant_of, maybe_instant, missing, read_schedule, read_schedule_options, read_schedule_spec,
    unix_ns, write_schedule,
};
use crate::transport::versions::explained_error;
use crate::views::{BackfillOutcome, Gathered, Page, ScheduleDetail, ScheduleInfo};

/// Names a schedule; `"name".into()` will do unless shards have schedules of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleRef {
    /// Its name.
    pub name: String,
    /// Its pool.
    pub pool: Option<String>,
}

impl From<&str> for ScheduleRef {
    fn from(name: &str) -> Self {
        Self { name: name.to_owned(), pool: None }
    }
}

impl From<String> for ScheduleRef {
    fn from(name: String) -> Self {
        Self { name, pool: None }
    }
}

fn log_warnings(schedule: &str, warnings: &[String]) {
    for warning in warnings {
        let text = Tracked::new(warning);
        tracing::warn!(schedule, "{text}");
        text.print_if_unread(Severity::Warning, format_args!("schedule {schedule:?}: {warning}"));
    }
}

impl Client {
    /// Creates a schedule, or replaces the one of its name. Logs and returns the server's warnings
    /// about settings that probably do not do what was meant.
    ///
    /// Fails with [`CronInvalid`](crate::ErrorReason::CronInvalid),
    /// [`CronNeverFires`](crate::ErrorReason::CronNeverFires) or
    /// [`ZoneUnknown`](crate::ErrorReason::ZoneUnknown), and with
    /// [`Unsupported`](crate::ErrorKind::Unsupported) if the server is too old for an option.
    pub async fn save_schedule(&self, schedule: &NewSchedule) -> Result<Vec<String>> {
        self.send_schedule(schedule, false, None).await
    }

    /// Saves a worker's schedule: a restart must not resume one that a failure has stopped.
    pub(crate) async fn declare_schedule(
        &self,
        schedule: &NewSchedule,
        worker_pool: &str,
    ) -> Result<Vec<String>> {
        let is_chain = schedule.overlap == Some(Overlap::QueueOnSuccess);
        self.send_schedule(schedule, is_chain, Some(schedule.task.spec.pool == worker_pool)).await
    }

    async fn send_schedule(
        &self,
        schedule: &NewSchedule,
        keep_broken_chain: bool,
        declared: Option<bool>,
    ) -> Result<Vec<String>> {
        let mut request = write_schedule(schedule, self.caller.options.codec.as_ref())?;
        request.keep_broken_chain = keep_broken_chain;
        let kind_defaults = schedule.task.spec.asks_for_kind_defaults();
        if kind_defaults || declared.is_some() {
            let asking = proto::RecurringRequest {
                kind_defaults: Some(kind_defaults),
                declared,
                paused_in_code: declared.map(|_| schedule.paused),
                ..request.clone()
            };
            match self.send_request(asking).await {
                // A server that refuses the flag has no defaults, and would refuse a worker's marks too.
                Err(error) if error.is_unsupported() => {}
                answer => return answer,
            }
        }
        self.send_request(request).await
    }

    /// An older call takes the schedule if every server that has that call knows its fields.
    async fn send_request(&self, request: proto::RecurringRequest) -> Result<Vec<String>> {
        let (name, need, schedule) = ("save_schedule", request.need(), request.name.clone());
        let mut answer = self.ask(name, rpc!(admin, save_recurring), request.clone(), true).await;
        if need.version <= 6 && answer.as_ref().is_err_and(Error::is_unsupported) {
            #[allow(deprecated)]
            let put = self.ask(name, rpc!(admin, put_recurring), request.clone(), true);
            answer = put.await;
        }
        if need.version <= 5 && answer.as_ref().is_err_and(Error::is_unsupported) {
            #[allow(deprecated)]
            let add = self.ask(name, rpc!(admin, add_recurring), request, true);
            answer = add.await.map(|_| proto::PutRecurringResponse::default());
        }
        let warnings = answer.map_err(|error| explained_error(error, need))?.warnings;
        log_warnings(&schedule, &warnings);
        Ok(warnings)
    }

    /// Removes a schedule; its tasks stay. True if it existed.
    pub async fn remove_schedule(&self, schedule: impl Into<ScheduleRef>) -> Result<bool> {
        let ScheduleRef { name, pool } = schedule.into();
        let request = proto::RemoveRecurringRequest { name, pool };
        let answer =
            self.ask("remove_schedule", rpc!(admin, remove_recurring), request, true).await?;
        Ok(answer.removed)
    }

    /// Returns all schedules.
    pub async fn schedules(&self) -> Result<Gathered<ScheduleInfo>> {
        let first = proto::PageRequest::default();
        let paged = self.ask("schedules", rpc!(admin, list_recurring_page), first, true).await;
        #[allow(deprecated)]
        let mut answer = match paged {
            Err(error) if error.is_unsupported() => {
                self.ask("schedules", rpc!(admin, list_recurring), proto::Empty {}, true).await?
            }
            answer => answer?,
        };
        let mut all = gathered(answer.schedules, read_schedule, answer.unavailable_shards);
        while let Some(request) = page_after(answer.next_after) {
            answer = self.ask("schedules", rpc!(admin, list_recurring_page), request, true).await?;
            all.append(gathered(answer.schedules, read_schedule, answer.unavailable_shards));
        }
        Ok(all)
    }

    /// Returns one page of the schedules, by name.
    pub async fn schedules_page(&self, wanted: PageOptions) -> Result<Page<ScheduleInfo>> {
        let answer =
            self.ask("schedules", rpc!(admin, list_recurring_page), wanted.0, true).await?;
        Ok(page(answer.schedules, read_schedule, answer.next_after, answer.unavailable_shards))
    }

    /// Returns all that is known about one schedule.
    pub async fn schedule(&self, schedule: impl Into<ScheduleRef>) -> Result<ScheduleDetail> {
        let ScheduleRef { name, pool } = schedule.into();
        let request = proto::GetRecurringRequest { name, pool };
        let answer = self.ask("schedule", rpc!(admin, get_recurring), request, true).await?;
        let spec = answer.spec.unwrap_or_default();
        let (options, spec) = (read_schedule_options(&spec), read_schedule_spec(spec));
        #[allow(deprecated)]
        Ok(ScheduleDetail {
            schedule: read_schedule(answer.info.ok_or_else(|| missing("the schedule"))?),
            definition: NewSchedule::joined(spec.clone(), options.clone()),
            options,
            spec,
            skipped: answer.skipped,
            chain_broken: answer.chain_broken,
        })
    }

    /// Pauses a schedule; idempotent.
    pub async fn pause_schedule(&self, schedule: impl Into<ScheduleRef>) -> Result<()> {
        self.set_paused(schedule.into(), true).await
    }

    /// Resumes a paused schedule.
    pub async fn resume_schedule(&self, schedule: impl Into<ScheduleRef>) -> Result<()> {
        self.set_paused(schedule.into(), false).await
    }

    async fn set_paused(&self, schedule: ScheduleRef, paused: bool) -> Result<()> {
        let ScheduleRef { name, pool } = schedule;
        let request = proto::PauseRecurringRequest { name, paused, pool, repair_chain: false };
        self.ask("pause_schedule", rpc!(admin, pause_recurring), request, true).await?;
        Ok(())
    }

    /// Makes an occurrence now and returns its task's id. Not retried if its outcome is unknown.
    pub async fn trigger_schedule(&self, schedule: impl Into<ScheduleRef>) -> Result<u64> {
        let ScheduleRef { name, pool } = schedule.into();
        let request = proto::TriggerRecurringRequest { name, pool };
        let answer =
            self.ask("trigger_schedule", rpc!(admin, trigger_recurring), request, false).await?;
        Ok(answer.task_id)
    }

    /// Makes the occurrences of a past range that have no task. Not retried if its outcome is
    /// unknown. With `dry_run` it only counts them.
    pub async fn backfill_schedule(
        &self,
        schedule: impl Into<ScheduleRef>,
        start: SystemTime,
        end: SystemTime,
        dry_run: bool,
    ) -> Result<BackfillOutcome> {
        let ScheduleRef { name, pool } = schedule.into();
        let request = proto::BackfillRecurringRequest {
            name: name.clone(),
            from_unix_ns: unix_ns(start)?,
            to_unix_ns: unix_ns(end)?,
            pool,
            dry_run,
        };
        let answer = self
            .ask("backfill_schedule", rpc!(admin, backfill_recurring), request, dry_run)
            .await?;
        log_warnings(&name, &answer.warnings);
        Ok(BackfillOutcome { created: answer.created, next_at: maybe_instant(answer.next_unix_ns) })
    }

    /// Returns the next `count` instants of a schedule, at most 100.
    pub async fn preview_schedule(
        &self,
        schedule: impl Into<ScheduleRef>,
        count: u32,
    ) -> Result<Vec<SystemTime>> {
        let ScheduleRef { name, pool } = schedule.into();
        self.preview(Schedule::Name(name), pool, count).await
    }

    /// Returns the next `count` instants of a schedule that need not be there, at most 100.
    pub async fn preview_new_schedule(
        &self,
        schedule: &NewSchedule,
        count: u32,
    ) -> Result<Vec<SystemTime>> {
        let request = write_schedule(schedule, self.caller.options.codec.as_ref())?;
        self.preview(Schedule::Spec(request), None, count).await
    }

    async fn preview(
        &self,
        schedule: Schedule,
        pool: Option<String>,
        count: u32,
    ) -> Result<Vec<SystemTime>> {
        let request = proto::PreviewRecurringRequest { count, pool, schedule: Some(schedule) };
        let answer =
            self.ask("preview_schedule", rpc!(admin, preview_recurring), request, true).await?;
        Ok(answer.at_unix_ns.into_iter().map(instant_of).collect())
    }
}
