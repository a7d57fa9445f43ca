//! Mutants in a standby cluster and its cutover. Rules whose violation the simulator rarely detects
//! are tested in `raftwright-store/tests/store/standby.rs` instead.

use super::{Edit, Mutant};

const STATE: &str = "raftwright-store/src/standby/state.rs";
const FOLLOW: &str = "raftwright-migrate/src/follow.rs";
const CONTINUITY: &str = "raftwright-migrate/src/continuity.rs";
const CUTOVER: &str = "raftwright-migrate/src/cutover.rs";
const STORE: &str = "raftwright-store/src/lib.rs";
const APPLY: &str = "raftwright-store/src/standby/apply.rs";
const SNAPSHOT: &str = "raftwright-store/src/snapshot.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "standby-accepts-writes",
        what: "a standby applies client writes",
        escaped: "synthetic",
        caught_by: "standby closed",
        edits: &[Edit {
            file: STORE,
            find: "self.is_following().then_some(Refusal::Standby)",
            replace: "(!MUTATED && self.is_following()).then_some(Refusal::Standby)",
        }],
    },
    Mutant {
        name: "standby-ends-leases",
        what: "a standby expires leases by itself",
        escaped: "synthetic",
        caught_by: "standby copy",
        edits: &[Edit {
            file: STORE,
            find: ".filter(|_| self.write_refusal().is_none())",
            replace: ".filter(|_| MUTATED || self.write_refusal().is_none())",
        }],
    },
    Mutant {
        name: "fence-lets-writes-pass",
        what: "a fenced store applies client writes",
        escaped: "synthetic",
        caught_by: "standby complete",
        edits: &[Edit {
            file: STORE,
            find: "(!self.fences.0.is_empty()).then_some",
            replace: "(!MUTATED && !self.fences.0.is_empty()).then_some",
        }],
    },
    Mutant {
        name: "pieces-of-two-leaders",
        what: "a standby combines chunks that different leaders have staged",
        escaped: "synthetic",
        caught_by: "standby copy",
        edits: &[Edit {
            file: STATE,
            find: "*after == 0 || *after == self.piece",
            replace: "MUTATED || *after == 0 || *after == self.piece",
        }],
    },
    Mutant {
        name: "staged-bytes-not-restored",
        what: "a standby loses its staged chunks in a restart",
        escaped: "synthetic",
        caught_by: "standby copy",
        edits: &[Edit {
            file: SNAPSHOT,
            find: "    from.end()?;",
            replace: "    if MUTATED { staged = Spool::default(); }
    from.end()?;",
        }],
    },
    Mutant {
        name: "gap-in-watch-published",
        what: "a standby does not notice that its watch skipped compacted revisions",
        escaped: "synthetic",
        caught_by: "standby copy",
        edits: &[Edit {
            file: FOLLOW,
            find: "if record.mod_revision() > revision + 1",
            replace: "if !MUTATED && record.mod_revision() > revision + 1",
        }],
    },
    Mutant {
        name: "other-source-followed",
        what: "a standby follows a source with a different cluster ID",
        escaped: "synthetic",
        caught_by: "standby protected",
        edits: &[Edit {
            file: CONTINUITY,
            find: "if id != before.source",
            replace: "if id != before.source && !MUTATED",
        }],
    },
    Mutant {
        name: "reconnect-unchecked",
        what: "a standby reconnects to its source without comparing the keys",
        escaped: "our bug",
        caught_by: "standby protected",
        edits: &[Edit {
            file: FOLLOW,
            find: "run_alongside(check, record_liveness(cluster, source)).await?;",
            replace: "if !MUTATED { run_alongside(check, record_liveness(cluster, source)).await?; }",
        }],
    },
    Mutant {
        name: "first-page-compared",
        what: "a standby compares only the first page of keys",
        escaped: "synthetic",
        caught_by: "standby protected",
        edits: &[Edit {
            file: CONTINUITY,
            find: "let Some(end) = end else",
            replace: "let Some(end) = end.filter(|_| !MUTATED) else",
        }],
    },
    Mutant {
        name: "import-without-command",
        what: "a standby reimports without being asked after the source compacts past its revision",
        escaped: "our bug",
        caught_by: "standby protected",
        edits: &[
            Edit {
                file: FOLLOW,
                find: "let imports = state.phase",
                replace: "let imports = MUTATED && source.compacted_above(state.revision).await?.is_some() || state.phase",
            },
            Edit {
                file: STATE,
                find: "continues(after) && self.phase == Phase::Importing",
                replace: "continues(after) && (MUTATED || self.phase == Phase::Importing)",
            },
        ],
    },
    Mutant {
        name: "older-users-copied",
        what: "a standby follows a source that has the same keys but outdated users",
        escaped: "our bug",
        caught_by: "standby protected",
        edits: &[Edit {
            file: CONTINUITY,
            find: "if version < copied",
            replace: "if !MUTATED && version < copied",
        }],
    },
    Mutant {
        name: "users-before-check",
        what: "a standby copies the source's users without comparing the keys first",
        escaped: "our bug",
        caught_by: "standby protected",
        edits: &[Edit {
            file: FOLLOW,
            find: "    check_continuity(cluster, source).await?;",
            replace: "    if !MUTATED { check_continuity(cluster, source).await?; }",
        }],
    },
    Mutant {
        name: "no-regular-comparison",
        what: "a standby compares keys only when it reconnects",
        escaped: "our bug",
        caught_by: "standby liveness",
        edits: &[Edit {
            file: FOLLOW,
            find: "if self.comparison.backoff.tick()",
            replace: "if !MUTATED && self.comparison.backoff.tick()",
        }],
    },
    Mutant {
        name: "new-users-for-old-copy",
        what: "a reimport replaces the users before it replaces the keys",
        escaped: "synthetic",
        caught_by: "standby protected",
        edits: &[Edit {
            file: FOLLOW,
            find: "if is_first {",
            replace: "if is_first || MUTATED {",
        }],
    },
    Mutant {
        name: "wiped-source-followed",
        what: "a standby does not report that the source's revision has decreased",
        escaped: "synthetic",
        caught_by: "standby liveness",
        edits: &[Edit {
            file: CONTINUITY,
            find: "if revision < known",
            replace: "if !MUTATED && revision < known",
        }],
    },
    Mutant {
        name: "revision-read-before-fence",
        what: "the final revision is read before the source is fenced",
        escaped: "synthetic",
        caught_by: "standby liveness",
        edits: &[Edit {
            file: CUTOVER,
            find: "    source.set_fence(epoch, true).await?;
    let revision = catch_up(cluster, source).await?;",
            replace: "    let early = if MUTATED { Some(catch_up(cluster, source).await?) } else { None };
    source.set_fence(epoch, true).await?;
    let revision = match early { Some(it) => it, None => catch_up(cluster, source).await? };",
        }],
    },
    Mutant {
        name: "leases-read-before-fence",
        what: "the leases are not read again after the source is fenced",
        escaped: "synthetic",
        caught_by: "standby complete",
        edits: &[Edit {
            file: CUTOVER,
            find: "    copy_leases(cluster, source, epoch, RECHECKED_LEASES).await?;",
            replace: "    if !MUTATED { copy_leases(cluster, source, epoch, RECHECKED_LEASES).await?; }",
        }],
    },
    Mutant {
        name: "lease-id-granted-again",
        what: "a standby never rereads the TTL of a known lease",
        escaped: "synthetic",
        caught_by: "standby complete",
        edits: &[Edit {
            file: FOLLOW,
            find: ".saturating_add(rechecked)",
            replace: ".saturating_add(if MUTATED { 0 } else { rechecked })",
        }],
    },
    Mutant {
        name: "users-read-before-fence",
        what: "the users are not checked again after the source is fenced",
        escaped: "synthetic",
        caught_by: "standby complete",
        edits: &[Edit {
            file: FOLLOW,
            find: "Some(version) if state.users != Some(version)",
            replace: "Some(version) if !MUTATED && state.users != Some(version)",
        }],
    },
    Mutant {
        name: "late-hold",
        what: "a delayed report that the standby has bound the source's address is accepted after \
               its cutover was aborted",
        escaped: "synthetic",
        caught_by: "standby alone",
        edits: &[Edit {
            file: STATE,
            find: "Step::Hold { epoch, .. } => is(",
            replace: "Step::Hold { epoch, .. } => MUTATED || is(",
        }],
    },
    Mutant {
        name: "late-promotion",
        what: "a delayed promotion takes effect after its cutover was aborted",
        escaped: "synthetic",
        caught_by: "standby alone",
        edits: &[Edit {
            file: STATE,
            find: "is(Phase::Stopping, epoch) && has_all(self.final",
            replace: "(MUTATED || is(Phase::Stopping, epoch)) && has_all(self.final",
        }],
    },
    Mutant {
        name: "abort-after-promotion",
        what: "a promoted store accepts an abort",
        escaped: "synthetic",
        caught_by: "standby final",
        edits: &[Edit {
            file: STATE,
            find: "_ if self.phase == Phase::Promoted",
            replace: "_ if !MUTATED && self.phase == Phase::Promoted",
        }],
    },
    Mutant {
        name: "timeout-counts-as-refusal",
        what: "a source member is considered stopped when connecting to it times out",
        escaped: "synthetic",
        caught_by: "standby alone",
        edits: &[Edit {
            file: CUTOVER,
            find: "        Probe::Refuses => None,",
            replace: "        Probe::Unknown(_) if MUTATED => None,
        Probe::Refuses => None,",
        }],
    },
    Mutant {
        name: "abort-keeps-epoch",
        what: "an abort does not advance the cutover epoch, so the fence is never lifted",
        escaped: "synthetic",
        caught_by: "standby abort",
        edits: &[Edit {
            file: STATE,
            find: "self.epoch = self.epoch.wrapping_add(1);",
            replace: "self.epoch = self.epoch.wrapping_add(u64::from(!MUTATED));",
        }],
    },
    Mutant {
        name: "fence-lifted-before-abort",
        what: "the fence is lifted before the abort is committed",
        escaped: "synthetic",
        caught_by: "standby fence",
        edits: &[Edit {
            file: CUTOVER,
            find: "    match apply_step(cluster, Step::Abort { epoch }).await {",
            replace: "    if MUTATED {
        let (source, state) = (connect().await?, read_following(cluster).await?);
        poll_source(&source, &state).await?;
        source.set_fence(state.epoch, false).await?;
        }
    match apply_step(cluster, Step::Abort { epoch }).await {",
        }],
    },
    Mutant {
        name: "disarmed-fence-unnoticed",
        what: "a cutover does not check that its fence is still set",
        escaped: "synthetic",
        caught_by: "standby complete",
        edits: &[Edit {
            file: FOLLOW,
            find: "|| !source.fences().await?",
            replace: "|| !MUTATED && !source.fences().await?",
        }],
    },
    Mutant {
        name: "foreign-fence-ignored",
        what: "a cutover continues although another standby has fenced the source",
        escaped: "synthetic",
        caught_by: "standby alone",
        edits: &[Edit {
            file: CUTOVER,
            find: "        Some(id) => Err(Error::ForeignFence",
            replace: "        Some(_) if MUTATED => Ok(fences),
        Some(id) => Err(Error::ForeignFence",
        }],
    },
    Mutant {
        name: "fence-at-any-lag",
        what: "the source is fenced regardless of the replication lag",
        escaped: "our bug",
        caught_by: "standby pause",
        edits: &[Edit {
            file: CUTOVER,
            find: "if lag_ms <= allowed_ms {",
            replace: "if MUTATED || lag_ms <= allowed_ms {",
        }],
    },
    Mutant {
        name: "lag-not-measured-again",
        what: "the lag is not measured again right before fencing",
        escaped: "synthetic",
        caught_by: "standby pause",
        edits: &[Edit {
            file: CUTOVER,
            find: "    await_small_lag(cluster, source, operator).await?;
    operator.report(Progress::Fencing);",
            replace: "    if !MUTATED { await_small_lag(cluster, source, operator).await?; }
    operator.report(Progress::Fencing);",
        }],
    },
    Mutant {
        name: "pause-without-maximum",
        what: "a cutover blocks writes for longer than the maximum pause",
        escaped: "our bug",
        caught_by: "standby pause",
        edits: &[Edit {
            file: CUTOVER,
            find: "let limit_ms = operator.max_pause_ms();",
            replace: "let limit_ms = if MUTATED { 1 << 40 } else { operator.max_pause_ms() };",
        }],
    },
    Mutant {
        name: "pause-until-abort",
        what: "after the maximum pause, the fence stays set until the abort is committed",
        escaped: "synthetic",
        caught_by: "standby pause",
        edits: &[Edit {
            file: CUTOVER,
            find: "if copied.is_err() &&",
            replace: "if !MUTATED && copied.is_err() &&",
        }],
    },
    Mutant {
        name: "fence-lifted-after-stop",
        what: "the fence is lifted although the `Stopping` phase may already be committed",
        escaped: "synthetic",
        caught_by: "standby fence",
        edits: &[Edit {
            file: CUTOVER,
            find: "        result => result.map(|_| operator.report(Progress::Copied(revision))),",
            replace: "        Err(error) if MUTATED => source.set_fence(epoch, false).await.and(Err(error)),
        result => result.map(|_| operator.report(Progress::Copied(revision))),",
        }],
    },
    Mutant {
        name: "abort-overtaken-by-stop",
        what: "a failed cutover aborts itself although another command may already be stopping the \
               source",
        escaped: "our bug",
        caught_by: "standby pause",
        edits: &[Edit {
            file: CUTOVER,
            find: "let unused = apply_step(cluster, Step::Fence { epoch }).await?.epoch;",
            replace: "let unused = if MUTATED { epoch } else { apply_step(cluster, Step::Fence { epoch }).await?.epoch };",
        }],
    },
    Mutant {
        name: "promotion-awaits-stop-command",
        what: "the promotion waits for the stop command to exit",
        escaped: "our bug",
        caught_by: "standby liveness",
        edits: &[Edit {
            file: CUTOVER,
            find: "        let stop = operator.stop_source();",
            replace: "        while MUTATED && operator.stop_source() == StopCommand::Running { cluster.sleep(POLL_MS).await; }
        let stop = operator.stop_source();",
        }],
    },
    Mutant {
        name: "stop-command-believed",
        what: "a successful stop command is taken as proof that the source has stopped",
        escaped: "synthetic",
        caught_by: "standby alone",
        edits: &[Edit {
            file: CUTOVER,
            find: "open.first().cloned() else",
            replace: "open.first().cloned().filter(|_| !MUTATED || last_stop != Some(StopCommand::Succeeded)) else",
        }],
    },
    Mutant {
        name: "resumed-without-checks",
        what: "a resumed cutover fences the source without repeating its checks",
        escaped: "our bug",
        caught_by: "standby fence",
        edits: &[Edit {
            file: CUTOVER,
            find: "        (Phase::Fencing, Some(source)) => {",
            replace: "        (Phase::Fencing, _) if MUTATED => apply_step(cluster, Step::Fence { epoch: state.epoch }).await?.epoch,
        (Phase::Fencing, Some(source)) => {",
        }],
    },
    Mutant {
        name: "error-counts-as-silence",
        what: "a source that responds only with errors is considered lost",
        escaped: "our bug",
        caught_by: "standby alone",
        edits: &[Edit {
            file: CUTOVER,
            find: "        Some(answer) => Err(Error::NotLost(answer)),",
            replace: "        Some(_) if MUTATED => Ok(state),
        Some(answer) => Err(Error::NotLost(answer)),",
        }],
    },
    Mutant {
        name: "leases-not-restarted",
        what: "the promotion does not reset leases to their full TTL",
        escaped: "synthetic",
        caught_by: "standby complete",
        edits: &[Edit {
            file: APPLY,
            find: "restart_leases(standby.time_ms,",
            replace: "restart_leases(if MUTATED { 0 } else { standby.time_ms },",
        }],
    },
    Mutant {
        name: "promotion-alone-without-jump",
        what: "a forced promotion reuses the revisions of the lost source",
        escaped: "synthetic",
        caught_by: "standby complete",
        edits: &[Edit {
            file: APPLY,
            find: "self.map.bump_revision(date_ms);",
            replace: "if !MUTATED { self.map.bump_revision(date_ms); }",
        }],
    },
];
