//! The main loop of a node, which runs its server and restarts it whenever its membership changes.
//!
//! Each *run* creates a [`Server`] from the identity in the data directory, and drives it with a
//! [`Reactor`] until it finishes. For example, a node that joins a cluster and is later removed
//! goes through three runs:
//!
//! ```text
//! run  identity  server           finishes when
//! 1    New       Server::Joining  the cluster admits the server
//! 2    Member    Server::Member   the member is removed
//! 3    Removed   Server::Joining  the node is stopped
//! ```
//!
//! A member that finds corruption in its log also runs as `Server::Joining` while it waits to be
//! repaired, and so does a [dismissed](Dismissal) member.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftwright_core::Config;
use raftwright_log::{DataDir, Log, MemberIdentity, NodeState, OpenError, Options};
use raftwright_replica::DynStateMachine;
use raftwright_replica::notice::Notice;
use raftwright_replica::replica::{Halt, Limits, Machine, initial_membership, read_shown_mark};
use raftwright_replica::server::{Dismissal, Joining, LogSpace, Member, Next, Server, Start};
use raftwright_replica::storage::database::load_state;
use raftwright_replica::storage::group_commit::NO_SPACE_RETRY_MS;
use raftwright_replica::storage::repair::{Corruption, continue_after_state};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::join::mark_as_used;
use crate::runtime::context::NodeContext;
use crate::runtime::listen::ListenAddress;
use crate::runtime::reactor::{Reactor, Workers};
use crate::workers::output::{Lines, OutputThread};
use crate::workers::snapshots::{SnapshotThreads, make_room_at_startup};
use crate::workers::wal::Wal;
use crate::workers::{helper, host};
use crate::{Failure, FailureClass, notice};

/// State that is passed from one run of the server to the next.
struct CarryOver {
    /// The application's state machine and its output callback. Taken when the log is first opened.
    initial_parts: Option<(Box<dyn DynStateMachine>, Lines)>,
    /// The state machine, while it is not owned by a member.
    machine: Option<Machine>,
    /// The output thread, which the first run as a member starts.
    output: Option<OutputThread>,
    /// A description of the corruption that the previous run found in the log.
    corruption: Option<String>,
    /// Why the previous run was dismissed.
    dismissal: Option<Dismissal>,
}

/// Runs a node until it stops. The server is restarted whenever it becomes a member or is removed.
pub(crate) async fn run(
    mut context: NodeContext,
    mut dir: DataDir,
    machine: Box<dyn DynStateMachine>,
    lines: Lines,
    limits: Limits,
    listen_address: ListenAddress,
) -> Result<(), Failure> {
    let Some(listeners) = listen_address.wait_for_listeners(&mut context).await? else {
        return Ok(());
    };
    context.accept_from(listeners).map_err(Failure::cannot("register the listening sockets"))?;

    let mut carry_over = CarryOver {
        initial_parts: Some((machine, lines)),
        machine: None,
        output: None,
        corruption: None,
        dismissal: None,
    };
    loop {
        context.begin_run(dir.identity());
        let repairs = dir.repairs().map_err(Failure::cannot("list the data directory"))?;
        context.observed.repairs.store(repairs as u64, Ordering::Relaxed);

        let wal_wake = Arc::new(Notify::new());
        let (server, workers) = match (dir.identity().clone(), carry_over.dismissal.take()) {
            (NodeState::Member(me), Some(why)) => {
                let joining = Joining::dismissed(context.settings.clone(), me, why, context.now());
                (Server::Joining(Box::new(joining)), None)
            }
            (NodeState::Member(me), None) => {
                match load_member(&mut context, &mut dir, &me, &mut carry_over).await {
                    Ok(Some((mut log, machine))) => {
                        let persistence = machine.persistence();
                        let member =
                            create_member(&context, me, &mut log, machine, limits.clone())?;
                        let workers = start_workers(&context, &dir, log, persistence, &wal_wake)
                            .map_err(Failure::cannot("start a thread"))?;
                        (Server::Member(Box::new(member)), Some(workers))
                    }
                    Ok(None) => return Ok(()),
                    Err(Failure { class: FailureClass::Corrupt, what, .. }) => {
                        (await_repair(&context, &dir, me, &what)?, None)
                    }
                    Err(failure) => return Err(failure),
                }
            }
            _ => (Server::Joining(Box::new(create_joining(&mut context, &dir)?)), None),
        };
        let cluster = server.member().map(|member| member.identity().cluster);
        context.handshakes.set_cluster(cluster, dir.identity());
        if let Some(file) = cluster.and(context.handshakes.security.secret_file.as_deref()) {
            mark_as_used(file);
        }

        let reactor = Reactor::new(
            &mut context,
            &mut dir,
            carry_over.output.as_ref(),
            server,
            workers,
            wal_wake,
        );
        let next = reactor.run().await?;
        if end_run(next, &mut dir, &mut carry_over)?.is_break() {
            return Ok(());
        }
        // Only the first run examines the backup target, so its thread can end.
        #[cfg(feature = "backup")]
        drop(context.first_start.take());
    }
}

/// Creates the server for a data directory that has no member that may run.
fn create_joining(context: &mut NodeContext, dir: &DataDir) -> Result<Joining, Failure> {
    let (settings, seed, now) = (context.settings.clone(), rand::random(), context.now());
    #[cfg(feature = "backup")]
    if let Some(first_start) = context.first_start_settings.take() {
        let jobs = first_start
            .spawn(context.sender.clone())
            .map_err(Failure::cannot("start examining the backup target"))?;
        context.first_start = Some(jobs);
        let incarnation = dir.identity().incarnation();
        return Ok(Joining::with_backup(settings, incarnation, seed, now));
    }
    Ok(Joining::new(settings, dir.identity(), seed, now))
}

/// Saves the results of a finished run, and decides whether to start another run.
fn end_run(
    next: Next,
    dir: &mut DataDir,
    carry_over: &mut CarryOver,
) -> Result<ControlFlow<()>, Failure> {
    match next {
        Next::Stop(removal) => {
            if let Some(state) = removal {
                store_removal(dir, *state)?;
            }
            Ok(ControlFlow::Break(()))
        }
        Next::Unsaved => Err(Failure::new(
            FailureClass::StateMachine,
            "the node has stopped, but could not save its state, so its next start replays \
             commands; the log says why; fix that, and restart the same release before you deploy \
             another",
        )),
        Next::Live(removal) => {
            if let Some(removal) = removal {
                let (state, machine) = *removal;
                carry_over.machine = Some(machine);
                store_removal(dir, state)?;
            }
            Ok(ControlFlow::Continue(()))
        }
        Next::Repair(what, machine) => {
            carry_over.machine = Some(*machine);
            carry_over.corruption = Some(what);
            Ok(ControlFlow::Continue(()))
        }
        Next::Dismissed(why, machine) => {
            carry_over.machine = Some(*machine);
            carry_over.dismissal = Some(why);
            Ok(ControlFlow::Continue(()))
        }
        Next::LeftOut(why) => Err(Failure::new(FailureClass::NotMember, why)),
        Next::Halted(Halt::UnknownFormat(what)) => {
            Err(Failure::new(FailureClass::UnknownFormat, what))
        }
        Next::Halted(Halt::StateMachine(what, source)) => {
            Err(Failure { class: FailureClass::StateMachine, what, source })
        }
        Next::Corrupt(what) => Err(Failure::new(FailureClass::Corrupt, what)),
    }
}

/// Opens a member's log and loads its state machine. Returns `None` if the node is asked to stop in
/// the meantime.
async fn load_member(
    context: &mut NodeContext,
    dir: &mut DataDir,
    me: &MemberIdentity,
    carry_over: &mut CarryOver,
) -> Result<Option<(Log, Machine)>, Failure> {
    if let Some(what) = carry_over.corruption.take() {
        return Err(Failure::new(FailureClass::Corrupt, what));
    }

    if let Some(cluster) = me.lineage.superseded_by {
        let what = format!(
            "version 0.6.0 has marked this member as superseded by cluster {cluster:032x}, so it \
             does not start; its data is unchanged. If no cluster serves, force a new one from the \
             member with the newest log. This server cannot tell which that is: compare the last \
             entries with raft log stat DIR"
        );
        return Err(Failure::new(FailureClass::Identity, what));
    }
    for notice in context.settings.member_start_notices(me) {
        notice::emit(&notice);
    }
    let Some(mut log) = open_log(context, dir).await? else { return Ok(None) };
    for note in &log.recovered.notes {
        notice::emit(&Notice::Fact(note.clone()));
    }

    // Only the first run as a member sets up the state machine, its output and its feed.
    let is_first_run = carry_over.initial_parts.is_some();
    if let Some((apply, lines)) = carry_over.initial_parts.take() {
        let (mark, lost) = read_shown_mark(dir, log.recovered.last_index)
            .map_err(Failure::cannot("access the file SHOWN, which tracks printed output"))?;
        if let Some(lost) = &lost {
            notice::emit(lost);
        }
        carry_over.machine = Some(Machine::new(apply, mark.index(), initial_membership(me)));
        let started = OutputThread::start(mark, lines);
        carry_over.output = Some(started.map_err(Failure::cannot("start a thread"))?);
    }

    let machine = carry_over.machine.as_mut().expect("every run passes on the state machine");
    continue_after_state(dir, &mut log, machine)?;
    match load_state(&mut log, machine) {
        Ok(notices) => notices.iter().for_each(notice::emit),
        Err(error) if error.is_corruption(&log.recovered) => {
            return Err(Failure::from_error(FailureClass::Corrupt, error));
        }
        Err(error) => return Err(error.into()),
    }
    if is_first_run && let Some(warning) = context.feed.load(dir, me, machine) {
        notice::emit(&warning);
    }
    Ok(carry_over.machine.take().map(|machine| (log, machine)))
}

/// Returns a server that waits for this member to be repaired. `what` describes the corruption.
fn await_repair(
    context: &NodeContext,
    dir: &DataDir,
    me: MemberIdentity,
    what: &str,
) -> Result<Server, Failure> {
    let corruption = Corruption::assess(dir, me, what)
        .map_err(|why| Failure::new(FailureClass::Corrupt, format!("{what}; {why}")))?;
    let joining =
        Joining::corrupt(context.settings.clone(), corruption, rand::random(), context.now());
    Ok(Server::Joining(Box::new(joining)))
}

/// Records in the data directory that the member was removed.
fn store_removal(dir: &mut DataDir, state: NodeState) -> Result<(), Failure> {
    dir.set_identity(state)
        .map_err(Failure::cannot("record the member's removal in the data directory"))
}

/// Opens a member's log. Returns `None` if the node is asked to stop in the meantime.
///
/// If the disk is full, this waits for free space. The member cannot start without its log, because
/// the log holds its votes and acknowledged entries, and because the restart must be recorded there
/// before any message is sent.
async fn open_log(context: &mut NodeContext, dir: &mut DataDir) -> Result<Option<Log>, Failure> {
    let mut is_logged = false;
    loop {
        match dir.open_log(Options::default()) {
            Err(error @ OpenError::NoSpace { .. }) => {
                if !is_logged {
                    is_logged = true;
                    let what = format!("{error}; the server starts as soon as space is available");
                    notice::emit(&Notice::NoSpace { what });
                }
            }
            other => return Ok(Some(other?)),
        }
        if context.unless_stopped(sleep(Duration::from_millis(NO_SPACE_RETRY_MS))).await.is_none() {
            return Ok(None);
        }
    }
}

/// Creates a member from its recovered log.
fn create_member(
    context: &NodeContext,
    me: MemberIdentity,
    log: &mut Log,
    machine: Machine,
    limits: Limits,
) -> Result<Member, Failure> {
    make_room_at_startup(&log.snapshots);
    let timeout = context.settings.election_timeout;
    let config = Config {
        election_timeout: timeout,
        heartbeat_interval: (timeout / 10).max(1),
        ..Config::new(me.id)
    };
    let start = Start {
        settings: context.settings.clone(),
        config,
        limits,
        me,
        log: &log.recovered,
        earlier_starts: std::mem::take(&mut log.earlier_starts),
        machine,
        room: LogSpace::of(&log.spares),
        seed: rand::random(),
        now: context.now(),
    };
    Ok(Member::new(start)?)
}

/// Starts the threads that work on a member's log, snapshots and backup.
fn start_workers(
    context: &NodeContext,
    dir: &DataDir,
    log: Log,
    persistence: raftwright_replica::Persistence,
    wal_wake: &Arc<Notify>,
) -> io::Result<Workers> {
    let NodeContext { observed, sender, .. } = context;
    let (spares, log_end) = (log.spares.clone(), log.writer.end_recorder());
    let wal = Wal::start(log.writer, Arc::clone(wal_wake), Arc::clone(observed))?;
    #[cfg(feature = "backup")]
    let backup = match &context.backup {
        Some(state) => Some(state.start(&log.reader, &log.snapshots, sender)?),
        None => None,
    };
    let disk = Arc::clone(dir.disk());
    let state_files = log.snapshots.state_files();
    let scrub = raftwright_log::LogScrub::new(log.reader.clone());
    observed.set_log_corruption(None);
    let helper = helper::start(log.reader, log.spares, log_end, state_files, disk, sender.clone())?;
    let snapshots = SnapshotThreads::start(&log.snapshots, persistence, sender)?;
    let host = host::start(Arc::clone(dir.disk()), scrub, Arc::clone(observed), sender.clone())?;
    Ok(Workers {
        #[cfg(feature = "backup")]
        backup,
        wal,
        helper,
        host,
        snapshots,
        spares,
    })
}
