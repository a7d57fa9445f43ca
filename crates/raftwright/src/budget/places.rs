//! Places for connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, timeout_at};

use super::limits::kept_files;
use super::{Account, Budget, KEPT_FOR_MEMBERS};
use crate::threads::lock;

/// Memory that a stranger's connection may take, with its buffers, its TLS handshake and its charges.
const STRANGER_BYTES: usize = 128 * 1024;

/// Time for which a stranger is not displaced, for each place that strangers have. So a flood displaces at most
/// 1,000 connections a second, and the others wait in the order of their arrival.
const GRACE_PER_PLACE: Duration = Duration::from_millis(1);

/// One machine may have this many times the places that are free.
const MACHINE_SHARE: usize = 16;

/// Permission for one connection to be open.
#[derive(Debug)]
pub struct ConnectionPermit {
    account: Arc<Account>,
    peer: IpAddr,
    number: u64,
    /// Memory of the connection itself.
    bytes: usize,
    is_displaced: watch::Receiver<bool>,
}

/// There is no place for another client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error(
    "too many connections are open: {clients}, and this process may have {files} open files; let clients \
     share connections, or raise the limit (ulimit -n) and the memory for clients"
)]
pub struct ConnectionLimit {
    clients: usize,
    files: usize,
}

/// The open connections, by the machine of their client.
#[derive(Debug, Default)]
pub(super) struct Connections {
    last_number: u64,
    /// Strangers by their numbers, so the oldest comes first.
    strangers: BTreeMap<IpAddr, BTreeMap<u64, Stranger>>,
    clients: BTreeMap<IpAddr, usize>,
    client_count: usize,
    client_bytes: usize,
}

#[derive(Debug)]
struct Stranger {
    since: Instant,
    is_displaced: watch::Sender<bool>,
    _permit: Option<OwnedSemaphorePermit>,
}

/// Returns the number of places for strangers.
pub(super) fn strangers_max(bytes_max: usize, files: usize) -> usize {
    (bytes_max / 8 / STRANGER_BYTES).min(files / 8).clamp(8, 1024)
}

impl Budget {
    /// Returns a stranger's place for a new connection, which itself takes `bytes` of memory. Waits if an older
    /// stranger has to go first. Returns `None` if the process has used up its file descriptors in another way.
    pub async fn admit(
        self: &Arc<Self>,
        socket: &impl AsRawFd,
        peer: IpAddr,
        bytes: usize,
    ) -> Option<ConnectionPermit> {
        // The system assigns the lowest free number, so all lower ones are in use.
        if socket.as_raw_fd() as usize + kept_files(self.files) >= self.files {
            return None;
        }
        let _permit = self.wait_for_stranger_place().await;
        let (sender, is_displaced) = watch::channel(false);
        let mut connections = lock(&self.connections);
        connections.last_number += 1;
        let number = connections.last_number;
        let peer = peer.to_canonical();
        let stranger = Stranger { since: Instant::now(), is_displaced: sender, _permit };
        connections.strangers.entry(peer).or_default().insert(number, stranger);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Some(ConnectionPermit {
            account: Account::new(self, false),
            peer,
            number,
            bytes,
            is_displaced,
        })
    }

    /// Returns the numbers of authenticated connections and of strangers.
    #[must_use]
    pub fn connection_counts(&self) -> (usize, usize) {
        let strangers = self.strangers_max - self.stranger_places.available_permits();
        (lock(&self.connections).client_count, strangers)
    }

    /// Returns the number of files that the process may have open.
    #[must_use]
    pub const fn files(&self) -> usize {
        self.files
    }

    async fn wait_for_stranger_place(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = Arc::clone(&self.stranger_places).try_acquire_owned() {
            return Some(permit);
        }
        // It keeps its position in the queue. The semaphore is never closed.
        let mut permit = Box::pin(Arc::clone(&self.stranger_places).acquire_owned());
        let grace = GRACE_PER_PLACE * self.strangers_max as u32;
        loop {
            let again = lock(&self.connections).displace_stranger(Instant::now(), grace);
            if let Ok(permit) = timeout_at(again, &mut permit).await {
                return permit.ok();
            }
        }
    }
}

impl Connections {
    /// Tells the oldest stranger of the machine with the most of them to go, if its grace is over. Returns the time
    /// of the next attempt.
    fn displace_stranger(&mut self, now: Instant, grace: Duration) -> Instant {
        let crowd = self.strangers.values().max_by_key(|strangers| strangers.len());
        let mut strangers = crowd.into_iter().flat_map(BTreeMap::values);
        match strangers.find(|stranger| !*stranger.is_displaced.borrow()) {
            Some(oldest) if now < oldest.since + grace => return oldest.since + grace,
            Some(oldest) => _ = oldest.is_displaced.send_replace(true),
            None => {}
        }
        now + grace
    }

    fn remove_stranger(&mut self, place: &ConnectionPermit) {
        if let Some(strangers) = self.strangers.get_mut(&place.peer)
            && strangers.remove(&place.number).is_some()
            && strangers.is_empty()
        {
            self.strangers.remove(&place.peer);
        }
    }

    fn remove_client(&mut self, place: &ConnectionPermit) {
        self.client_count -= 1;
        self.client_bytes -= place.bytes;
        if let Some(count) = self.clients.get_mut(&place.peer) {
            *count -= 1;
            if *count == 0 {
                self.clients.remove(&place.peer);
            }
        }
    }

    /// Returns `true` if the connection may get the place of a client. All connections may take half of the memory.
    fn has_room(&self, place: &ConnectionPermit, budget: &Budget) -> bool {
        let kept = kept_files(budget.files) + KEPT_FOR_MEMBERS + budget.strangers_max;
        let files = budget.files.saturating_sub(kept);
        let by_memory =
            (budget.bytes_max / 2).saturating_sub(self.client_bytes) / place.bytes.max(1);
        let free = files.saturating_sub(self.client_count).min(by_memory);
        self.clients.get(&place.peer).copied().unwrap_or(0) < free.saturating_mul(MACHINE_SHARE)
    }
}

impl ConnectionPermit {
    /// Returns the account for the memory of this connection.
    #[must_use]
    pub const fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Gives the connection the place of a client, who has proved who it is. It is never displaced from there.
    ///
    /// # Errors
    /// There is no such place. The connection remains a stranger.
    pub fn authenticate(&self) -> Result<(), ConnectionLimit> {
        if self.account.is_authenticated() {
            return Ok(());
        }
        let budget = &self.account.budget;
        let mut connections = lock(&budget.connections);
        if *self.is_displaced.borrow() || !connections.has_room(self, budget) {
            return Err(ConnectionLimit { clients: connections.client_count, files: budget.files });
        }
        if !self.account.is_authenticated.swap(true, Ordering::Relaxed) {
            connections.remove_stranger(self);
            connections.client_count += 1;
            connections.client_bytes += self.bytes;
            *connections.clients.entry(self.peer).or_default() += 1;
        }
        Ok(())
    }

    /// Completes when the connection must be closed at once, because a newer stranger waits for its place.
    pub async fn displaced(&self) {
        if self.is_displaced.clone().wait_for(|is_displaced| *is_displaced).await.is_err() {
            // It is no stranger any more.
            std::future::pending().await
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let budget = &self.account.budget;
        budget.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        match self.account.is_authenticated() {
            true => lock(&budget.connections).remove_client(self),
            false => lock(&budget.connections).remove_stranger(self),
        }
    }
}
