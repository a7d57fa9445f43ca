//! Applies the entries of etcd's log that its database does not contain yet.
//!
//! etcd acknowledges a write once it is in the WALs of a majority, and saves it in the database up to
//! 100 ms later. It also logs a request before it checks it, so many entries must have no effect:
//!
//! ```text
//! index 7   put a=1               the database has applied the log up to here
//! index 8   put b=2               applied
//! index 9   revoke lease 5        applied, and deletes the lease's keys
//! index 10  put c=3 with lease 5  fails, because the lease is gone
//! index 11  delete user alice     applied, and increments the auth revision
//! index 12  put d=4 by bob        fails, because bob's token has an older auth revision
//! ```
//!
//! The requests go through the same conversions, the same store and the same permission rules as the
//! requests of clients. This module adds only the checks that are peculiar to etcd's apply loop.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, Bytes};
use prost::Message;
use raftwright::internal::Users;
use raftwright_handlers::kv::txn::txn_of;
use raftwright_handlers::lease::{TTL_MAX, TTL_MIN};
use raftwright_protocol::users::{AdminCommand, Permissions, ROOT_ROLE};
use raftwright_store::{Command, MapImport, Txn, permits_leases, permits_txn};

use super::corrupt;
use super::request::{Request, as_txn, decode_request};
use crate::messages::alarm_request::AlarmAction;
use crate::messages::compare::{CompareResult, CompareTarget};
use crate::messages::request_op::Request as Operation;
use crate::messages::{
    AlarmRequest, AlarmType, LeaseGrantRequest, RangeRequest, RequestOp, TxnRequest, WalEntries,
    WalEntry, WalRequestHeader,
};
use crate::method::Method;
use crate::password::{BCRYPT_COST, checked_hash};
use crate::services::auth::{password_of, plan};

/// Consecutive entries at the end of etcd's log. All their requests are known and well-formed.
#[derive(Clone, Debug, Default)]
pub struct LogTail(WalEntries);

impl LogTail {
    pub(super) fn new(entries: Vec<WalEntry>) -> io::Result<Self> {
        for entry in &entries {
            decode_request(entry).map_err(in_entry(entry))?;
        }
        Ok(Self(WalEntries { entries }))
    }

    /// Decodes the result of [`Self::encode`].
    ///
    /// # Errors
    /// Returns `InvalidData` if the bytes are malformed, and `Unsupported` for an unknown request.
    pub fn decode(bytes: Bytes) -> io::Result<Self> {
        Self::new(WalEntries::decode(bytes)?.entries)
    }

    /// Encodes the entries, to send them to another member.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.0.encode_to_vec().into()
    }

    /// Returns a hash of the entries.
    #[must_use]
    pub fn hash(&self) -> u128 {
        digest(&SHA256, &self.encode()).as_ref().get_u128()
    }

    /// Returns the alarms that are active after these entries.
    pub(super) fn alarms_after(&self, mut alarms: Alarms) -> Alarms {
        for entry in &self.0.entries {
            if let Ok((_, Request::Alarm(request))) = decode_request(entry) {
                alarms.apply(request);
            }
        }
        alarms
    }
}

/// Returns a function for `map_err` that names the entry in an error.
pub(super) fn in_entry(entry: &WalEntry) -> impl Fn(io::Error) -> io::Error {
    |error| io::Error::new(error.kind(), format!("log entry {}: {error}", entry.index))
}

/// etcd's active alarms, each with the ID of the member that it was raised for.
#[derive(Debug, Default)]
pub(super) struct Alarms(pub(super) BTreeSet<(AlarmType, u64)>);

impl Alarms {
    pub(super) fn has(&self, kind: AlarmType) -> bool {
        self.0.iter().any(|(active, _)| *active == kind)
    }

    fn apply(&mut self, request: AlarmRequest) {
        let alarm = (request.alarm(), request.member_id);
        match request.action() {
            AlarmAction::Activate => self.0.extend([alarm]),
            AlarmAction::Deactivate => self.0.retain(|active| *active != alarm),
            AlarmAction::Get => {}
        }
    }
}

/// etcd's users and roles.
pub(super) struct Auth {
    pub(super) users: Users,
    /// The number of changes to users and roles. A token with an older revision is rejected.
    pub(super) revision: u64,
    /// Whether all requests are permitted. Before 3.6, etcd stops checking permissions when it applies
    /// a `NOSPACE` alarm, until the alarm is cleared.
    pub(super) is_bypassed: bool,
}

impl Auth {
    fn is_enabled(&self) -> bool {
        self.users.is_auth_enabled() && !self.is_bypassed
    }

    fn is_administrator(&self, header: &WalRequestHeader) -> bool {
        let user = self.users.whole_view().users.get(&header.username);
        !self.is_enabled() || user.is_some_and(|user| user.roles.contains(ROOT_ROLE))
    }

    /// Returns `true` if the request's user may access keys for which `permits` checks permissions.
    fn allows(&self, header: &WalRequestHeader, permits: impl Fn(&Permissions) -> bool) -> bool {
        if !self.is_enabled() {
            return true;
        }
        let name = &header.username;
        let Some(user) = self.users.whole_view().users.get(name) else { return false };
        header.auth_revision >= self.revision && self.users.check(user.id(name), permits).is_ok()
    }
}

/// The state to which etcd's entries are applied.
pub(super) struct Replay {
    pub(super) map: MapImport,
    pub(super) auth: Auth,
    pub(super) alarms: Alarms,
    /// The oldest revision that can be read, or 0 before the first compaction.
    pub(super) compacted: u64,
    /// The oldest version among etcd's members, such as `3.5.0`.
    pub(super) version: String,
    /// The seed for user IDs and salts, which must be the same on all members.
    pub(super) origin: u64,
}

impl Replay {
    pub(super) fn apply_all(&mut self, tail: &LogTail) -> io::Result<()> {
        for entry in &tail.0.entries {
            self.apply(entry).map_err(in_entry(entry))?;
        }
        Ok(())
    }

    fn apply(&mut self, entry: &WalEntry) -> io::Result<()> {
        let (header, request) = decode_request(entry)?;
        let is_full = self.alarms.has(AlarmType::Nospace);
        match request {
            Request::Other | Request::V2(_) => {}
            Request::Alarm(request) => {
                self.alarms.apply(request);
                if is_full != self.alarms.has(AlarmType::Nospace) {
                    let is_old = ["3.4.", "3.5."].iter().any(|it| self.version.starts_with(it));
                    self.auth.is_bypassed = is_old && !is_full;
                }
            }
            Request::Auth(method, body) => {
                if self.auth.is_administrator(&header) {
                    self.change_users(entry.index, method, body)?;
                }
            }
            _ if self.alarms.has(AlarmType::Corrupt) => {}

            Request::Single(Operation::RequestPut(_)) | Request::GrantLease(_) if is_full => {}
            Request::Single(operation) => {
                let request = as_txn(operation);
                if self.allows_txn(&header, &request)? {
                    self.map.apply(&self.convert(request)?)?;
                }
            }
            Request::Txn(request) => self.apply_txn(&header, request)?,
            Request::Compact(request) => self.compact(request.revision),
            Request::GrantLease(request) => self.grant_lease(request)?,
            Request::RevokeLease(request) => self.revoke_lease(&header, request.id)?,
        }
        Ok(())
    }

    /// Returns `true` if the request's user has the permissions for the transaction.
    fn allows_txn(&self, header: &WalRequestHeader, request: &TxnRequest) -> io::Result<bool> {
        // etcd looks at the user only when it checks a key.
        if *request == TxnRequest::default() {
            return Ok(true);
        }
        let txn = self.convert(request.clone())?;
        let (store, command) = (self.map.store(), Command::Txn(txn.clone()));
        Ok(self
            .auth
            .allows(header, |it| permits_txn(it, &txn) && permits_leases(store, it, &command)))
    }

    fn apply_txn(&mut self, header: &WalRequestHeader, request: TxnRequest) -> io::Result<()> {
        let is_full = self.alarms.has(AlarmType::Nospace);
        let passes = |checked: &TxnRequest| -> io::Result<bool> {
            Ok(!(is_full && has_put(checked)) && self.allows_txn(header, checked)?)
        };
        // Older releases of etcd check less, and may have acknowledged a transaction that newer ones
        // reject. The checks were added within the 3.5 series, and the files do not record the patch
        // release.
        let is_applied = if self.version.starts_with("3.4.") {
            passes(&without_newer_checks(request.clone()))?
        } else if passes(&request)? {
            true
        } else if self.version.starts_with("3.5.")
            && passes(&without_newer_checks(request.clone()))?
        {
            let what = "only some releases of etcd 3.5 permit this transaction";
            return Err(io::Error::new(ErrorKind::Unsupported, what));
        } else {
            false
        };
        if is_applied { self.map.apply(&self.convert(request)?) } else { Ok(()) }
    }

    /// Converts a transaction to the store's form.
    fn convert(&self, mut request: TxnRequest) -> io::Result<Txn> {
        self.simplify_reads(&mut request)?;
        // etcd validates a request before it logs it.
        txn_of(&request).map_err(|status| corrupt(status.text.to_string()))
    }

    /// Reduces each read to its only effect: the transaction fails if the read's revision is
    /// unavailable. The store cannot decide that, because its history starts later than etcd's.
    fn simplify_reads(&self, request: &mut TxnRequest) -> io::Result<()> {
        for compare in &request.compare {
            if !CompareResult::is_valid(compare.result) || !CompareTarget::is_valid(compare.target)
            {
                return Err(io::Error::new(ErrorKind::Unsupported, "its compare is unknown"));
            }
        }
        let oldest = if self.compacted == 0 { -1 } else { self.compacted.cast_signed() };
        let available = oldest..=self.map.store().revision().cast_signed();
        for operation in operations(request) {
            match &mut operation.request {
                Some(Operation::RequestRange(read)) => {
                    let fails = read.revision != 0 && !available.contains(&read.revision);
                    *read = RangeRequest {
                        key: read.key.clone(),
                        range_end: read.range_end.clone(),
                        revision: if fails { i64::MAX } else { 0 },
                        count_only: true,
                        ..RangeRequest::default()
                    };
                }
                Some(Operation::RequestTxn(nested)) => self.simplify_reads(nested)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn compact(&mut self, revision: i64) {
        let Ok(revision) = u64::try_from(revision) else { return };
        if self.compacted < revision && revision <= self.map.store().revision() {
            self.compacted = revision;
            self.map.compact(revision);
        }
    }

    fn grant_lease(&mut self, LeaseGrantRequest { id, ttl }: LeaseGrantRequest) -> io::Result<()> {
        let id = id.cast_unsigned();
        if id == 0 || ttl > TTL_MAX || self.map.store().leases().get(id).is_some() {
            return Ok(());
        }
        let ttl_ms = ttl.max(TTL_MIN).cast_unsigned() * 1000;
        self.map.add_lease(id, ttl_ms, ttl_ms)
    }

    /// Applies a revocation. etcd's leader also logs one when a lease expires.
    fn revoke_lease(&mut self, header: &WalRequestHeader, id: i64) -> io::Result<()> {
        let (store, id) = (self.map.store(), id.cast_unsigned());
        let command = Command::RevokeLease(id);
        // Since etcd 3.5, an administrator's token may have an old auth revision here.
        let is_allowed = store.leases().get(id).is_some_and(|lease| lease.keys.is_empty())
            || self.auth.is_administrator(header) && !self.version.starts_with("3.4.")
            || self.auth.allows(header, |it| permits_leases(store, it, &command));
        if is_allowed { self.map.revoke_lease(id) } else { Ok(()) }
    }

    fn change_users(&mut self, index: u64, method: Method, body: Bytes) -> io::Result<()> {
        let above_limit = |why: String| io::Error::new(ErrorKind::InvalidInput, why);
        let request = method.decode(body).map_err(|status| corrupt(status.text))?;
        let [_, password, hashed] = password_of(&request);
        let hash = if hashed.is_empty() && !password.is_empty() {
            // etcd 3.4 logs the password itself. All members must arrive at the same hash.
            let salt = (u128::from(self.origin) << 64 | u128::from(index)).to_be_bytes();
            let hash = bcrypt::hash_with_salt(password, BCRYPT_COST, salt);
            hash.map_err(|error| io::Error::other(error.to_string()))?.to_string()
        } else {
            // If etcd cannot decode the hash, it rejects the request.
            let Ok(hash) = BASE64_STANDARD.decode(hashed) else { return Ok(()) };
            if hash.is_empty() {
                String::new()
            } else {
                checked_hash(&hash).map_err(above_limit)?
            }
        };

        let Auth { users, revision, .. } = &mut self.auth;
        // A request that etcd rejects, for example because the role does not exist, has no effect.
        let Ok(Some(command)) = plan(request, hash, users.whole_view()) else {
            return Ok(());
        };
        let is_counted = !matches!(command, AdminCommand::SetAuthEnabled(true));
        *revision += u64::from(is_counted);
        users.apply_imported(self.origin, command).map_err(above_limit)
    }
}

fn operations(request: &mut TxnRequest) -> impl Iterator<Item = &mut RequestOp> {
    request.success.iter_mut().chain(&mut request.failure)
}

/// Returns `true` if etcd rejects the transaction during a `NOSPACE` alarm.
fn has_put(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|operation| match &operation.request {
        Some(Operation::RequestPut(_)) => true,
        Some(Operation::RequestTxn(nested)) => has_put(nested),
        _ => false,
    })
}

/// Removes the parts of a transaction that etcd 3.4 does not check for permissions or space.
fn without_newer_checks(mut request: TxnRequest) -> TxnRequest {
    for branch in [&mut request.success, &mut request.failure] {
        branch.retain(|operation| !matches!(operation.request, Some(Operation::RequestTxn(_))));
    }
    for operation in operations(&mut request) {
        if let Some(Operation::RequestPut(put)) = &mut operation.request {
            (put.prev_kv, put.lease) = (false, 0);
        }
    }
    request
}
