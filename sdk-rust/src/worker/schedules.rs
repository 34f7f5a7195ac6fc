//! The schedules that a worker declares beside its handlers, and puts when it starts.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::sync::{mpsc, watch};

use crate::client::Client;
use crate::errors::{Error, ErrorKind, Result};
use crate::options::ClientOptions;
use crate::schedule::NewSchedule;
use crate::worker::options::WorkerOptions;
use crate::worker::run::{Command, State};

/// Puts the schedules, and stops the worker if one is refused.
pub(super) async fn declare(
    schedules: Vec<NewSchedule>,
    options: Arc<WorkerOptions>,
    state: watch::Sender<State>,
    commands: mpsc::UnboundedSender<Command>,
) {
    let ready = || state.send_modify(|state| state.lacks_schedules = false);
    let Err(error) = put_all(&schedules, &options, ready).await else { return };
    tracing::error!(%error, "giving up");
    state.send_modify(|state| {
        state.failure.get_or_insert(error);
    });
    // A stopped worker takes no commands.
    let _ = commands.send(Command::Stop(options.drain_timeout));
}

/// Calls `ready` once only the schedules of missing shards are left.
async fn put_all(
    schedules: &[NewSchedule],
    options: &WorkerOptions,
    ready: impl FnOnce(),
) -> Result<()> {
    let client = Client::new(ClientOptions {
        endpoint: options.endpoint.clone(),
        token: options.token.clone(),
        tls: options.tls.clone(),
        backoff: options.backoff,
        connect_timeout: options.connect_timeout,
        keepalive: options.keepalive,
        codec: Arc::clone(&options.codec),
        max_message_bytes: options.max_message_bytes,
        ..ClientOptions::default()
    })?;
    let client = &client;
    let mut late = Vec::new();
    for spec in schedules {
        let (schedule, pool) = (&spec.name, &spec.task.spec.pool);
        let put = until_available(options, move || client.declare_schedule(spec, &options.pool));
        if *pool != options.pool && is_cut_off(client, options, pool).await {
            tracing::warn!(%schedule, %pool, "a schedule is saved once its pool is available");
            late.push(async move {
                if let Err(error) = put.await {
                    tracing::error!(%schedule, %error, "a schedule is not saved");
                }
            });
        } else if let Err(error) = put.await {
            let text = format!("schedule {schedule:?}: {error}");
            return Err(Error::new(ErrorKind::GaveUp, text).caused_by(error));
        }
    }
    ready();
    join_all(late).await;
    client.close();
    Ok(())
}

/// Whether a shard is known to be down, and no other one has the pool.
async fn is_cut_off(client: &Client, options: &WorkerOptions, pool: &str) -> bool {
    until_available(options, || client.pools()).await.is_ok_and(|found| {
        !found.unavailable_shards.is_empty() && found.items.iter().all(|one| one.name != pool)
    })
}

/// Waits for a server however long it takes, as the worker itself does.
async fn until_available<T, F: Future<Output = Result<T>>>(
    options: &WorkerOptions,
    call: impl Fn() -> F,
) -> Result<T> {
    loop {
        match call().await {
            Err(error) if error.is_unavailable() || error.is_deadline() => {}
            answer => return answer,
        }
        tokio::time::sleep(options.backoff.capped().maximum).await;
    }
}
