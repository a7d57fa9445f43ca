//! Decides when the members' backup settings become the cluster's configuration.
//!
//! One member with wrong settings must never move, stop or decrypt the backup, but a rolling
//! restart must be able to. The first configuration therefore needs a majority of the voters, and
//! every later change needs all of them. For example, the cluster below backs up to `A` until the
//! last row:
//!
//! ```text
//! n1  n2  n3
//!  B   A   A    n1 was restarted. If it is the leader, it still uploads to A.
//!  B   B   -    n3 is being restarted, so its settings are unknown.
//!  B   B   B    The leader commits B.
//! ```

use raftwright_core::{Membership, NodeId};
use raftwright_protocol::backup::{BackupConfig, BackupState, LocalBackup};
use raftwright_protocol::join_words;

/// What the leader knows about one voter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Voter<'a> {
    pub(crate) id: NodeId,
    pub(crate) is_connected: bool,
    /// The voter's settings. `None` if it is not connected, or has not reported them yet.
    pub(crate) local: Option<&'a LocalBackup>,
}

/// The leader's decision about the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Adoption {
    /// Keep the configuration.
    Keep,
    /// Commit this configuration. `None` turns the backup off.
    Adopt(Option<BackupConfig>),
    /// Keep the configuration for this reason, although the operator expects another.
    Reject(String),
}

/// Decides on the configuration. `is_early` is `true` in the first seconds of the leader's term,
/// when a voter that is not connected is probably just starting.
pub(crate) fn decide(
    state: &BackupState,
    membership: &Membership,
    voters: &[Voter<'_>],
    is_early: bool,
) -> Adoption {
    let names = |select: &dyn Fn(&Voter<'_>) -> bool| {
        let selected = voters.iter().filter(|voter| select(voter));
        let members = selected.filter_map(|voter| membership.members.get(&voter.id));
        join_words(&members.map(|member| member.address.as_str()).collect::<Vec<_>>())
    };
    let mut wanted = voters.iter().filter_map(Voter::config);

    let config = if state.config.is_some() {
        if voters.iter().all(|voter| voter.local == Some(&LocalBackup::Off)) {
            return Adoption::Adopt(None);
        }
        match wanted.next() {
            Some(config) if voters.iter().all(|voter| voter.config() == Some(config)) => config,
            _ => return Adoption::Keep,
        }
    } else {
        let has_majority = |config: &&BackupConfig| {
            let agrees = |id| voters.iter().any(|it| it.id == id && it.config() == Some(config));
            membership.is_quorum(agrees)
        };
        let Some(config) = wanted.clone().find(has_majority) else {
            if wanted.next().is_none() {
                return Adoption::Keep;
            }
            return Adoption::Reject(format!(
                "no majority of the voters has identical backup settings; --backup (RAFT_BACKUP) is set on {}",
                names(&|voter| voter.config().is_some())
            ));
        };
        let silent = names(&|voter| voter.is_connected && voter.local.is_none());
        if !silent.is_empty() {
            return Adoption::Reject(format!("the backup settings of {silent} are not known yet"));
        }
        config
    };

    if state.config.as_ref() == Some(config) {
        return Adoption::Keep;
    }
    let is_unconfirmed = |voter: &Voter<'_>| {
        !matches!(voter.local, Some(LocalBackup::On { is_plain_text_wanted: true, .. }))
    };
    if config.key.is_empty() {
        let with_key = names(&|voter| voter.config().is_some_and(|it| !it.key.is_empty()));
        if !with_key.is_empty() {
            return Adoption::Reject(format!(
                "most voters have no --backup-key (RAFT_BACKUP_KEY), but there is one on {with_key}, so nothing is \
                 uploaded unencrypted"
            ));
        }
        if state.was_encrypted && voters.iter().any(is_unconfirmed) {
            return Adoption::Reject(format!(
                "the backup has been encrypted, and the key is missing on {}; restore \
                 --backup-key (RAFT_BACKUP_KEY), or turn encryption off with --backup-key none on all voters",
                names(&is_unconfirmed)
            ));
        }
        // A voter that is still starting may have a key.
        if is_early && voters.iter().any(|voter| voter.local.is_none()) {
            return Adoption::Keep;
        }
    }
    Adoption::Adopt(Some(config.clone()))
}

impl<'a> Voter<'a> {
    fn config(&self) -> Option<&'a BackupConfig> {
        self.local?.config()
    }
}
