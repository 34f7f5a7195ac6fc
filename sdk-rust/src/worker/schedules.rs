//! The schedules that a worker declares beside its handlers, and puts when it starts.

use std::sync::Arc;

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
    let Err(error) = put_all(&schedules, &options).await else {
        return state.send_modify(|state| state.lacks_schedules = false);
    };
    tracing::error!(%error, "giving up");
    state.send_modify(|state| {
        state.failure.get_or_insert(error);
    });
    // A stopped worker takes no commands.
    let _ = commands.send(Command::Stop(options.drain_timeout));
}

async fn put_all(schedules: &[NewSchedule], options: &WorkerOptions) -> Result<()> {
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
    for spec in schedules {
        loop {
            match client.declare_schedule(spec, &options.pool).await {
                // As the worker itself does, wait for a server however long it takes.
                Err(error) if error.is_unavailable() || error.is_deadline() => {
                    tokio::time::sleep(options.backoff.capped().maximum).await;
                }
                Err(error) => {
                    let text = format!("schedule {:?}: {error}", spec.name);
                    return Err(Error::new(ErrorKind::GaveUp, text).caused_by(error));
                }
                Ok(_) => break,
            }
        }
    }
    client.close();
    Ok(())
}
