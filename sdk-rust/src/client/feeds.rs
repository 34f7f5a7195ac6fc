//! The client's calls for logs and live output.

use std::sync::Arc;

use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::feeds::reader::{Chunk, Feed, LogLine};
use crate::spec::TaskRef;

impl Client {
    /// Streams a task's live output until the task has ended, however it did. Goes on through
    /// retries, waits and failovers.
    pub fn follow<T: DeserializeOwned + 'static>(
        &self,
        task: impl Into<TaskRef>,
    ) -> Feed<Chunk<T>> {
        Feed::live(Arc::clone(&self.caller), self.deadline, task.into(), self.poller.follower())
    }

    /// Streams the lines that a task's attempts have logged so far; see [`Feed::follow`].
    pub fn logs(&self, task: impl Into<TaskRef>) -> Feed<LogLine> {
        Feed::log(Arc::clone(&self.caller), self.deadline, task.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::ClientOptions;
    use crate::proto;
    use crate::scripted::{ScriptedServer, refusal, soon};

    #[tokio::test]
    async fn following_outlasts_a_busy_server() {
        let server = ScriptedServer::start().await;
        let busy = refusal(tonic::Code::ResourceExhausted, "too_many_requests");
        server.reply::<proto::FeedPart>("read_feed", Err(busy));
        let ended = proto::TaskStatus::Succeeded.into();
        server.reply("read_feed", Ok(proto::FeedPart { ended, ..Default::default() }));
        let options = ClientOptions { endpoint: server.endpoint(), ..Default::default() };
        let client = Client::new(options).unwrap();
        assert!(soon(client.follow::<String>(1).next()).await.is_none());
        assert_eq!(server.requests::<proto::ReadFeedRequest>("read_feed").len(), 2);
    }

    /// Otherwise a reader that is slower than the handler would never finish.
    #[tokio::test]
    async fn a_read_without_follow_leaves_out_later_lines() {
        let server = ScriptedServer::start().await;
        // The second answer is the log's last line when the read begins.
        for (first, count) in [(1, 2), (3, 1), (3, 2)] {
            let entries = (0..count).map(|_| proto::FeedEntry::default()).collect();
            let entries = prost::Message::encode_to_vec(&proto::FeedEntries { entries }).into();
            let part = proto::FeedPart { attempt: 1, first, count, entries, ..Default::default() };
            server.reply("read_feed", Ok(part));
        }
        let options = ClientOptions { endpoint: server.endpoint(), ..Default::default() };
        let client = Client::new(options).unwrap();
        let mut lines = client.logs(1);
        for number in 1..=3 {
            assert_eq!(soon(lines.next()).await.unwrap().unwrap().position.number, number);
        }
        assert!(soon(lines.next()).await.is_none());
        assert_eq!(server.requests::<proto::ReadFeedRequest>("read_feed")[1].last, 1);
    }
}
