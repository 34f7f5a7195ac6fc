//! What a worker declares when it registers, and its one warning if that fails (WP-97).

use prost::Message;

use crate::kinds::KindSpec;
use crate::options::MESSAGE_ROOM;
use crate::outage::{Severity, Tracked};
use crate::proto;

const DECLARATIONS_SINCE: u32 = 8;

/// The declarations of one start of a worker.
#[derive(Default)]
pub(crate) struct Declarations {
    messages: Vec<proto::KindDeclaration>,
    schedules: Vec<proto::RecurringRequest>,
    problems: Vec<String>,
    has_registered: bool,
    has_warned: bool,
}

impl Declarations {
    pub(crate) fn new(
        kinds: &[KindSpec],
        schedules: &[proto::RecurringRequest],
        pool: &str,
    ) -> Self {
        let mut made = Self { schedules: schedules.to_vec(), ..Self::default() };
        for kind in kinds.iter().filter(|kind| kind.is_of_pool(pool)) {
            match kind.write() {
                Ok(message) => made.messages.push(message),
                Err(error) => made.problems.push(format!("kind {:?}: {error}", kind.name)),
            }
        }
        made
    }

    /// Adds the declarations to the first message of a stream.
    pub(crate) fn added_to(&self, mut first: proto::WorkerMessage) -> proto::WorkerMessage {
        if let Some(proto::worker_message::Message::Register(register)) = &mut first.message {
            register.declarations.clone_from(&self.messages);
            register.schedule_declarations.clone_from(&self.schedules);
            register.reconnect = self.has_registered;
        }
        first
    }

    /// Takes the server's acceptance of the worker.
    pub(crate) fn registered(&mut self, answer: &proto::Registered) {
        self.has_registered = true;
        if self.has_warned {
            return;
        }
        for refused in &answer.refused_declarations {
            self.problems.push(format!("kind {:?}: {}", refused.name, refused.message));
        }
        if !self.messages.is_empty() && answer.protocol_version < DECLARATIONS_SINCE {
            self.problems.push(self.for_all("the server is too old to store kinds"));
        }
        self.has_warned = !self.problems.is_empty();
        if self.has_warned {
            let reason = self.problems.join("; ");
            let text = Tracked::new(
                "declaring failed, so other programs' tasks may lack this worker's options",
            );
            tracing::warn!(reason, "{text}");
            text.print_if_unread(Severity::Warning, format_args!("{text}: {reason}"));
        }
    }

    /// A stream ended before `Registered` as one does whose first message is too large.
    pub(crate) fn exhausted(&mut self) {
        let size: usize = self.messages.iter().map(Message::encoded_len).sum();
        let schedules_size: usize = self.schedules.iter().map(Message::encoded_len).sum();
        // Every server takes smaller ones.
        if schedules_size > 0 && size + schedules_size > MESSAGE_ROOM {
            self.problems
                .push("the schedules exceed the message limit, and are not restored".into());
            self.schedules.clear();
        } else if size > MESSAGE_ROOM {
            let problem = format!("the declarations ({size} bytes) exceed the message limit");
            self.problems.push(self.for_all(&problem));
            self.messages.clear();
        }
    }

    /// Adds the kinds' names to a problem that concerns them all.
    fn for_all(&self, problem: &str) -> String {
        let names: Vec<_> = self.messages.iter().map(|message| message.name.as_str()).collect();
        format!("{problem} (not declared: {})", names.join(", "))
    }
}
