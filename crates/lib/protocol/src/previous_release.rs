//! Which older servers may share a running cluster with this release.
//!
//! Only the previous release may, and only after its own upgrade was finished. Data may be much
//! older, so a cluster can also skip releases by restarting all members. Its first leader then moves
//! it to [`FORMAT_PREVIOUS`].
//!
//! A hello starts its range of versions at the format of the sender's cluster, but this release never
//! starts below [`FORMAT_PREVIOUS`]. A lower start therefore reveals an older release that knows of no
//! finished upgrade.
//!
//! ```text
//! our cluster's format  the peer's range  the peer                        result
//! 3                     3 to 3            0.6.0                           rejected
//! 3                     3 to 4            0.7.0, upgrade not finished     rejected
//! 3                     4 and later       this release, or we are behind  accepted
//! 4                     3 to 3            0.6.0                           rejected
//! 4                     3 to 4            0.7.0, and it is behind         accepted
//! ```

use crate::format::{FORMAT_OLDEST, library_format};
use crate::hello::{HandshakeState, Hello, HelloReason, Role};
use crate::status::MembershipState;

/// The newest format version of the previous release's library, and the oldest one that this
/// library writes.
pub const FORMAT_PREVIOUS: u32 = 4;

const UNFINISHED: &str = "the cluster has not finished its upgrade to 0.7.0, so it cannot be upgraded \
    member by member; stop all members, copy their data directories as the only way back, and \
    restart all members with the new release. A cluster that has never run 0.5.0 can instead \
    finish that upgrade without downtime: run raft member finish-upgrade while all members run 0.7.0";
const TOO_OLD: &str = "it runs a release before 0.7.0, which cannot share this cluster; restart it \
    with the new release";

/// Returns the oldest format version that this library writes in a cluster that has `format`. The
/// commands version stays the same.
#[must_use]
pub const fn oldest_written(format: u32) -> u32 {
    format.saturating_add(FORMAT_PREVIOUS.saturating_sub(library_format(format)))
}

/// Rejects a member that is older than the previous release, and one with the previous release if
/// neither end knows of a finished upgrade to it.
pub(crate) fn check_peer(known: &HandshakeState<'_>, hello: &Hello) -> Result<(), HelloReason> {
    let would_join = match hello.role {
        Role::Peer | Role::Snapshot => true,
        // A hello that expects a member ID only verifies this server's address. Rejecting that hello
        // would make the peer report this server as a clone.
        Role::Admission => {
            known.membership_state != MembershipState::Member && hello.to.id.is_none()
        }
        Role::Client | Role::InitialMember => false,
    };
    let is_same_cluster = known.own.cluster.is_none_or(|own| hello.from.cluster == Some(own));
    if !would_join || !is_same_cluster {
        return Ok(());
    }
    // Use `Invalid`, because older releases log its text unchanged.
    if is_too_old(known.formats.min) && is_too_old(hello.protocol.min) {
        Err(HelloReason::Invalid(UNFINISHED.into()))
    } else if is_too_old(hello.protocol.max) {
        Err(HelloReason::Invalid(TOO_OLD.into()))
    } else {
        Ok(())
    }
}

/// Returns `true` for the format version of a release before the previous one.
#[must_use]
pub fn is_too_old(format: u32) -> bool {
    (FORMAT_OLDEST..FORMAT_PREVIOUS).contains(&library_format(format))
}
