//! What a call has done, as the audit log states it. The fields of [`Effects`] are those of a line.
//!
//! Every write becomes a command of the store, whatever its protocol. Its effects follow from that command
//! and its answer, so an operation appears only if it has run:
//!
//! ```text
//! command   if a exists { put b } else { delete c..d }
//! answer    succeeded: false, deleted 2
//! keys      compare a; delete c..d, deleted 2
//! ```

use bytes::Bytes;
use raftwright::internal::Users;
use raftwright_handlers::client_name::printable;
use raftwright_handlers::kv::is_read_only;
use raftwright_protocol::UserId;
use raftwright_store::{Command, Done, StoreAnswer, Txn, TxnOp, permits_txn};
use serde::Serialize;

use super::subject::Subject;
use crate::messages::alarm_request::AlarmAction;
use crate::method::Decoded;

/// A key is cut off after this many bytes.
const KEY_BYTES_MAX: usize = 1024;

/// In a [minor line](Effects::shorten), every text is cut off after this many bytes.
const SHORT_BYTES_MAX: usize = 128;

/// A line lists about this many bytes of the operations that have changed nothing, and counts the others.
/// Changes have no such limit, so nothing can hide them.
const UNCHANGED_BYTES_MAX: usize = 16 << 10;

/// About the size of a key's entry in a line, without the key.
const KEY_OVERHEAD: usize = 24;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Effects {
    pub(crate) method: String,
    /// The user, role, member or lease that the call is about.
    #[serde(skip_serializing_if = "String::is_empty")]
    target: String,
    /// The TTL of a granted lease, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys: Vec<KeyUse>,
    /// Number of keys that did not fit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) more_keys: Option<u64>,
    /// Set if a lease may have been revoked, and its keys could not be read.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) keys_unknown: bool,
    pub(super) result: String,
    /// For a transaction: whether its compares held.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) succeeded: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<u64>,

    /// The name for the line, if it is not that of the connection's user.
    #[serde(skip)]
    pub(crate) user: Option<String>,
    #[serde(skip)]
    pub(crate) is_read: bool,
    /// Whether the call has changed keys, or may have changed anything although it has failed.
    #[serde(skip)]
    pub(crate) has_changed: bool,
    /// The command that was sent to the cluster, while its outcome is unknown.
    #[serde(skip)]
    pub(crate) proposed: Option<Bytes>,
    /// The lease that the call has revoked, and the revision afterward.
    #[serde(skip)]
    pub(super) revoked: Option<(u64, u64)>,
    /// Whether `keys` has only the request's subject, which the first operation that runs replaces.
    #[serde(skip)]
    has_only_subject: bool,
    #[serde(skip)]
    unchanged_bytes: usize,
}

/// An operation on a key or a range.
#[derive(Debug, Default, Serialize)]
struct KeyUse {
    op: &'static str,
    key: String,
    /// As etcd's `range_end`.
    #[serde(skip_serializing_if = "String::is_empty")]
    end: String,
    /// Set in the branch that runs if the compares of the outermost transaction fail.
    #[serde(rename = "else", skip_serializing_if = "std::ops::Not::not")]
    is_else: bool,
    /// The number of keys that a delete has removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<u64>,
    /// The lease to which a put has attached its key.
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    /// What a grant allows: `read`, `write` or `readwrite`.
    #[serde(skip_serializing_if = "Option::is_none")]
    permission: Option<String>,
}

/// Converts a key or a name to text. Backslashes are doubled, so different keys have different texts.
fn text_of(bytes: &[u8], bytes_max: usize) -> String {
    let shown = &bytes[..bytes.len().min(bytes_max)];
    let text = Vec::from_iter(shown.split(|byte| *byte == b'\\').map(printable)).join(r"\\");
    if shown.len() < bytes.len() { text + r"\..." } else { text }
}

impl KeyUse {
    fn of(Subject { op, key, end }: Subject<'_>) -> Self {
        Self {
            op,
            key: text_of(key, KEY_BYTES_MAX),
            end: text_of(end, KEY_BYTES_MAX),
            ..Self::default()
        }
    }

    const fn bytes(&self) -> usize {
        KEY_OVERHEAD + self.key.len() + self.end.len()
    }
}

impl Effects {
    pub(crate) fn new(method: String, is_read: bool) -> Self {
        Self { method, is_read, ..Self::default() }
    }

    /// Returns about the size of the line in bytes.
    pub(super) fn bytes(&self) -> usize {
        256 + self.target.len() + self.keys.iter().map(KeyUse::bytes).sum::<usize>()
    }

    pub(super) const fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    pub(super) fn set_target(&mut self, target: &str) {
        self.target = text_of(target.as_bytes(), UNCHANGED_BYTES_MAX);
    }

    pub(crate) fn set_subject(&mut self, subject: Subject<'_>) {
        (self.keys, self.has_only_subject) = (vec![KeyUse::of(subject)], true);
    }

    /// Adds what only the request can tell. Its subject must have been set.
    pub(crate) fn describe_request(&mut self, request: &Decoded) {
        self.set_target(&request.target().unwrap_or_default());
        match (request, self.keys.first_mut()) {
            (Decoded::Txn(txn), _) => self.is_read = is_read_only(txn),
            (Decoded::Alarm(alarm), _) => self.is_read = alarm.action() == AlarmAction::Get,
            (Decoded::RoleGrantPermission(grant), Some(key)) => {
                key.permission =
                    grant.perm.as_ref().map(|it| it.perm_type().as_str_name().to_lowercase());
            }
            _ => {}
        }
    }

    /// Adds a compare or a read that has run.
    pub(crate) fn add_read(&mut self, subject: Subject<'_>) {
        self.add(KeyUse::of(subject), false);
    }

    /// Adds a key that was deleted with its lease.
    pub(super) fn add_revoked(&mut self, key: &[u8]) {
        self.add(KeyUse { deleted: Some(1), ..KeyUse::of(Subject::new("delete", key, b"")) }, true);
    }

    fn add(&mut self, key: KeyUse, is_change: bool) {
        self.drop_subject();
        self.has_changed |= is_change;
        if !is_change {
            if self.unchanged_bytes >= UNCHANGED_BYTES_MAX {
                *self.more_keys.get_or_insert(0) += 1;
                return;
            }
            self.unchanged_bytes += key.bytes();
        }
        self.keys.push(key);
    }

    fn drop_subject(&mut self) {
        if std::mem::take(&mut self.has_only_subject) {
            self.keys.clear();
        }
    }

    /// Adds the effects of a command that the store has applied or rejected.
    pub(crate) fn add_applied(&mut self, command: &Command, answer: &StoreAnswer) {
        match (command, answer) {
            (Command::Txn(txn), StoreAnswer::Txn { succeeded, done, revision }) => {
                self.drop_subject();
                self.revision = Some(*revision);
                self.add_branch(txn, *succeeded, done, !succeeded);
                self.succeeded = self.method.ends_with("/Txn").then_some(*succeeded);
            }
            (Command::PutBack { txn, .. }, StoreAnswer::Txn { done, .. }) => {
                self.drop_subject();
                for (op, done) in txn.success.iter().zip(done) {
                    if let Done::Txn { succeeded: true, done } = done {
                        self.add_op(op, done.first(), false);
                    }
                }
            }
            (Command::GrantLease { id, ttl_ms }, StoreAnswer::Changed { .. }) => {
                (self.target, self.ttl) = (format!("{id:x}"), Some(ttl_ms / 1000));
            }
            (Command::RevokeLease(id), StoreAnswer::Changed { revision }) => {
                self.revoked = Some((*id, *revision));
            }
            _ => {}
        }
    }

    fn add_branch(&mut self, txn: &Txn, succeeded: bool, done: &[Done], is_else: bool) {
        for compare in &txn.compares {
            self.add_read(Subject::of_keys("compare", &compare.keys()));
        }
        for (op, done) in if succeeded { &txn.success } else { &txn.failure }.iter().zip(done) {
            self.add_op(op, Some(done), is_else);
        }
    }

    /// Adds an operation with its result. Without a result, adds the writes that may have run.
    fn add_op(&mut self, op: &TxnOp, done: Option<&Done>, is_else: bool) {
        let (mut lease, mut deleted) = (None, None);
        match (op, done) {
            (TxnOp::Txn(txn), Some(Done::Txn { succeeded, done })) => {
                return self.add_branch(txn, *succeeded, done, is_else);
            }
            (TxnOp::Txn(txn), _) => {
                return txn
                    .success
                    .iter()
                    .chain(&txn.failure)
                    .for_each(|op| self.add_op(op, None, is_else));
            }
            (TxnOp::Update { lease: Some(id @ 1..), .. }, _) => lease = Some(format!("{id:x}")),
            (_, Some(Done::Deleted(count))) => deleted = Some(*count),
            _ => {}
        }
        let Some(subject) = Subject::of_op(op) else { return };
        let is_change = !matches!(op, TxnOp::Get(_)) && deleted != Some(0);
        self.add(KeyUse { is_else, lease, deleted, ..KeyUse::of(subject) }, is_change);
    }

    /// If the outcome of a command is unknown, adds all that it may have done. A command that `user` may
    /// not send does nothing.
    pub(super) fn add_proposed(&mut self, users: &Users, user: UserId, may_write: bool) {
        let Some(Ok(command)) = self.proposed.take().as_ref().map(Command::decode) else { return };
        let (Command::Txn(txn) | Command::PutBack { txn, .. }) = &command else {
            self.has_changed |= may_write;
            self.keys_unknown = matches!(command, Command::RevokeLease(_));
            return;
        };
        if users.check(user, |permissions| permits_txn(permissions, txn)).is_ok() {
            txn.success.iter().for_each(|op| self.add_op(op, None, false));
            txn.failure.iter().for_each(|op| self.add_op(op, None, true));
        }
    }

    /// Reduces the line of a call that has changed nothing to its first key and short texts.
    pub(super) fn shorten(&mut self) {
        self.keys.truncate(1);
        let keys = self.keys.iter_mut().flat_map(|it| [&mut it.key, &mut it.end]);
        for text in keys.chain([&mut self.target, &mut self.result]) {
            if text.len() > SHORT_BYTES_MAX {
                text.replace_range(text.floor_char_boundary(SHORT_BYTES_MAX).., r"\...");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raftwright_store::{Compare, Keys, Test};
    use serde_json::{Value, json};

    use super::*;
    use crate::messages::MemberAddRequest;

    fn put(key: impl Into<Bytes>) -> TxnOp {
        TxnOp::Put(key.into(), "secret".into())
    }

    fn nested(success: Vec<TxnOp>, failure: Vec<TxnOp>) -> TxnOp {
        let compares = vec![Compare { key: "c".into(), test: Test::Exists(true) }];
        TxnOp::Txn(Box::new(Txn { compares, success, failure }))
    }

    fn keys_of(success: Vec<TxnOp>, done: Vec<Done>) -> Value {
        let mut effects = Effects::default();
        let command = Command::Txn(Txn { success, ..Txn::default() });
        effects.add_applied(&command, &StoreAnswer::Txn { revision: 2, succeeded: true, done });
        json!(effects.keys)
    }

    #[test]
    fn a_line_has_the_operations_that_ran_and_no_value() {
        let ops =
            vec![nested(vec![put("not run")], vec![put("run")]), TxnOp::Delete(Keys::prefix("a"))];
        let done = vec![Done::Txn { succeeded: false, done: vec![Done::Put] }, Done::Deleted(3)];
        let expected = json!([
            { "op": "compare", "key": "c" },
            { "op": "put", "key": "run" },
            { "op": "delete", "key": "a", "end": "b", "deleted": 3 },
        ]);
        assert_eq!(keys_of(ops, done), expected);
    }

    #[test]
    fn no_number_of_other_operations_hides_a_change() {
        let long = |number: usize| Bytes::from(format!("{number:01000}"));
        let mut ops = Vec::from_iter((0..50).map(|it| TxnOp::Delete(Keys::One(long(it)))));
        ops.extend((50..100).map(|it| put(long(it))).chain([put("victim")]));
        let keys = keys_of(ops, [vec![Done::Deleted(0); 50], vec![Done::Put; 51]].concat());
        assert_eq!(keys.as_array().unwrap().len(), 16 + 51);
        assert_eq!(keys[66]["key"], "victim");
    }

    #[test]
    fn a_write_without_an_answer_lists_all_that_it_may_have_changed() {
        let success = vec![nested(vec![put("a")], vec![put("b")])];
        let txn = Txn { success, failure: vec![put("c")], ..Txn::default() };
        let proposed = Some(Command::Txn(txn).encode());
        let mut effects = Effects { proposed, ..Effects::default() };
        effects.add_proposed(&Users::default(), UserId::ROOT, true);
        let keys = Vec::from_iter(effects.keys.iter().map(|it| (&*it.key, it.is_else)));
        assert_eq!(keys, [("a", false), ("b", false), ("c", true)]);
    }

    #[test]
    fn a_revocation_without_an_answer_says_that_its_keys_are_unknown() {
        let mut effects =
            Effects { proposed: Some(Command::RevokeLease(7).encode()), ..Effects::default() };
        effects.add_proposed(&Users::default(), UserId::ROOT, true);
        assert!(effects.keys_unknown && effects.has_changed);
    }

    #[test]
    fn no_two_keys_have_the_same_text() {
        assert_eq!([text_of(b"a\n", 9), text_of(br"a\x0a", 9)], [r"a\x0a", r"a\\x0a"]);
        assert_eq!(text_of("ä\u{2028}".as_bytes(), 9), r"ä\xe2\x80\xa8");
        assert_eq!(text_of(b"key", 2), r"ke\...");
    }

    #[test]
    fn a_password_in_a_peer_url_is_left_out() {
        let peer_ur_ls = vec!["http://a:1".into(), "http://me:secret@b:1".into()];
        let request = Decoded::MemberAdd(MemberAddRequest { peer_ur_ls, is_learner: false });
        assert_eq!(request.target().unwrap(), "http://a:1,b:1");
    }
}
