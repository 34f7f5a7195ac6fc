//! Reports a call that a proxy cut off or could not forward as UNAVAILABLE.
//!
//! tonic reads an error page as a message, and hyper hides some stream resets. Above the HTTP layer
//! both look like an answer that cannot be decoded, which no retry would mend.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::TryFutureExt;
use futures_util::future::MapOk;
use hyper::body::Frame;
use prost::bytes::Bytes;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};
use tower::Service;

const STATUS_KEY: &str = "grpc-status";
/// Marks the status that stands for a 404. tonic rebuilds a status from headers, so it is one.
const UNROUTED_KEY: &str = "cronoq-unrouted";
const NO_ROUTE: &str =
    "a proxy or web server answered HTTP 404: it has no route to a cronoq server at this endpoint";

/// A channel whose answers may come from a proxy.
pub(crate) struct Proxied<S>(pub(crate) S);

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for Proxied<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = MapOk<S::Future, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(checked)
    }
}

fn checked(response: Response<Body>) -> Response<Body> {
    if response.headers().contains_key(STATUS_KEY) {
        return response;
    }
    match response.status().as_u16() {
        200 => response.map(|body| Body::new(EndsWithStatus { body, has_status: false })),
        // As while a server restarts. tonic would call it UNIMPLEMENTED, the sign of an old server.
        404 => {
            let mut status = Status::unavailable(NO_ROUTE);
            status.metadata_mut().insert(UNROUTED_KEY, 1.into());
            status.into_http()
        }
        408 | 429 | 500..=599 => {
            Status::unavailable(format!("a proxy answered {}", response.status())).into_http()
        }
        _ => response,
    }
}

/// True for the status that stands for a plain HTTP 404: no server saw the call.
pub(super) fn is_unrouted(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.metadata().contains_key(UNROUTED_KEY)
}

/// A body that fails if it ends without a gRPC status.
struct EndsWithStatus {
    body: Body,
    has_status: bool,
}

impl hyper::body::Body for EndsWithStatus {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()?;
        let trailers = frame.as_ref().and_then(Frame::trailers_ref);
        self.has_status |= trailers.is_some_and(|trailers| trailers.contains_key(STATUS_KEY));
        if !self.has_status && frame.as_ref().is_none_or(Frame::is_trailers) {
            return Poll::Ready(Some(Err(Status::unavailable("the answer was cut off"))));
        }
        // After a part of a message, tonic would replace the status by INTERNAL.
        if let Some(status) = trailers.and_then(Status::from_header_map)
            && status.code() != Code::Ok
        {
            return Poll::Ready(Some(Err(status)));
        }
        Poll::Ready(frame.map(Ok))
    }
}
