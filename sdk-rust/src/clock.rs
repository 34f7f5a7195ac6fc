//! Points in time and bounds on durations.

use std::time::Duration;

use tokio::time::Instant;

/// Time since some fixed instant of a monotonic clock.
pub(crate) type Moment = Duration;

/// For waits, which have no deadline of their own.
pub(crate) const FOREVER: Duration = Duration::from_hours(365 * 24);

/// The instant at which a duration that starts now ends.
pub(crate) fn end_of(time: Duration) -> Instant {
    Instant::now() + time.min(FOREVER)
}
