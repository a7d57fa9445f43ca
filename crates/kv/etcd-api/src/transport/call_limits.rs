//! Enforces the conditions that a client can set in the headers of a gRPC call: a timeout, and the
//! requirement that the cluster has a leader.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName};
use futures_util::{Stream, StreamExt, stream};
use raftwright_handlers::status::Status;
use tokio::time::timeout;

use crate::services::Etcd;
use crate::services::health::Phase;
use crate::transport::streams::Responses;

/// How long a call that requires a leader waits for one. This is long enough for a leadership
/// transfer.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(200);

/// If the client requires a leader, its stream is closed after this long without one. The value
/// equals three of etcd's election timeouts.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Parses the `grpc-timeout` header, whose value is a number and a unit, such as `5S` or `250m`.
fn time_limit(headers: &HeaderMap) -> Option<Duration> {
    static NAME: HeaderName = HeaderName::from_static("grpc-timeout");
    let text = headers.get(&NAME)?.to_str().ok()?;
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

/// Runs a call until the client's timeout. The client then gets an error, because a proxy may have set
/// the header and the client may still be waiting.
///
/// The call is borrowed, because this future would otherwise contain two copies of it.
pub(super) async fn within_time_limit<T>(
    headers: &HeaderMap,
    call: Pin<&mut impl Future<Output = Result<T, Status>>>,
) -> Result<T, Status> {
    match time_limit(headers) {
        Some(limit) => timeout(limit, call).await.map_err(|_| Status::timed_out())?,
        None => call.await,
    }
}

/// Waits briefly until this member has a leader and is serving. Otherwise fails with etcd's
/// `no leader` error.
pub(super) async fn check_leader(etcd: &Etcd) -> Result<(), Status> {
    let mut is_serving = etcd.is_serving.subscribe();
    let found = timeout(HANDOVER_TIMEOUT, is_serving.wait_for(|is_serving| *is_serving)).await;
    match found {
        Ok(_) => Ok(()),
        Err(_) if etcd.handlers.is_current() => Err(Status::no_leader()),
        // That error cancels a watch for good. etcd accepts no call before it has had a leader.
        Err(_) => Err(Status::starting()),
    }
}

/// Wraps a response stream so that it finishes after its first error.
///
/// The wrapper also produces an error of its own when this server shuts down or is removed from the
/// cluster. If `needs_leader` is set, it does the same when the server has been unable to serve for
/// [`LEADER_TIMEOUT`].
pub(super) fn limit_stream(
    etcd: Arc<Etcd>,
    needs_leader: bool,
    responses: impl Stream<Item = Responses> + Send + 'static,
) -> impl Stream<Item = Responses> + Send {
    let end = async move {
        tokio::select! {
            () = etcd.wait_for_phase(|phase| phase != Phase::Open) => Status::stopped(),
            () = wait_without_leader(&etcd), if needs_leader => Status::no_leader(),
        }
    };
    stream::try_unfold((responses.boxed(), Box::pin(end)), async |(mut responses, mut end)| {
        let next = tokio::select! {
            biased;
            status = &mut end => return Err(status),
            next = responses.next() => next.transpose()?,
        };
        Ok(next.map(|next| (next, (responses, end))))
    })
}

/// Completes once this member has been unable to serve for [`LEADER_TIMEOUT`] without interruption.
async fn wait_without_leader(etcd: &Etcd) {
    let mut is_serving = etcd.is_serving.subscribe();
    loop {
        // `wait_for` cannot fail, because `etcd` owns the sender.
        drop(is_serving.wait_for(|is_serving| !is_serving).await);
        let found = is_serving.wait_for(|is_serving| *is_serving);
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
