//! Conditions that a client sets for a gRPC call in its headers: a time limit, and that there is a leader.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::{Stream, StreamExt, stream};
use tokio::time::timeout;

use crate::services::Etcd;
use crate::services::health::Phase;
use crate::status::Status;
use crate::transport::streams::Responses;

/// Time for which a call that requires a leader waits for one: enough for a leader that hands over.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(200);

/// Time without a leader after which a stream ends, if its client wants that: three election timeouts of
/// etcd.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the time limit of a call, such as `5S` or `250m`.
pub(super) fn time_limit(headers: &HeaderMap) -> Option<Duration> {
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

/// Checks that this member can serve a call that requires a leader.
pub(super) async fn check_leader(etcd: &Etcd) -> Result<(), Status> {
    let mut is_serving = etcd.is_serving.subscribe();
    let found = timeout(HANDOVER_TIMEOUT, is_serving.wait_for(|is_serving| *is_serving)).await;
    found.map(drop).map_err(|_| Status::no_leader())
}

/// Ends a stream after its first error. That comes when this server stops or is removed, and with `needs_leader`
/// when it cannot serve for a while.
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
    stream::unfold(Some((responses.boxed(), Box::pin(end))), async |state| {
        let (mut responses, mut end) = state?;
        let next = tokio::select! {
            biased;
            status = &mut end => Err(status),
            next = responses.next() => next?,
        };
        let rest = next.is_ok().then_some((responses, end));
        Some((next, rest))
    })
}

/// Waits until this member could not serve for [`LEADER_TIMEOUT`].
async fn wait_without_leader(etcd: &Etcd) {
    let mut is_serving = etcd.is_serving.subscribe();
    loop {
        // The service keeps the sender, so there is no error.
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
