//! Clients and workers against a bare HTTP/2 peer.

use std::future::poll_fn;

use h2::server::SendResponse;
use prost::bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tonic::codegen::http::{HeaderMap, Response};

use crate::scripted::soon;
use crate::{
    Attempt, Client, ClientOptions, ErrorKind, HandlerError, ListOptions, TaskSearch, WatchOptions,
    Worker, WorkerOptions,
};

type Calls = mpsc::UnboundedReceiver<SendResponse<Bytes>>;

/// An endpoint, and its calls for the test to answer.
async fn listening() -> (String, Calls) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let (sender, calls) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let sender = sender.clone();
            tokio::spawn(async move {
                let mut builder = h2::server::Builder::new();
                builder.max_send_buffer_size(1 << 30);
                let mut peer = builder.handshake(socket).await.unwrap();
                while let Some(Ok((_, call))) = peer.accept().await {
                    let _ = sender.send(call);
                }
            });
        }
    });
    (endpoint, calls)
}

/// A client, and its calls for the test to answer.
async fn connected() -> (Client, Calls) {
    let (endpoint, calls) = listening().await;
    (Client::new(ClientOptions { endpoint, ..Default::default() }).unwrap(), calls)
}

/// Waits and watches survive only errors of the kind `Unavailable`.
#[tokio::test]
async fn a_proxy_without_its_server_is_unavailable() {
    for (http, body, kind) in [
        (502, "<html>", ErrorKind::Unavailable),
        (504, "<html>", ErrorKind::Unavailable),
        (200, "", ErrorKind::Unavailable),
        (200, "\0\0\0\0\x09part", ErrorKind::Unavailable),
        (521, "<html>", ErrorKind::Unavailable),
        (408, "", ErrorKind::Unavailable),
        (503, "", ErrorKind::Unavailable),
        (413, "big", ErrorKind::Internal),
        (200, "\0\0\0\0\x01\x07", ErrorKind::Internal),
        (413, "<html>", ErrorKind::Internal),
        (200, "<html>", ErrorKind::Internal),
    ] {
        let (client, mut calls) = connected().await;
        let answering = async {
            let head = Response::builder().status(http).body(()).unwrap();
            let mut stream = calls.recv().await.unwrap().send_response(head, false).unwrap();
            stream.send_data(body.into(), true).unwrap();
            stream
        };
        let submit = client.submit_task(crate::TaskSpec::new("once", 1));
        let (answer, _stream) = tokio::join!(soon(submit), answering);
        let error = answer.unwrap_err();
        assert_eq!((error.kind(), error.executed()), (kind, None), "{http} {body:?}");
    }
}

/// A retry is repeated only if nothing was executed.
#[tokio::test]
async fn a_call_is_repeated_after_a_404_of_a_proxy_but_not_after_unimplemented() {
    let (client, mut calls) = connected().await;
    let (answer, ()) = tokio::join!(soon(client.retry(1)), unrouted_then_unimplemented(&mut calls));
    assert_eq!(answer.unwrap_err().kind(), ErrorKind::Unsupported);
}

#[tokio::test]
async fn a_worker_outlasts_a_404_of_a_proxy_but_not_unimplemented() {
    let (endpoint, mut calls) = listening().await;
    let mut worker = Worker::new(WorkerOptions { endpoint, ..Default::default() }).unwrap();
    worker.handler("job", |_: Attempt, (): ()| async { Ok::<_, HandlerError>(()) }).unwrap();
    let (end, ()) = tokio::join!(soon(worker.run()), unrouted_then_unimplemented(&mut calls));
    assert!(end.unwrap_err().to_string().contains("too old"));
}

async fn unrouted_then_unimplemented(calls: &mut Calls) {
    for page in ["404 page not found\n", ""] {
        let head = Response::builder().status(404).body(()).unwrap();
        let mut stream = soon(calls.recv()).await.unwrap().send_response(head, false).unwrap();
        stream.send_data(page.into(), true).unwrap();
    }
    let head = Response::builder().header("grpc-status", 12).body(()).unwrap();
    soon(calls.recv()).await.unwrap().send_response(head, true).unwrap();
}

/// Each stream gets its whole window, although the others never give theirs back.
#[tokio::test]
async fn unread_watches_leave_room_for_other_answers() {
    const WINDOW: usize = 4 * 1024 * 1024;
    let (client, mut calls) = connected().await;
    let mut unread = Vec::new();
    for _ in 0..20 {
        let mut watch = client.watch(WatchOptions::default());
        let mut call = tokio::select! {
            call = calls.recv() => call.unwrap(),
            event = watch.next() => panic!("{event:?}"),
        };
        let mut stream = call.send_response(Response::new(()), false).unwrap();
        stream.reserve_capacity(WINDOW);
        while stream.capacity() < WINDOW {
            soon(poll_fn(|context| stream.poll_capacity(context))).await.unwrap().unwrap();
        }
        unread.push((watch, stream));
    }
}

/// Reading in chunks asks again after the end.
#[tokio::test]
async fn listings_and_watches_stay_ended() {
    let (client, _calls) = connected().await;
    client.close();
    let mut watch = client.watch(WatchOptions::default());
    let mut pages = client.search(&TaskSearch::default(), ListOptions::default());
    for has_error in [true, false, false] {
        assert_eq!(watch.next().await.is_some(), has_error);
        assert_eq!(pages.next().await.is_some(), has_error);
    }
}

/// A status that arrived counts, whatever its text quotes; trailers without one are a cut answer.
#[tokio::test]
async fn only_a_missing_status_makes_an_answer_cut_off() {
    for (key, kind) in [("grpc-status", ErrorKind::Internal), ("other", ErrorKind::Unavailable)] {
        let (client, mut calls) = connected().await;
        let answering = async {
            let mut call = calls.recv().await.unwrap();
            let mut stream = call.send_response(Response::new(()), false).unwrap();
            let mut trailers = HeaderMap::new();
            trailers.insert(key, 13.into());
            trailers.insert("grpc-message", "Unexpected EOF decoding stream.".parse().unwrap());
            stream.send_trailers(trailers).unwrap();
            stream
        };
        let submit = client.submit_task(crate::TaskSpec::new("once", 1));
        let (answer, _stream) = tokio::join!(soon(submit), answering);
        let error = answer.unwrap_err();
        assert_eq!((error.kind(), error.executed()), (kind, None), "{key}");
    }
}

/// As from a proxy whose upstream went away.
#[tokio::test]
async fn a_status_counts_after_a_part_of_a_message() {
    let (client, mut calls) = connected().await;
    let answering = async {
        let mut call = calls.recv().await.unwrap();
        let mut stream = call.send_response(Response::new(()), false).unwrap();
        stream.send_data(vec![0, 0, 0, 0, 9, 8].into(), false).unwrap();
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 14.into());
        stream.send_trailers(trailers).unwrap();
        stream
    };
    let submit = client.submit_task(crate::TaskSpec::new("once", 1));
    let (answer, _stream) = tokio::join!(soon(submit), answering);
    let error = answer.unwrap_err();
    assert_eq!((error.kind(), error.executed()), (ErrorKind::Unavailable, None));
}

/// Skips to the next frame of a type, and returns its stream's id.
async fn next_frame(socket: &mut TcpStream, kind: u8) -> [u8; 4] {
    loop {
        let mut head = [0; 9];
        soon(socket.read_exact(&mut head)).await.expect("an open connection");
        let mut body = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        socket.read_exact(&mut body).await.unwrap();
        if head[3] == kind {
            return head[5..].try_into().unwrap();
        }
    }
}

/// The frames are written by hand, since h2 sends no answer once it has read the reset.
#[tokio::test]
async fn late_answers_to_dropped_calls_keep_the_connection() {
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const END_HEADERS: u8 = 4;
    const STATUS_200: u8 = 0x88;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let client = Client::new(ClientOptions { endpoint, ..Default::default() }).unwrap();
    let begin = || {
        let client = client.clone();
        tokio::spawn(async move { client.get(1).await })
    };
    let mut call = begin();
    let mut socket = soon(listener.accept()).await.unwrap().0;
    socket.set_nodelay(true).unwrap();
    let mut preface = [0; 24];
    socket.read_exact(&mut preface).await.unwrap();
    socket.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await.unwrap();
    for _ in 0..1500 {
        let id = next_frame(&mut socket, HEADERS).await;
        call.abort();
        while next_frame(&mut socket, RESET).await != id {}
        let answer = [&[0, 0, 1, HEADERS, END_HEADERS][..], &id, &[STATUS_200]].concat();
        socket.write_all(&answer).await.unwrap();
        call = begin();
    }
}

/// A name's first addresses may drop packets or refuse, and the one that works may be slow.
#[tokio::test(start_paused = true)]
async fn a_silent_address_does_not_hide_the_next() {
    let addresses = [1, 2, 3].map(|port| ([127, 0, 0, 1], port).into());
    let connecting = super::connection::connect_any(addresses, |address| async move {
        match address.port() {
            1 => std::future::pending().await,
            2 => Err(std::io::ErrorKind::ConnectionRefused.into()),
            port => {
                tokio::time::advance(std::time::Duration::from_secs(1)).await;
                Ok(port)
            }
        }
    });
    assert_eq!(soon(connecting).await.unwrap(), 3);
}

/// A name may have an address per replica, and the first may be a standby.
#[tokio::test]
async fn every_address_gets_connections() {
    let mut reached = std::collections::BTreeSet::new();
    for _ in 0..64 {
        let addresses = [1, 2].map(|port| ([127, 0, 0, 1], port).into());
        let connecting = super::connection::connect_any(addresses, async |to| Ok(to.port()));
        reached.insert(connecting.await.unwrap());
    }
    assert_eq!(reached.len(), 2);
}
