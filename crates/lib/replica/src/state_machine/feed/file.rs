//! Carries the recent commands across a graceful restart, in the file `FEED`.
//!
//! A graceful shutdown saves the state, so the next start replays nothing that would refill the buffer.
//! The member therefore saves the buffer too, and loads it only beside a state with the same commands.
//!
//! For example, a member has applied 52 entries, and its last command is entry 50. The file fits the
//! state of this member at index 50, 51 or 52. It does not fit the state at index 90, whether that
//! comes from a later snapshot, a resync or a release that ignores the file. A subscriber then gets a gap.

use std::io;
use std::sync::MutexGuard;

use bytes::Bytes;
use prost::Message as _;
use raftwright_core::{Index, LogId};
use raftwright_log::{DataDir, MemberIdentity};

use super::{AppliedCommand, RecentCommands};
use crate::notice::Notice;
use crate::replica::Summary;
use crate::server::{End, Server};
use crate::state_machine::{Entry, StateMachine, StateView};

/// How much larger than the buffer the file may be, because the buffer may have been larger before.
const EXCESS_BYTES_MAX: u64 = 1 << 30;

/// Saves and loads the recent commands of a [`StateView`].
#[derive(derive_more::Debug)]
#[debug("FeedFile")]
pub struct FeedFile(Box<dyn Buffer>);

/// A [`StateView`] without the type of its state machine.
trait Buffer: Send + Sync {
    fn lock(&self) -> MutexGuard<'_, RecentCommands>;
}

/// Protobuf encoding of the file's contents.
#[derive(prost::Message)]
struct SavedFeed {
    #[prost(bytes = "vec", tag = "1")]
    cluster: Vec<u8>,
    #[prost(uint64, tag = "2")]
    member: u64,
    #[prost(uint64, tag = "3")]
    last_command: u64,
    #[prost(uint64, tag = "4")]
    applied: u64,
    #[prost(message, repeated, tag = "5")]
    commands: Vec<SavedCommand>,
}

/// Protobuf encoding of an [`AppliedCommand`].
#[derive(prost::Message)]
struct SavedCommand {
    #[prost(uint64, tag = "1")]
    previous: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
    #[prost(uint64, tag = "4")]
    time_ms: u64,
    #[prost(uint64, tag = "5")]
    date_ms: u64,
    #[prost(uint32, tag = "6")]
    version: u32,
    #[prost(bytes = "bytes", tag = "7")]
    command: Bytes,
    #[prost(bytes = "bytes", tag = "8")]
    response: Bytes,
}

impl<M: StateMachine> Buffer for StateView<M> {
    fn lock(&self) -> MutexGuard<'_, RecentCommands> {
        self.recent()
    }
}

impl FeedFile {
    /// Creates the file's handle for the commands of `view`. It does nothing if `view` keeps none.
    #[must_use]
    pub fn new<M: StateMachine>(view: StateView<M>) -> Self {
        Self(Box::new(view))
    }

    /// Writes the file if the run of `server` has ended with a graceful shutdown that has saved a healthy
    /// state. Returns a warning if that fails.
    #[must_use]
    pub fn save(&self, dir: &DataDir, server: &Server, end: &End) -> Option<Notice> {
        let member = server.member().filter(|_| *end == End::Stopped)?;
        let replica = member.replica();
        if self.0.lock().bytes_max == 0 || !replica.condition().may_apply() || replica.is_unsaved()
        {
            return None;
        }
        let saved = SavedFeed::new(&mut self.0.lock(), member.identity(), replica.summary());
        let error = dir.write_feed(&saved.encode_to_vec()).err()?;
        Some(Notice::Warning(format!(
            "cannot save the recent commands in the file FEED: {error}; after the restart, a \
             subscriber that is behind gets a gap, and must read the state again"
        )))
    }

    /// Fills the buffer from the file, if the file fits `state`, which the member `me` has just loaded.
    /// Returns a warning if the file cannot be read.
    #[must_use]
    pub fn load(&self, dir: &DataDir, me: &MemberIdentity, state: &Summary) -> Option<Notice> {
        let error = self.try_load(dir, me, state).err()?;
        Some(Notice::Warning(format!(
            "cannot load the recent commands from the file FEED: {error}; a subscriber that is \
             behind gets a gap, and must read the state again"
        )))
    }

    fn try_load(&self, dir: &DataDir, me: &MemberIdentity, state: &Summary) -> io::Result<()> {
        let bytes_max = self.0.lock().bytes_max;
        if bytes_max == 0 {
            return Ok(());
        }
        let file_bytes_max = EXCESS_BYTES_MAX.saturating_add(bytes_max as u64);
        let Some(bytes) = dir.read_feed(file_bytes_max)? else { return Ok(()) };
        let saved = SavedFeed::decode(Bytes::from(bytes))?;
        if saved.fits(me, state) {
            *self.0.lock() = saved.into_buffer(bytes_max, state);
        }
        Ok(())
    }
}

impl SavedFeed {
    fn new(recent: &mut RecentCommands, me: &MemberIdentity, state: &Summary) -> Self {
        // A leader's snapshot counts as applied before it is restored into a database.
        recent.skip_to(state.last_command);
        Self {
            cluster: me.cluster.to_be_bytes().into(),
            member: me.id.0,
            last_command: recent.last.0,
            applied: state.applied().0,
            commands: recent.records.iter().map(SavedCommand::new).collect(),
        }
    }

    /// Returns `true` if this member has written the file when its state had the same commands.
    fn fits(&self, me: &MemberIdentity, state: &Summary) -> bool {
        self.cluster == me.cluster.to_be_bytes()
            && self.member == me.id.0
            && (self.last_command..=self.applied).contains(&state.applied().0)
    }

    fn into_buffer(self, bytes_max: usize, state: &Summary) -> RecentCommands {
        let mut recent = RecentCommands { bytes_max, ..RecentCommands::default() };
        for saved in self.commands {
            let SavedCommand { index, term, time_ms, date_ms, version, command, .. } = saved;
            let entry = Entry { id: LogId::new(index, term), time_ms, date_ms, version, command };
            recent.push(Index(saved.previous), &entry, &saved.response);
        }
        recent.skip_to(Index(self.last_command));
        recent.loaded_at = state.last_command;
        recent
    }
}

impl SavedCommand {
    fn new(AppliedCommand { previous, entry, response }: &AppliedCommand) -> Self {
        Self {
            previous: previous.0,
            index: entry.id.index.0,
            term: entry.id.term.0,
            time_ms: entry.time_ms,
            date_ms: entry.date_ms,
            version: entry.version,
            command: entry.command.clone(),
            response: response.clone(),
        }
    }
}
