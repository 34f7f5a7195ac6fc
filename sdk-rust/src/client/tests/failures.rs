//! What a client reports and repeats at limits and on closing connections.

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::*;

/// Answers the first request of a connection with a GOAWAY.
async fn go_away(socket: &mut TcpStream, last_stream: u8) {
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const END_OF_DATA: [u8; 2] = [0, 1];
    socket.write_all(&SETTINGS).await.unwrap();
    socket.read_exact(&mut [0; 24]).await.unwrap();
    let mut head = [0; 9];
    while head[3..5] != END_OF_DATA {
        socket.read_exact(&mut head).await.unwrap();
        let length = u16::from_be_bytes([head[1], head[2]]);
        socket.read_exact(&mut vec![0; length.into()]).await.unwrap();
    }
    socket.write_all(&[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, last_stream, 0, 0, 0, 0]).await.unwrap();
    socket.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_keyless_submit_is_repeated_only_if_goaway_left_it_unprocessed() {
    for (last_stream, is_repeated) in [(0, true), (1, false)] {
        let server = ScriptedServer::start().await;
        server.reply("submit_many", Ok(admitted([1])));
        let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (endpoint, backend) = (front.local_addr().unwrap().to_string(), server.address);
        tokio::spawn(async move {
            let mut first = front.accept().await.unwrap().0;
            go_away(&mut first, last_stream).await;
            let mut second = front.accept().await.unwrap().0;
            let mut backend = TcpStream::connect(backend).await.unwrap();
            tokio::io::copy_bidirectional(&mut second, &mut backend).await
        });
        let client = Client::new(ClientOptions { endpoint, ..options(&server) }).unwrap();
        let outcome = soon(client.submit_task(TaskSpec::of("k"))).await;
        assert_eq!(outcome.is_ok(), is_repeated, "{outcome:?}");
    }
}

#[test]
fn a_call_notices_a_close_that_arrived_while_its_runtime_stood_still() {
    let background = tokio::runtime::Runtime::new().unwrap();
    let server = background.block_on(ScriptedServer::start());
    let front = background.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let (endpoint, backend) = (front.local_addr().unwrap().to_string(), server.address);
    let front = Arc::new(front);
    let own = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = Client::new(ClientOptions { endpoint, ..options(&server) }).unwrap();
    for _ in 0..2 {
        let front = Arc::clone(&front);
        let relay = background.spawn(async move {
            let mut near = front.accept().await.unwrap().0;
            let mut far = TcpStream::connect(backend).await.unwrap();
            tokio::io::copy_bidirectional(&mut near, &mut far).await
        });
        server.reply::<proto::SubmitBatchResponse>("submit_batch", Err(Status::not_found("here")));
        let call = async { soon(client.submit_tasks_atomically([TaskSpec::of("k")])).await };
        assert_eq!(own.block_on(call).unwrap_err().kind(), ErrorKind::NotFound);
        relay.abort();
        background.block_on(relay).unwrap_err();
    }
}

#[tokio::test]
async fn a_request_over_the_servers_limit_fails_only_the_large_task() {
    let server = ScriptedServer::start().await;
    let too_large = || Status::resource_exhausted("Received message larger than max (9 vs. 8)");
    server.reply::<proto::SubmitManyResponse>("submit_many", Err(too_large()));
    server.reply::<proto::SubmitResponse>("submit", Err(too_large()));
    server.reply("submit", Ok(proto::SubmitResponse { id: 1, ..Default::default() }));
    let outcomes = soon(client_of(&server).submit_tasks(["a", "b"].map(TaskSpec::of))).await;
    let errors = outcomes.into_iter().filter_map(Result::err).map(|error| error.reason());
    assert_eq!(errors.collect::<Vec<_>>(), [Some(ErrorReason::TooLarge)]);
}

#[tokio::test]
async fn the_largest_durations_are_usable() {
    let server = ScriptedServer::start().await;
    server.reply("submit_many", Ok(admitted([1])));
    let keepalive = crate::Keepalive { interval: Duration::MAX, timeout: Duration::MAX };
    let patient = ClientOptions { keepalive, deadline: Duration::MAX / 4, ..options(&server) };
    soon(Client::new(patient).unwrap().submit_task(TaskSpec::of("k"))).await.unwrap();
}

#[tokio::test]
async fn every_watched_event_has_a_cursor() {
    let server = ScriptedServer::start().await;
    let event =
        proto::StatusEvent { id: 1, status: TaskStatus::Failed.number(), ..Default::default() };
    let batch = proto::StatusEvents { events: vec![event; 2], cursor: "after".into() };
    server.reply("watch_batches", Ok(endless(vec![batch])));
    let resumed = WatchOptions { after_cursor: "before".into(), ..Default::default() };
    let mut watch = client_of(&server).watch(resumed);
    for cursor in ["before", "after"] {
        assert_eq!(soon(watch.next()).await.unwrap().unwrap().cursor, cursor.as_bytes());
    }
}

#[tokio::test]
async fn listings_follow_their_pages_and_count_what_is_left_out() {
    let server = ScriptedServer::start().await;
    let workers = |next_after: &str| proto::ListWorkersResponse {
        workers: vec![proto::WorkerInfo {
            known_kinds: vec!["k".to_owned()],
            outage: "status 503".to_owned(),
            prefetch: 8,
            ahead: 3,
            ..Default::default()
        }],
        unavailable_shards: vec!["b".to_owned()],
        next_after: next_after.to_owned(),
    };
    server.reply("list_workers_page", Ok(workers("1")));
    server.reply("list_workers_page", Ok(workers("2")));
    server.reply("list_workers_page", Ok(workers("")));
    for (method, next_after) in [("list_recurring_page", "a"), ("list_recurring_page", "")] {
        let (schedules, next_after) =
            (vec![proto::RecurringInfo::default()], next_after.to_owned());
        server.reply(
            method,
            Ok(proto::ListRecurringResponse { schedules, next_after, ..Default::default() }),
        );
    }
    server.reply(
        "list_resources",
        Ok(proto::ListResourcesResponse { values_omitted: 9, ..Default::default() }),
    );
    let client = client_of(&server);
    let listed = soon(client.workers()).await.unwrap();
    assert_eq!((listed.len(), listed.unavailable_shards.len()), (3, 1));
    assert_eq!(listed[0].outage, "status 503");
    assert_eq!(listed[0].known_kinds, ["k"]);
    assert_eq!((listed[0].prefetch, listed[0].ahead), (8, 3));
    assert_eq!(server.requests::<proto::PageRequest>("list_workers_page")[2].after, "2");
    assert_eq!(soon(client.schedules()).await.unwrap().len(), 2);
    assert_eq!(soon(client.resources()).await.unwrap().omitted, 9);
}

#[tokio::test]
async fn a_redrive_from_an_empty_name_is_no_plain_redrive() {
    let server = ScriptedServer::start().await;
    let options =
        crate::RedriveOptions { from: crate::RedriveFrom::Entry(String::new()), dry_run: false };
    let error = soon(client_of(&server).redrive(1, options)).await.unwrap_err();
    assert_eq!(error.reason(), Some(ErrorReason::InvalidField));
}
