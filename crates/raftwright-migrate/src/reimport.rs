//! Implements `raft standby reimport`, which replaces a standby's data with a new snapshot of its
//! source, the cluster that it replicates.

use raftwright_store::standby::{REQUEST_MS, Reimport, Standby, Step};

use crate::{Cluster, Error, POLL_MS, apply_step, read_state};

/// Asks the leader to import the source again, waits for the import, and returns the standby's new
/// state.
///
/// `before` is the state that the operator saw when deciding to reimport. If it shows that a
/// reimport is already running, this function only waits for that one. `report` is called at each
/// poll while waiting.
///
/// # Errors
/// After [`Error::Cluster`], the outcome is unknown. After any other error, the standby has kept
/// its old data.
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
        // The leader updates `seen_ms` throughout an import. If it has stopped doing so, no import
        // is running.
        let is_idle = cluster.date_ms().saturating_sub(begun.max(state.seen_ms)) > REQUEST_MS;
        if state.replaced_revisions != before.replaced_revisions {
            // The keys have been replaced. The users are copied next, so wait for them unless the
            // leader has run into a problem.
            if state.users.is_some() || state.trouble().is_some() || is_idle {
                return Ok(state);
            }
        } else if state.reimport == Reimport::No {
            return Err(Error::NotImported(state.problem));
        } else if is_idle {
            // Recording a problem cancels the request, and the next poll then returns the error.
            let why = "the leader receives no data from the source; check that all servers were \
                       started with --source";
            match apply_step(cluster, Step::Problem(why.into())).await {
                Ok(_) | Err(Error::StaleStep) => {}
                Err(error) => return Err(error),
            }
        }
        report();
    }
}
