//! The signals that stop a worker.
//!
//! tokio never restores a signal's default action. A process that hangs after its drain, for example
//! in an async handler that blocks its thread, would ignore every later signal. So once the last
//! listener has gone after a signal, the next one ends the process.

pub(crate) use platform::StopSignals;

#[cfg(unix)]
mod platform {
    use std::io;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, Mutex, PoisonError};

    use signal_hook::consts::{SIGINT, SIGTERM};
    use signal_hook::flag::register_conditional_default;
    use tokio::signal::unix::{Signal, SignalKind, signal};

    struct Listeners {
        count: usize,
        /// Whether the next signal ends the process; `None` until its action is installed.
        is_fatal: Option<Arc<AtomicBool>>,
    }

    static LISTENERS: Mutex<Listeners> = Mutex::new(Listeners { count: 0, is_fatal: None });

    pub(crate) struct StopSignals {
        terminate: Signal,
        interrupt: Signal,
        was_signalled: bool,
    }

    impl StopSignals {
        pub(crate) fn listen() -> io::Result<Self> {
            let terminate = signal(SignalKind::terminate())?;
            let interrupt = signal(SignalKind::interrupt())?;
            let mut listeners = LISTENERS.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(is_fatal) = &listeners.is_fatal {
                is_fatal.store(false, Ordering::SeqCst);
            } else {
                let is_fatal = listeners.is_fatal.insert(Arc::default());
                register_conditional_default(SIGTERM, Arc::clone(is_fatal))?;
                register_conditional_default(SIGINT, Arc::clone(is_fatal))?;
            }
            listeners.count += 1;
            Ok(Self { terminate, interrupt, was_signalled: false })
        }

        pub(crate) async fn next(&mut self) {
            tokio::select! {
                _ = self.terminate.recv() => {}
                _ = self.interrupt.recv() => {}
            }
            self.was_signalled = true;
        }
    }

    impl Drop for StopSignals {
        fn drop(&mut self) {
            let mut listeners = LISTENERS.lock().unwrap_or_else(PoisonError::into_inner);
            listeners.count -= 1;
            if let Some(is_fatal) = &listeners.is_fatal {
                is_fatal.store(self.was_signalled && listeners.count == 0, Ordering::SeqCst);
            }
        }
    }
}

// Windows applies the default action by itself once nobody listens.
#[cfg(windows)]
mod platform {
    pub(crate) struct StopSignals(tokio::signal::windows::CtrlC);

    impl StopSignals {
        pub(crate) fn listen() -> std::io::Result<Self> {
            tokio::signal::windows::ctrl_c().map(Self)
        }

        pub(crate) async fn next(&mut self) {
            self.0.recv().await;
        }
    }
}
