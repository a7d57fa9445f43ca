//! Admission control for connections.
//!
//! Clients must not use up the file descriptors that the log and the other members need, and idle
//! connections that never authenticate must not lock out real clients. For example, with a limit of
//! 1,024 open files and 128 MiB of client memory, the descriptors are divided as follows:
//!
//! ```text
//! 128  reserved for the log, snapshots and the state machine's files
//!  64  reserved for connections from other members
//! 128  unauthenticated connections
//! 704  authenticated clients, of which one IP address can take at most 663
//! ```
//!
//! A new connection starts out unauthenticated. A crowd of clients may take a while to log in, so
//! unauthenticated connections may also borrow half of the permits that authenticated clients leave
//! free. If there is still no room, a new connection displaces the oldest unauthenticated connection
//! of the IP address that has the most, once its grace period is over. After authenticating, a
//! connection is never displaced.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftwright_log::reserved_descriptors;
use raftwright_protocol::report::host::{Host, Resource, WINDOW_MS};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::memory::GUARANTEED_BYTES;
use super::{Account, Budget, KEPT_FOR_MEMBERS};
use crate::threads::lock;

/// Memory assumed for each unauthenticated connection, in bytes, including its buffers, its TLS
/// handshake and its charges.
const UNAUTHENTICATED_BYTES: usize = 128 * 1024;

/// An unauthenticated connection cannot be displaced during a grace period, which is this duration
/// times the number of unauthenticated connections.
///
/// A flood can therefore displace at most 1,000 connections per second. Further connections wait in
/// arrival order.
const GRACE_PER_PERMIT: Duration = Duration::from_millis(1);

/// The shortest grace period. Clients that connect together would otherwise displace each other
/// before their first requests arrive.
const GRACE_MIN: Duration = Duration::from_millis(300);

/// The shortest grace period for an IP address that has authenticated clients. Its connections are
/// probably a crowd that is logging in. A flood must not get this much time, because all new
/// connections wait behind it.
const CROWD_GRACE_MIN: Duration = Duration::from_secs(2);

/// An IP address gets another client permit only if it holds fewer than `MACHINE_SHARE * free`
/// permits, where `free` is the number of free permits. This keeps one machine from taking them
/// all.
const MACHINE_SHARE: usize = 16;

/// Allows one connection to stay open. Dropping the permit releases its share of the budget.
#[derive(Debug)]
pub struct ConnectionPermit {
    account: Arc<Account>,
    peer: IpAddr,
    number: u64,
    /// Fixed memory overhead of the connection, in bytes.
    bytes: usize,
    is_displaced: watch::Receiver<bool>,
}

/// The error returned when no permit is available for another client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error(
    "too many connections: {clients} are open, and this process is limited to {files} open files; \
     let clients share connections, or raise the file limit (ulimit -n) and the memory for clients"
)]
pub struct ConnectionLimit {
    clients: usize,
    files: usize,
}

/// The open connections, grouped by the client's IP address.
#[derive(Debug, Default)]
pub(super) struct Connections {
    last_number: u64,
    /// Unauthenticated connections, keyed by a sequence number so that the oldest comes first.
    unauthenticated: BTreeMap<IpAddr, BTreeMap<u64, Unauthenticated>>,
    unauthenticated_count: usize,
    /// Number of authenticated connections from each IP address.
    clients: BTreeMap<IpAddr, usize>,
    client_count: usize,
    client_bytes: usize,
    /// When a connection was last rejected for lack of descriptors or memory.
    rejected_at: Option<Instant>,
}

#[derive(Debug)]
struct Unauthenticated {
    since: Instant,
    is_displaced: watch::Sender<bool>,
}

/// Returns the size of the pool of permits for unauthenticated connections.
pub(super) fn unauthenticated_max(bytes_max: usize, files: usize) -> usize {
    (bytes_max / 8 / UNAUTHENTICATED_BYTES).min(files / 8).clamp(8, 1024)
}

impl Budget {
    /// Returns a permit for a newly accepted connection from `peer`. `bytes` is the fixed memory
    /// overhead of the connection.
    ///
    /// If all permits for unauthenticated connections are taken, this displaces an older connection
    /// and waits for it to close. Returns `None` if the process is so short of file descriptors
    /// that the socket occupies a reserved one. The caller must then close the socket.
    pub async fn admit(
        self: &Arc<Self>,
        socket: &impl AsRawFd,
        peer: IpAddr,
        bytes: usize,
    ) -> Option<ConnectionPermit> {
        // The OS assigns the lowest free descriptor, so all lower descriptors are in use.
        if socket.as_raw_fd() as usize + reserved_descriptors(self.files) >= self.files {
            lock(&self.connections).rejected_at = Some(Instant::now());
            return None;
        }
        let _guard = self.admission.lock().await;
        self.wait_for_room().await;

        let (sender, is_displaced) = watch::channel(false);
        let mut connections = lock(&self.connections);
        connections.last_number += 1;
        let number = connections.last_number;
        let peer = peer.to_canonical();
        let unauthenticated = Unauthenticated { since: Instant::now(), is_displaced: sender };
        connections.unauthenticated_count += 1;
        connections.unauthenticated.entry(peer).or_default().insert(number, unauthenticated);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Some(ConnectionPermit {
            account: Account::new(self, false, GUARANTEED_BYTES),
            peer,
            number,
            bytes,
            is_displaced,
        })
    }

    /// Returns the number of open connections as `(authenticated, unauthenticated)`.
    #[must_use]
    pub fn connection_counts(&self) -> (usize, usize) {
        let connections = lock(&self.connections);
        (connections.client_count, connections.unauthenticated_count)
    }

    /// Records in `host` how close the clients are to the connection limit.
    pub fn describe(&self, host: &mut Host) {
        let Connections { client_count, client_bytes, rejected_at, .. } = *lock(&self.connections);
        let average_bytes = client_bytes.checked_div(client_count).unwrap_or(0);
        let max = self.client_files().min(self.bytes_max / 2 / average_bytes.max(1));
        host.connections = Some(Resource { used: client_count as u64, max: max as u64 });
        host.rejects_connections =
            rejected_at.is_some_and(|at| at.elapsed() < Duration::from_millis(WINDOW_MS));
    }

    /// Returns the number of descriptors that authenticated clients may use.
    fn client_files(&self) -> usize {
        let unavailable =
            reserved_descriptors(self.files) + KEPT_FOR_MEMBERS + self.unauthenticated_max;
        self.files.saturating_sub(unavailable)
    }

    /// Returns the limit on open files that this budget is based on.
    #[must_use]
    pub const fn files(&self) -> usize {
        self.files
    }

    /// Displaces connections until there is room for another unauthenticated one.
    async fn wait_for_room(&self) {
        loop {
            let has_more_room = self.has_more_room.notified();
            let retry_at = {
                let mut connections = lock(&self.connections);
                if connections.has_unauthenticated_room(self) {
                    return;
                }
                connections.displace_oldest(Instant::now())
            };
            // The loop checks again in either case.
            let _notified = timeout_at(retry_at, has_more_room).await;
        }
    }
}

impl Connections {
    /// Finds the IP address with the most unauthenticated connections, and displaces its oldest
    /// connection if that connection's grace period is over. Returns when to try again.
    fn displace_oldest(&mut self, now: Instant) -> Instant {
        let busiest = self.unauthenticated.iter().max_by_key(|(_, of_machine)| of_machine.len());
        let is_crowd = busiest.is_some_and(|(peer, _)| self.clients.contains_key(peer));
        let grace = GRACE_PER_PERMIT * self.unauthenticated_count as u32;
        let grace = grace.max(if is_crowd { CROWD_GRACE_MIN } else { GRACE_MIN });
        let mut by_age = busiest.into_iter().flat_map(|(_, of_machine)| of_machine.values());
        if let Some(oldest) = by_age.find(|connection| !*connection.is_displaced.borrow()) {
            if now < oldest.since + grace {
                return oldest.since + grace;
            }
            oldest.is_displaced.send_replace(true);
        }
        now + grace
    }

    /// Returns `true` if another unauthenticated connection may be opened.
    fn has_unauthenticated_room(&self, budget: &Budget) -> bool {
        let free_bytes = (budget.bytes_max / 2).saturating_sub(self.client_bytes);
        let free_files = budget.client_files().saturating_sub(self.client_count);
        let borrowed = (free_bytes / UNAUTHENTICATED_BYTES).min(free_files / 2);
        self.unauthenticated_count < budget.unauthenticated_max + borrowed
    }

    fn remove_unauthenticated(&mut self, permit: &ConnectionPermit) {
        self.unauthenticated_count -= 1;
        permit.account.budget.has_more_room.notify_waiters();
        let Some(of_machine) = self.unauthenticated.get_mut(&permit.peer) else { return };
        of_machine.remove(&permit.number);
        if of_machine.is_empty() {
            self.unauthenticated.remove(&permit.peer);
        }
    }

    fn remove_client(&mut self, permit: &ConnectionPermit) {
        self.client_count -= 1;
        permit.account.budget.has_more_room.notify_waiters();
        self.client_bytes -= permit.bytes;
        if let Some(count) = self.clients.get_mut(&permit.peer) {
            *count -= 1;
            if *count == 0 {
                self.clients.remove(&permit.peer);
            }
        }
    }

    /// Returns `true` if this connection can be upgraded to a client permit. This depends on the
    /// free file descriptors, on the share of its IP address, and on memory: the fixed overhead of
    /// all client connections may use at most half of the budget.
    fn has_room(&self, permit: &ConnectionPermit, budget: &Budget) -> bool {
        let by_memory =
            (budget.bytes_max / 2).saturating_sub(self.client_bytes) / permit.bytes.max(1);
        let free = budget.client_files().saturating_sub(self.client_count).min(by_memory);
        self.clients.get(&permit.peer).copied().unwrap_or(0) < free.saturating_mul(MACHINE_SHARE)
    }
}

impl ConnectionPermit {
    /// Returns this connection's memory account.
    #[must_use]
    pub const fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Upgrades this permit to a client permit. Call this once the client has proved its identity.
    /// Afterwards, the connection is never displaced.
    ///
    /// # Errors
    /// Fails if no client permit is available, or if the connection has already been displaced. The
    /// connection then remains unauthenticated.
    pub fn authenticate(&self) -> Result<(), ConnectionLimit> {
        if self.account.is_authenticated() {
            return Ok(());
        }
        let budget = &self.account.budget;
        let mut connections = lock(&budget.connections);
        let has_room = connections.has_room(self, budget);
        if !has_room {
            connections.rejected_at = Some(Instant::now());
        }
        if *self.is_displaced.borrow() || !has_room {
            return Err(ConnectionLimit { clients: connections.client_count, files: budget.files });
        }
        // Another thread may have authenticated the connection while this thread waited for the
        // lock.
        if !self.account.is_authenticated.swap(true, Ordering::Relaxed) {
            connections.remove_unauthenticated(self);
            connections.client_count += 1;
            connections.client_bytes += self.bytes;
            *connections.clients.entry(self.peer).or_default() += 1;
        }
        Ok(())
    }

    /// Completes when a newer connection has displaced this one. The caller must then close the
    /// connection immediately, because the newer connection is waiting for its permit.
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
        if self.account.is_authenticated() {
            lock(&budget.connections).remove_client(self);
        } else {
            lock(&budget.connections).remove_unauthenticated(self);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn either_limit_is_reported_before_a_client_is_rejected() {
        for (files, bytes) in [(256, 1), (1024, 1), (1024, 1 << 24)] {
            let budget = Budget::new(1 << 30, files);
            let (mut clients, mut host) = (Vec::new(), Host::default());
            loop {
                budget.describe(&mut host);
                let permit = budget.admit(&0, [10, 0, 0, 1].into(), bytes).await.unwrap();
                if permit.authenticate().is_err() {
                    break;
                }
                clients.push(permit);
            }
            assert!(host.connections.unwrap().percent() >= 90 && !host.rejects_connections);
            assert!(lock(&budget.connections).rejected_at.is_some());
        }
    }
}
