//! The operator's command that replaces the copy of a standby by whatever its source has now.

use raftwright_store::standby::{REQUEST_MS, Reimport, Standby, Step};

use crate::{Cluster, Error, POLL_MS, apply_step, read_state};

/// Has the leader import the source again, and returns the state with the new copy. `before` is the state that the
/// operator has seen; if an import is in progress there, this only waits for it. `report` is called while it waits.
///
/// # Errors
/// After [`Error::Cluster`], the outcome is unknown. After all others, the standby has kept its copy.
pub async fn reimport(
    cluster: &impl Cluster,
    before: &Standby,
    report: impl Fn(),
) -> Result<Standby, Error> {
    if before.reimport != Reimport::Running {
        apply_step(cluster, Step::Reimport { epoch: before.epoch }).await?;
    }
    let begun = cluster.date_ms();
    loop {
        cluster.sleep(POLL_MS).await;
        let state = read_state(cluster).await?;
        // The leader polls the source all through an import.
        let is_idle = cluster.date_ms().saturating_sub(begun.max(state.seen_ms)) > REQUEST_MS;
        if state.replaced_revisions != before.replaced_revisions {
            // The users follow the keys.
            if state.users.is_some() || state.trouble().is_some() || is_idle {
                return Ok(state);
            }
        } else if state.reimport == Reimport::No {
            return Err(Error::NotImported(state.problem));
        } else if is_idle {
            let why = "the leader gets nothing from the source; do all servers have --source?";
            match apply_step(cluster, Step::Problem(why.into())).await {
                Ok(_) | Err(Error::StaleStep) => {}
                Err(error) => return Err(error),
            }
        }
        report();
    }
}
