//! Admission control for connections.
//!
//! Clients must not use up the file descriptors that the log and the other members need, and idle
//! connections that never authenticate must not lock out real clients. For example, with a limit of
//! 1,024 open files, the descriptors are divided as follows:
//!
//! ```text
//! 128  reserved for the log, snapshots and the state machine's files
//!  64  reserved for connections from other members
//! 128  unauthenticated connections
//! 704  authenticated clients, of which one IP address can take at most 663
//! ```
//!
//! A new connection starts out unauthenticated. A crowd of clients may take a while to log in, so
//! unauthenticated connections may also borrow the descriptors that authenticated clients leave
//! free. If there is still no room, a new connection displaces the oldest unauthenticated connection
//! of the IP address that has the most, once its grace period is over. After authenticating, a
//! connection is never displaced.
//!
//! Memory limits the clients too. A connection cannot authenticate while the others' lasting memory
//! [leaves only a reserve](super::memory), so that a new client never pushes out an old one.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use raftwright_log::reserved_descriptors;
use raftwright_protocol::report::host::{Host, Resource, WINDOW_MS};
use tokio::time::{Instant, timeout_at};

use super::pressure::Victims;
use super::{Account, Budget, Charge, KEPT_FOR_MEMBERS};
use crate::threads::lock;

/// The memory of a socket and its task, in bytes. A listener charges its buffers separately.
const SOCKET_BYTES: usize = 4 * 1024;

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

/// Likewise, an IP address must leave this many bytes to other addresses for each of its clients.
const MACHINE_MARGIN_BYTES: usize = 512;

/// Allows one connection to stay open. Dropping the permit releases its share of the budget.
#[derive(Debug)]
pub struct ConnectionPermit {
    account: Arc<Account>,
    peer: IpAddr,
    number: u64,
    _socket: Charge,
}

/// The error returned when no permit is available for another client connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "too many connections: {clients} are open, and this process is limited to {limit}; let \
     clients share connections, or raise that limit"
)]
pub struct ConnectionLimit {
    clients: usize,
    limit: String,
}

/// The open connections, grouped by the client's IP address.
#[derive(Debug, Default)]
pub(super) struct Connections {
    last_number: u64,
    /// All connections, by their sequence numbers.
    accounts: BTreeMap<u64, Arc<Account>>,
    /// When each unauthenticated connection was accepted, by its sequence number.
    unauthenticated: BTreeMap<IpAddr, BTreeMap<u64, Instant>>,
    /// Number of authenticated connections from each IP address.
    clients: BTreeMap<IpAddr, usize>,
    client_count: usize,
    /// When a connection was last rejected for lack of descriptors or memory.
    rejected_at: Option<Instant>,
}

impl Budget {
    /// Returns a permit for a newly accepted connection from `peer`.
    ///
    /// If all permits for unauthenticated connections are taken, this displaces an older connection
    /// and waits for it to close. Returns `None` if the process is so short of file descriptors
    /// that the socket occupies a reserved one. The caller must then close the socket.
    pub async fn admit(
        self: &Arc<Self>,
        socket: &impl AsRawFd,
        peer: IpAddr,
    ) -> Option<ConnectionPermit> {
        // The OS assigns the lowest free descriptor, so all lower descriptors are in use.
        if socket.as_raw_fd() as usize + reserved_descriptors(self.files) >= self.files {
            lock(&self.connections).rejected_at = Some(Instant::now());
            return None;
        }
        let _guard = self.admission.lock().await;
        self.wait_for_room().await;

        let peer = peer.to_canonical();
        let account = Account::new(self, peer.to_string(), false);
        // A charge may evict connections, which needs the lock below.
        let charge = account.charge_lasting(SOCKET_BYTES);
        let mut connections = lock(&self.connections);
        connections.last_number += 1;
        let number = connections.last_number;
        connections.unauthenticated.entry(peer).or_default().insert(number, Instant::now());
        connections.accounts.insert(number, Arc::clone(&account));
        Some(ConnectionPermit { account, peer, number, _socket: charge })
    }

    pub(super) fn accounts(&self) -> Vec<Arc<Account>> {
        lock(&self.connections).accounts.values().cloned().collect()
    }

    /// Returns the number of open connections as `(authenticated, unauthenticated)`.
    #[must_use]
    pub fn connection_counts(&self) -> (usize, usize) {
        let connections = lock(&self.connections);
        (connections.client_count, connections.accounts.len() - connections.client_count)
    }

    /// Records in `host` how close the clients are to their limits.
    pub fn describe(&self, host: &mut Host) {
        self.describe_pressure(host);
        let connections = lock(&self.connections);
        let count = connections.client_count;
        host.connections =
            Some(Resource { used: count as u64, max: self.clients_max(count) as u64 });
        host.connection_limit = self.describe_limit(count);
        let busiest = connections.clients.iter().max_by_key(|(_, count)| **count);
        host.most_connections = busiest.map(|(peer, count)| (peer.to_string(), *count as u64));
        host.rejects_connections = connections
            .rejected_at
            .is_some_and(|at| at.elapsed() < Duration::from_millis(WINDOW_MS));
    }

    /// Estimates how many clients fit, if further ones are like the `count` that are connected.
    fn clients_max(&self, count: usize) -> usize {
        let lasting = self.lasting_bytes();
        if count == 0 || lasting == 0 {
            return self.client_files();
        }
        let by_memory = self.admission_bytes().saturating_mul(count).div_ceil(lasting);
        self.client_files().min(by_memory.max(count))
    }

    /// Names the resource that limits the number of connections, and its setting.
    pub(crate) fn connection_limit(&self) -> String {
        self.describe_limit(self.connection_counts().0)
    }

    fn describe_limit(&self, count: usize) -> String {
        if self.clients_max(count) == self.client_files() {
            format!("{} open files (ulimit -n)", self.files)
        } else {
            format!(
                "{} MiB of client memory (--client-memory, RAFT_CLIENT_MEMORY)",
                self.bytes_max >> 20
            )
        }
    }

    /// Returns the number of descriptors that are kept for unauthenticated connections.
    fn unauthenticated_files(&self) -> usize {
        (self.files / 8).clamp(8, 1024)
    }

    /// Returns the number of descriptors that authenticated clients may use.
    fn client_files(&self) -> usize {
        let unavailable =
            reserved_descriptors(self.files) + KEPT_FOR_MEMBERS + self.unauthenticated_files();
        self.files.saturating_sub(unavailable)
    }

    /// Displaces connections until there is room for another unauthenticated one.
    async fn wait_for_room(&self) {
        loop {
            let has_more_room = self.has_more_room.notified();
            let retry_at = {
                let connections = lock(&self.connections);
                if connections.accounts.len() < self.unauthenticated_files() + self.client_files() {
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
    fn displace_oldest(&self, now: Instant) -> Instant {
        let busiest = self.unauthenticated.iter().max_by_key(|(_, of_machine)| of_machine.len());
        let is_crowd = busiest.is_some_and(|(peer, _)| self.clients.contains_key(peer));
        let grace = GRACE_PER_PERMIT * (self.accounts.len() - self.client_count) as u32;
        let grace = grace.max(if is_crowd { CROWD_GRACE_MIN } else { GRACE_MIN });
        let mut by_age = busiest.into_iter().flat_map(|(_, of_machine)| of_machine);
        if let Some((oldest, since)) = by_age.find(|(it, _)| !self.accounts[it].is_evicted()) {
            if now < *since + grace {
                return *since + grace;
            }
            self.accounts[oldest].evict();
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
        if let Some(count) = self.clients.get_mut(&permit.peer) {
            *count -= 1;
            if *count == 0 {
                self.clients.remove(&permit.peer);
            }
        }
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
        if !budget.admits_client(0) {
            // This makes room for the client's next attempt.
            budget.evict(Victims::Stalled);
        }
        let mut connections = lock(&budget.connections);
        let free = budget.client_files().saturating_sub(connections.client_count);
        let of_machine = connections.clients.get(&self.peer).copied().unwrap_or(0);
        let has_room = of_machine < free.saturating_mul(MACHINE_SHARE)
            && budget.admits_client(of_machine * MACHINE_MARGIN_BYTES);
        if !has_room {
            connections.rejected_at = Some(Instant::now());
        }
        if self.account.is_evicted() || !has_room {
            return Err(ConnectionLimit {
                clients: connections.client_count,
                limit: budget.describe_limit(connections.client_count),
            });
        }
        // Another thread may have authenticated the connection while this thread waited for the
        // lock.
        if self.account.authenticate() {
            connections.remove_unauthenticated(self);
            connections.client_count += 1;
            *connections.clients.entry(self.peer).or_default() += 1;
        }
        Ok(())
    }

    /// Completes when a newer connection has displaced this one, or when its memory is needed. The
    /// caller must then close the connection immediately, because others are waiting.
    pub async fn evicted(&self) {
        self.account.evicted.wait().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut connections = lock(&self.account.budget.connections);
        connections.accounts.remove(&self.number);
        self.account.budget.has_more_room.notify_waiters();
        if self.account.is_authenticated() {
            connections.remove_client(self);
        } else {
            connections.remove_unauthenticated(self);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn either_limit_is_reported_before_a_client_is_rejected() {
        for (files, bytes, setting) in [
            (256, 1 << 30, "ulimit"),
            (1024, 1 << 30, "ulimit"),
            (1024, 1 << 24, "--client-memory"),
        ] {
            let budget = Budget::new(bytes, files);
            let (mut clients, mut host) = (Vec::new(), Host::default());
            loop {
                budget.describe(&mut host);
                let permit = budget.admit(&0, [10, 0, 0, 1].into()).await.unwrap();
                if let Err(limit) = permit.authenticate() {
                    assert!(limit.to_string().contains(setting), "{limit}");
                    break;
                }
                clients.push((permit.account().charge_lasting(40 * 1024), permit));
            }
            assert!(host.connections.unwrap().percent() >= 90 && !host.rejects_connections);
            assert!(lock(&budget.connections).rejected_at.is_some());
        }
    }
}
