//! Permits for connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, timeout_at};

use super::limits::reserved_files;
use super::{Account, Budget, KEPT_FOR_MEMBERS};
use crate::threads::lock;

/// Memory that an unauthenticated connection may take, with its buffers, its TLS handshake and its charges.
const UNAUTHENTICATED_BYTES: usize = 128 * 1024;

/// Time for which an unauthenticated connection is not displaced, for each permit of that kind. So a flood
/// displaces at most 1,000 connections a second, and the others wait in the order of their arrival.
const GRACE_PER_PERMIT: Duration = Duration::from_millis(1);

/// One machine may have this many times the permits that are free.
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

/// There is no permit for another client.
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
    /// Unauthenticated connections by their numbers, so the oldest comes first.
    unauthenticated: BTreeMap<IpAddr, BTreeMap<u64, Unauthenticated>>,
    clients: BTreeMap<IpAddr, usize>,
    client_count: usize,
    client_bytes: usize,
}

#[derive(Debug)]
struct Unauthenticated {
    since: Instant,
    is_displaced: watch::Sender<bool>,
    _permit: Option<OwnedSemaphorePermit>,
}

/// Returns the number of permits for unauthenticated connections.
pub(super) fn unauthenticated_max(bytes_max: usize, files: usize) -> usize {
    (bytes_max / 8 / UNAUTHENTICATED_BYTES).min(files / 8).clamp(8, 1024)
}

impl Budget {
    /// Returns a permit for a new connection, which itself takes `bytes` of memory. Waits if an older
    /// unauthenticated one has to go first. Returns `None` if the process has used up its file descriptors in
    /// another way.
    pub async fn admit(
        self: &Arc<Self>,
        socket: &impl AsRawFd,
        peer: IpAddr,
        bytes: usize,
    ) -> Option<ConnectionPermit> {
        // The system assigns the lowest free number, so all lower ones are in use.
        if socket.as_raw_fd() as usize + reserved_files(self.files) >= self.files {
            return None;
        }
        let _permit = self.wait_for_permit().await;

        let (sender, is_displaced) = watch::channel(false);
        let mut connections = lock(&self.connections);
        connections.last_number += 1;
        let number = connections.last_number;
        let peer = peer.to_canonical();
        let unauthenticated =
            Unauthenticated { since: Instant::now(), is_displaced: sender, _permit };
        connections.unauthenticated.entry(peer).or_default().insert(number, unauthenticated);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Some(ConnectionPermit {
            account: Account::new(self, false),
            peer,
            number,
            bytes,
            is_displaced,
        })
    }

    /// Returns the numbers of authenticated and of unauthenticated connections.
    #[must_use]
    pub fn connection_counts(&self) -> (usize, usize) {
        let unauthenticated =
            self.unauthenticated_max - self.unauthenticated_permits.available_permits();
        (lock(&self.connections).client_count, unauthenticated)
    }

    /// Returns the number of files that the process may have open.
    #[must_use]
    pub const fn files(&self) -> usize {
        self.files
    }

    async fn wait_for_permit(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = Arc::clone(&self.unauthenticated_permits).try_acquire_owned() {
            return Some(permit);
        }
        // Reuse one future across timeouts, to keep its place in the queue. The semaphore is never
        // closed.
        let mut permit = Box::pin(Arc::clone(&self.unauthenticated_permits).acquire_owned());
        let grace = GRACE_PER_PERMIT * self.unauthenticated_max as u32;
        loop {
            let retry_at = lock(&self.connections).displace_oldest(Instant::now(), grace);
            if let Ok(permit) = timeout_at(retry_at, &mut permit).await {
                return permit.ok();
            }
        }
    }
}

impl Connections {
    /// Displaces the oldest unauthenticated connection of the machine with the most of them, if its grace is over.
    /// Returns the time of the next attempt.
    fn displace_oldest(&mut self, now: Instant, grace: Duration) -> Instant {
        let busiest = self.unauthenticated.values().max_by_key(|of_machine| of_machine.len());
        let mut by_age = busiest.into_iter().flat_map(BTreeMap::values);
        if let Some(oldest) = by_age.find(|connection| !*connection.is_displaced.borrow()) {
            if now < oldest.since + grace {
                return oldest.since + grace;
            }
            oldest.is_displaced.send_replace(true);
        }
        now + grace
    }

    fn remove_unauthenticated(&mut self, permit: &ConnectionPermit) {
        let Some(of_machine) = self.unauthenticated.get_mut(&permit.peer) else { return };
        of_machine.remove(&permit.number);
        if of_machine.is_empty() {
            self.unauthenticated.remove(&permit.peer);
        }
    }

    fn remove_client(&mut self, permit: &ConnectionPermit) {
        self.client_count -= 1;
        self.client_bytes -= permit.bytes;
        if let Some(count) = self.clients.get_mut(&permit.peer) {
            *count -= 1;
            if *count == 0 {
                self.clients.remove(&permit.peer);
            }
        }
    }

    /// Returns `true` if the connection may get the permit of a client. All connections may take half of the memory.
    fn has_room(&self, permit: &ConnectionPermit, budget: &Budget) -> bool {
        let unavailable_files =
            reserved_files(budget.files) + KEPT_FOR_MEMBERS + budget.unauthenticated_max;
        let files = budget.files.saturating_sub(unavailable_files);
        let by_memory =
            (budget.bytes_max / 2).saturating_sub(self.client_bytes) / permit.bytes.max(1);
        let free = files.saturating_sub(self.client_count).min(by_memory);
        self.clients.get(&permit.peer).copied().unwrap_or(0) < free.saturating_mul(MACHINE_SHARE)
    }
}

impl ConnectionPermit {
    /// Returns the account for the memory of this connection.
    #[must_use]
    pub const fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Gives the connection the permit of a client, who has proved who it is. It is then never displaced.
    ///
    /// # Errors
    /// There is no such permit. The connection remains unauthenticated.
    pub fn authenticate(&self) -> Result<(), ConnectionLimit> {
        if self.account.is_authenticated() {
            return Ok(());
        }
        let budget = &self.account.budget;
        let mut connections = lock(&budget.connections);
        if *self.is_displaced.borrow() || !connections.has_room(self, budget) {
            return Err(ConnectionLimit { clients: connections.client_count, files: budget.files });
        }
        // Another thread may have authenticated the connection before this one got the lock.
        if !self.account.is_authenticated.swap(true, Ordering::Relaxed) {
            connections.remove_unauthenticated(self);
            connections.client_count += 1;
            connections.client_bytes += self.bytes;
            *connections.clients.entry(self.peer).or_default() += 1;
        }
        Ok(())
    }

    /// Completes when the connection must be closed at once, because a newer one waits for its permit.
    pub async fn displaced(&self) {
        if self.is_displaced.clone().wait_for(|is_displaced| *is_displaced).await.is_err() {
            // The sender was dropped on authentication, so this connection is never displaced.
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
            false => lock(&budget.connections).remove_unauthenticated(self),
        }
    }
}
