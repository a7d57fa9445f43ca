//! Conditions that a client sets for a gRPC call in its headers: a time limit, and that there is a leader.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::response::Response;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use tokio::time::timeout;

use crate::LongStream;
use crate::services::Etcd;
use crate::services::auth::login::needs_leader;
use crate::status::Status;
use crate::transport::grpc::{discard_request, error_trailers};

/// Time without a leader after which a stream ends, if its client wants that: three election timeouts of
/// etcd.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the time limit of a call, such as `5S` or `250m`.
fn time_limit(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u32 = number.parse().ok()?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(number)
}

/// Answers a call within the limits that its client sets.
pub(crate) async fn limit_call<F: Future<Output = Result<Response, Status>>>(
    etcd: &Arc<Etcd>,
    headers: &HeaderMap,
    body: Body,
    answer: impl FnOnce(Body) -> F,
) -> Result<Response, Status> {
    let needs_leader = needs_leader(headers);
    if needs_leader && !*etcd.has_leader.borrow() {
        discard_request(body).await;
        return Err(Status::no_leader());
    }
    let response = match time_limit(headers) {
        // The limit may be that of a proxy, and the client may still wait.
        Some(limit) => timeout(limit, answer(body)).await.map_err(|_| Status::timed_out())??,
        None => answer(body).await?,
    };
    Ok(if needs_leader && response.extensions().get::<LongStream>().is_some() {
        response.map(|body| end_without_leader(Arc::clone(etcd), body))
    } else {
        response
    })
}

/// Ends a stream with an error when there is no leader for a while.
fn end_without_leader(etcd: Arc<Etcd>, body: Body) -> Body {
    let lost = Box::pin(wait_without_leader(etcd));
    let frames = stream::unfold(Some((BodyStream::new(body), lost)), async |state| {
        let (mut frames, mut lost) = state?;
        tokio::select! {
            frame = frames.next() => frame.map(|frame| (frame, Some((frames, lost)))),
            () = &mut lost => Some((Ok(error_trailers(&Status::no_leader())), None)),
        }
    });
    Body::new(StreamBody::new(frames))
}

/// Waits until there was no leader for [`LEADER_TIMEOUT`].
async fn wait_without_leader(etcd: Arc<Etcd>) {
    let mut has_leader = etcd.has_leader.subscribe();
    loop {
        // The service keeps the sender, so there is no error.
        drop(has_leader.wait_for(|has_leader| !has_leader).await);
        let found = has_leader.wait_for(|has_leader| *has_leader);
        if timeout(LEADER_TIMEOUT, found).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_limits_have_a_unit() {
        let limit = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().expect("a header"));
            time_limit(&headers)
        };
        assert_eq!(limit("5S"), Some(Duration::from_secs(5)));
        assert_eq!(limit("250m"), Some(Duration::from_millis(250)));
        assert_eq!(["", "S", "5", "5x", "-1S"].map(limit), [None; 5]);
    }
}
