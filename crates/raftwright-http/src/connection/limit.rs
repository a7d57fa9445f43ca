//! Limit on the number of HTTP connections. Some places are reserved for the live page, and some for health
//! checks: programs that take all others must not make a supervisor restart every member.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::Context;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use futures_util::task::AtomicWaker;
use raftwright::LocalUsers;
use raftwright_etcd::{Client, Code, LongStream, Status, refuse};
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;

/// Maximum time until the first request on a connection.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time without any data on a connection. Without this limit, a few idle ones could take
/// all places for good. Event streams send a keep-alive every 15 seconds.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Maximum number of connections that can use everything. It is lower if the process may open few files,
/// because the server itself needs some.
const CONNECTIONS_MAX: usize = 10_000;

/// Number of additional connections for everything except etcd's API.
const RESERVED_FOR_PAGES: usize = 128;

/// Number of additional connections for [`HEALTH`] only.
const RESERVED_FOR_HEALTH: usize = 16;

/// Maximum number of connections without a request, because each takes memory.
const SILENT_MAX: usize = 1024;

pub(crate) const HEALTH: [&str; 3] = ["/livez", "/readyz", "/metrics"];

/// Limit on the number of HTTP connections, shared by all listeners.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    /// Free places for each [`Use`].
    free: [Arc<Semaphore>; 3],
    /// Connections without a request so far, the oldest first.
    silent: Mutex<VecDeque<Weak<ConnectionSlot>>>,
}

/// Requests that are possible on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    Everything,
    /// Everything except etcd's API.
    Pages,
    /// Paths in [`HEALTH`].
    Health,
}

/// One HTTP connection that counts towards the limit.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    allowed: Use,
    has_asked: AtomicBool,
    /// The client should close the connection, because its request was refused.
    is_refused: AtomicBool,
    /// A response is a stream on which nothing may pass for hours.
    has_stream: AtomicBool,
    /// Shared with the requests whose answer may take hours.
    long_requests: Arc<()>,
    /// The connection has to end, because another one needs the place.
    is_given_up: AtomicBool,
    waker: AtomicWaker,
    _permit: Option<OwnedSemaphorePermit>,
}

/// HTTP connection on which a request arrived.
#[derive(Clone, Debug)]
pub(crate) struct RequestConnection {
    slot: Arc<ConnectionSlot>,
    tls_client: Arc<OnceLock<Client>>,
    /// Address of this end.
    own: SocketAddr,
    peer: SocketAddr,
    /// Result of the check of the client's user on this machine.
    local_check: Arc<OnceCell<Result<(), String>>>,
}

impl RequestConnection {
    pub(crate) fn new(
        slot: Arc<ConnectionSlot>,
        tls_client: Arc<OnceLock<Client>>,
        own: SocketAddr,
        peer: SocketAddr,
    ) -> Self {
        Self { slot, tls_client, own, peer, local_check: Arc::default() }
    }

    /// Returns what the TLS handshake proved about the client; `None` without TLS.
    pub(crate) fn tls_client(&self) -> Option<&Client> {
        self.tls_client.get()
    }

    pub(crate) const fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Returns the reason why the client, a process on this machine, does not belong to one of these users.
    pub(crate) async fn refusal_of_local_user(&self, users: &LocalUsers) -> Option<&String> {
        let check = || {
            let (users, own, peer) = (users.clone(), self.own, self.peer);
            let checked = spawn_blocking(move || users.check(own, peer));
            async { checked.await.unwrap_or_else(|error| Err(error.to_string())) }
        };
        self.local_check.get_or_init(check).await.as_ref().err()
    }
}

impl ConnectionSlots {
    /// Creates places for one HTTP address.
    pub(crate) fn for_address() -> Self {
        let files = getrlimit(Resource::Nofile).current.and_then(|files| files.try_into().ok());
        let all = files.map_or(CONNECTIONS_MAX, |files: usize| CONNECTIONS_MAX.min(files / 2));
        Self::new(all, RESERVED_FOR_PAGES, RESERVED_FOR_HEALTH)
    }

    pub(crate) fn new(everything: usize, pages: usize, health: usize) -> Self {
        let free = [everything, pages, health].map(|places| Arc::new(Semaphore::new(places)));
        Self { free, silent: Mutex::default() }
    }

    /// Waits until the limit allows a new HTTP connection. If it is reached, the oldest connection
    /// without a request has to end.
    pub(crate) async fn wait_for_slot(&self) -> Arc<ConnectionSlot> {
        if self.free.iter().all(|places| places.available_permits() == 0) {
            self.close_oldest_without_request();
        }
        let [everything, pages, health] = self.free.clone();
        // The semaphores are never closed. Without a permit there would only be no limit.
        let (permit, allowed) = tokio::select! {
            biased;
            permit = everything.acquire_owned() => (permit.ok(), Use::Everything),
            permit = pages.acquire_owned() => (permit.ok(), Use::Pages),
            permit = health.acquire_owned() => (permit.ok(), Use::Health),
        };
        let slot = Arc::new(ConnectionSlot {
            allowed,
            has_asked: AtomicBool::new(false),
            is_refused: AtomicBool::new(false),
            has_stream: AtomicBool::new(false),
            long_requests: Arc::default(),
            is_given_up: AtomicBool::new(false),
            waker: AtomicWaker::new(),
            _permit: permit,
        });
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        silent.retain(has_no_request);
        silent.push_back(Arc::downgrade(&slot));
        let are_too_many = silent.len() > SILENT_MAX;
        drop(silent);
        if are_too_many {
            self.close_oldest_without_request();
        }
        slot
    }

    fn close_oldest_without_request(&self) {
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(slot) = silent.pop_front() {
            if let Some(slot) = slot.upgrade().filter(|slot| !slot.has_received_request()) {
                slot.is_given_up.store(true, Ordering::Relaxed);
                return slot.waker.wake();
            }
        }
    }
}

fn has_no_request(slot: &Weak<ConnectionSlot>) -> bool {
    slot.upgrade().is_some_and(|slot| !slot.has_received_request())
}

impl ConnectionSlot {
    /// Records that a request has arrived on this HTTP connection.
    pub(crate) fn record_request(&self) {
        self.has_asked.store(true, Ordering::Relaxed);
    }

    /// A connection with a watch may be silent for long, but not one on which a watch was refused.
    fn record_response<B>(&self, response: &Response<B>) {
        if response.extensions().get::<LongStream>().is_some() {
            self.has_stream.store(true, Ordering::Relaxed);
        }
        let is_refused =
            response.headers().get(header::CONNECTION).is_some_and(|value| value == "close");
        self.is_refused.store(is_refused, Ordering::Relaxed);
    }

    /// Returns the maximum time without any data on the connection. HTTP/2 clients ignore the request to close it.
    pub(crate) fn silence_max(&self) -> Duration {
        if self.is_refused.load(Ordering::Relaxed) { REQUEST_TIMEOUT } else { SILENCE_MAX }
    }

    /// Returns `true` if the HTTP connection may be silent for long.
    pub(crate) fn has_stream(&self) -> bool {
        self.has_stream.load(Ordering::Relaxed) || Arc::strong_count(&self.long_requests) > 1
    }

    pub(crate) fn has_received_request(&self) -> bool {
        self.has_asked.load(Ordering::Relaxed)
    }

    /// Returns `true` if the HTTP connection has to end to make room for another one. The task is
    /// woken when that changes.
    pub(crate) fn must_close(&self, context: &Context<'_>) -> bool {
        self.waker.register(context.waker());
        self.is_given_up.load(Ordering::Relaxed)
    }
}

/// Handles an HTTP request. A connection in a place for health checks can only request these, and closes after
/// each.
pub(crate) async fn admit_request<F: Future<Output = Response>>(
    RequestConnection { slot, .. }: &RequestConnection,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    slot.record_request();
    let is_reserved = slot.allowed == Use::Health;
    let mut response = if is_reserved && !HEALTH.contains(&request.uri().path()) {
        Box::pin(refuse_request(request)).await
    } else {
        next(request).await
    };
    if is_reserved {
        close_after(&mut response);
    }
    slot.record_response(&response);
    response
}

/// Handles a request of etcd's API, unless the connection is in a reserved place.
pub(crate) async fn admit_etcd_request<F: Future<Output = Response>>(
    RequestConnection { slot, .. }: &RequestConnection,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    if slot.allowed != Use::Everything {
        return Box::pin(refuse_request(request)).await;
    }
    let is_long = raftwright_etcd::may_take_long(request.uri().path());
    let _long_request = is_long.then(|| Arc::clone(&slot.long_requests));
    next(request).await
}

async fn refuse_request(request: Request) -> Response {
    let what = "not applied: too many connections are open; close some, or ask again";
    let mut response = refuse(request, Status::refusal(Code::Unavailable, what)).await;
    close_after(&mut response);
    response
}

/// Asks the client to close the connection after a response.
pub(crate) fn close_after(response: &mut Response) {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_accepted_stream_may_be_silent_for_long() {
        let slot = ConnectionSlots::new(1, 1, 1).wait_for_slot().await;
        let mut response = Response::new(());
        slot.record_response(&response);
        assert!(!slot.has_stream());
        response.extensions_mut().insert(LongStream);
        slot.record_response(&response);
        assert!(slot.has_stream());
    }

    #[tokio::test]
    async fn a_connection_may_be_silent_while_its_client_waits_for_a_lock() {
        let slot = ConnectionSlots::new(1, 1, 1).wait_for_slot().await;
        let request = Arc::clone(&slot.long_requests);
        assert!(slot.has_stream());
        drop(request);
        assert!(!slot.has_stream());
    }
}
