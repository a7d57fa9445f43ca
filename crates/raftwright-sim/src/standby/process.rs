//! Implements the I/O traits of `raftwright_migrate` for the simulated standby and its source
//! cluster.
//!
//! Every request passes through [`Process::call`], which can delay it, lose it, lose its response,
//! or kill the calling task.

use std::{cell::Cell, cell::RefCell, cell::RefMut, future::poll_fn, rc::Rc, task::Poll};

use bytes::Bytes;
use raftwright_migrate::{Cluster, Error, Records, Snapshot, Source};
use raftwright_server::Queries;
use raftwright_store::standby::Step;
use raftwright_store::{Answer, Command, Command::SetFence, Keys, Query, Range, Record};

use super::life::contents;
use super::operator::Invocation;
use super::world::{SOURCE, World, apply};

/// The cluster that a request is sent to: the constructor of its errors, and the names of its three
/// kinds of request faults.
type Side = (fn(String) -> Error, [&'static str; 3]);

/// Requests to the standby.
const OURS: Side = (Error::Cluster, ["request lost", "request unanswered", "request late"]);
/// Requests to the source.
pub(super) const THEIRS: Side = (Error::Source, ["call lost", "call unanswered", "call late"]);

/// Each kind of fault affects about one read in this many.
const READ: u64 = 800;
/// Each kind of fault affects about one write in this many, if the replication task sends it.
pub(super) const WRITE: u64 = 100;
/// Each kind of fault affects about one write in this many, if an operator's command sends it.
const COMMAND: u64 = 12;

/// The handle through which a simulated task does its I/O. The task is either the replication task
/// on the standby's leader, or an operator's command.
#[derive(Clone, Copy)]
pub(super) struct Process<'a> {
    pub world: &'a RefCell<World>,
    /// `true` for the replication task, `false` for a command.
    pub is_follower: bool,
    pub invocation: &'a Invocation,
    /// The connection to the source: the member's index, the index of the source's life (which
    /// changes when the source is wiped or restored), and the rarity of faults.
    pub connection: (usize, usize, u64),
}

/// A snapshot that was downloaded from the source.
struct Download<'a> {
    process: Process<'a>,
    life: usize,
    compacted: u64,
    records: Option<Vec<Record>>,
    users: u64,
    /// The value of [`World::users_copies`] before the download.
    users_copies: u64,
}

/// A watch on all keys of the source.
struct Watch<'a> {
    process: Process<'a>,
    /// The last revision that the watch has delivered.
    after: u64,
    /// Whether the watch has caught up. It then receives each change immediately, so history
    /// compaction does not affect it.
    is_synced: bool,
}

impl<'a> Process<'a> {
    pub(super) fn world(self) -> RefMut<'a, World> {
        self.world.borrow_mut()
    }

    /// Waits until the condition `holds` is true.
    pub(super) async fn until(self, holds: impl Fn(&World) -> bool) {
        poll_fn(|_| if holds(&self.world()) { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Sends a request, which runs `effect` when it arrives, and waits for the response. Each kind
    /// of fault affects about one request in `rarity`.
    ///
    /// The request takes effect even if the calling task is killed in the meantime. If `effect`
    /// returns `None`, the request fails as if there were no response.
    pub(super) async fn call<T: 'static>(
        self,
        (error, [lost, unanswered, late]): Side,
        rarity: u64,
        effect: impl FnOnce(&mut World) -> Option<T> + 'static,
    ) -> Result<T, Error> {
        let (answer, world) = (Rc::new(Cell::new(None)), || self.world());
        let there = 1 + world().delay("slow", 30);
        let back = 1 + world().delay("slow", 30);
        let (late, sender) = (world().delay(late, rarity), Rc::clone(&answer));
        if !world().fault(lost, rarity) {
            world().after(there + late, move |world| sender.set(effect(world)));
        }
        let killed = if self.is_follower { "follower killed" } else { "command killed" };
        let is_killed = world().fault(killed, 2 * rarity);
        world().is_task_killed |= is_killed;
        self.sleep(there + back).await;
        match answer.take() {
            Some(answer) if !world().fault(unanswered, rarity) => Ok(answer),
            _ => Err(error("no answer".into())),
        }
    }

    /// Connects to a random member of the source. Returns a handle that uses the new connection.
    pub(super) async fn connect(self) -> Result<Self, Error> {
        let open = |world: &mut World| Some((world.below(3) as usize, world.earlier.len(), READ));
        Ok(Self { connection: self.call(THEIRS, READ, open).await?, ..self })
    }

    /// Sends a request on the connection to the source. The request fails if the member is down,
    /// the source has no quorum or rejects the credentials, or the source has been replaced since
    /// the connection was opened (unless a proxy hides that).
    async fn ask<T: 'static>(self, f: impl FnOnce(&mut World) -> T + 'static) -> Result<T, Error> {
        let (member, life, rarity) = self.connection;
        let serves = move |it: &World| {
            it.is_up[member]
                && (it.earlier.len() == life || it.is_hidden && it.earlier.len() == life + 1)
        };
        let effect = move |it: &mut World| {
            (serves(it) && it.has_quorum() && it.refuses_until <= it.now).then(|| f(it))
        };
        self.call(THEIRS, rarity, effect).await
    }
}

impl Cluster for Process<'_> {
    const PIECE_BYTES: usize = 250;
    const PAGE_KEYS: u64 = 3;
    const COMPARE_PAUSES_MS: [u64; 2] = [500, 3000];

    async fn write(&self, command: Bytes) -> Result<Bytes, Error> {
        let Ok(Command::Standby(step)) = Command::decode(&command) else {
            panic!("the command is not a standby step")
        };
        let rarity = if self.is_follower { WRITE } else { COMMAND };
        let watch = self.watch_step(&step);
        if matches!(step, Step::Fence { .. }) {
            self.cross_link().await;
        }
        if matches!(step, Step::Stop { .. }) && self.world().fault("request late", 16) {
            // Fail at once, but apply the step a moment later, so that it races with the abort that
            // follows the error.
            let ms = self.world().below(5);
            self.world().after(ms, move |world| _ = world.write(&step));
            return Err(Error::Cluster("no answer".into()));
        }
        let write = move |world: &mut World| {
            watch(world, &step);
            Some(world.write(&step).encode())
        };
        self.call(OURS, rarity, write).await
    }

    async fn read(&self, query: Bytes) -> Result<Bytes, Error> {
        self.call(OURS, READ, move |world| Some(world.standby.query(&query))).await
    }

    async fn sleep(&self, ms: u64) {
        let end = self.date_ms() + ms;
        // Schedule an empty event, so that the clock stops at the deadline.
        self.world().after(ms, |_| {});
        self.until(|world| world.now >= end).await;
    }

    fn date_ms(&self) -> u64 {
        self.world().now
    }
}

impl Source for Process<'_> {
    async fn revision(&self) -> Result<(u64, u64), Error> {
        self.ask(|world| (world.source.id, world.source.store.revision())).await
    }

    async fn snapshot(&self) -> Result<impl Snapshot, Error> {
        let users_copies = self.call(OURS, READ, |world| Some(world.users_copies)).await?;
        let take = |world: &mut World| {
            let oldest = world.source.compacted;
            let mut records = contents(&world.source.store, oldest, oldest, u64::MAX)
                .expect("the source keeps its whole history");
            records.sort_by_key(Record::mod_revision);
            (oldest, records, world.source.users, world.earlier.len())
        };
        let (compacted, records, users, life) = self.ask(take).await?;
        Ok(Download {
            process: *self,
            life,
            compacted,
            records: Some(records),
            users,
            users_copies,
        })
    }

    async fn watch(&self, after: u64) -> Result<impl Records, Error> {
        let newest = self.ask(|world| world.source.store.revision()).await?;
        let after = if after == 0 { newest } else { after };
        Ok(Watch { process: *self, after, is_synced: after == newest })
    }

    async fn compacted_above(&self, revision: u64) -> Result<Option<u64>, Error> {
        self.ask(move |world| Some(world.source.compacted).filter(|first| *first > revision)).await
    }

    async fn range(&self, keys: Keys, revision: u64, limit: u64) -> Result<Vec<Record>, Error> {
        let query = Query::Range(Range { revision, limit, ..Range::of(keys) });
        let read =
            move |world: &mut World| (world.source.store.ask(&query), world.source.compacted);
        match self.ask(read).await? {
            (_, oldest) if revision < oldest => Err(Error::Compacted),
            (Answer::Range { found, .. }, _) => Ok(found.records),
            _ => Err(Error::Source("a future revision".into())),
        }
    }

    async fn leases(&self) -> Result<Vec<u64>, Error> {
        self.world().require_fit(self.connection.1, "the leases");
        self.ask(|world| world.source.store.lease_ids()).await
    }

    async fn ttls_ms(&self, ids: &[u64]) -> Result<Vec<u64>, Error> {
        let view = self.ask(|world| world.source.store.map_view()).await?;
        Ok(ids.iter().map(|id| view.leases().find(|it| it.0 == *id).map_or(0, |it| it.1)).collect())
    }

    async fn users_version(&self) -> Result<Option<u64>, Error> {
        self.ask(|world| Some(world.source.users)).await
    }

    async fn fences(&self) -> Result<Vec<u64>, Error> {
        let list = |world: &mut World| {
            world.checked_fence =
                world.source.store.fences().max().unwrap_or(0).max(world.checked_fence);
            world.source.store.fences().collect()
        };
        self.ask(list).await
    }

    async fn set_fence(&self, id: u64, is_on: bool) -> Result<(), Error> {
        let ((member, life, _), epoch) = (self.connection, self.world().state().epoch);
        let is_own =
            !self.is_follower && id != SOURCE && (is_on || self.take_fence(id) || id < epoch);
        self.world().require(
            is_own,
            "standby fence",
            "a task changed a fence that it does not own",
        );
        if is_on {
            self.world().require_fit(life, "the place");
            self.begin_pause(id);
        }
        let set =
            move |it: &mut World| _ = apply(&mut it.source.store, it.now, SetFence { id, is_on });
        Self { connection: (member, life, COMMAND), ..*self }.ask(set).await
    }

    async fn addresses(&self) -> Result<Vec<String>, Error> {
        self.ask(|_| ["0", "1", "2"].map(String::from).into()).await
    }

    async fn peer_addresses(&self) -> Result<Vec<String>, Error> {
        self.addresses().await
    }
}

impl Records for Download<'_> {
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        Ok(self.records.take())
    }
}

impl Snapshot for Download<'_> {
    fn compacted(&self) -> u64 {
        self.compacted
    }

    async fn copy_users(&self) -> Result<(), Error> {
        let Self { life, users, users_copies, .. } = *self;
        let replace = move |world: &mut World| {
            world.require_fit(life, "the users");
            if world.users_copies != users_copies {
                return None;
            }
            world.users = Some(users);
            world.users_copies += 1;
            Some(())
        };
        self.process.call(OURS, WRITE, replace).await
    }
}

impl Records for Watch<'_> {
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        let Self { process, after, is_synced } = *self;
        process.until(|world| world.source.store.revision() > after).await;
        let read = move |world: &mut World| {
            let oldest = world.source.compacted;
            let has_next = after >= oldest || is_synced && !world.fault("watch falls behind", 6);
            let goes_on = has_next || world.fault("watch skips", 4);
            let bytes = world.below(2000);
            let changes = world.source.store.changes(
                &Keys::prefix(""),
                if has_next { after } else { oldest },
                bytes,
            );
            changes.ok().filter(|_| goes_on).unwrap_or_default()
        };
        let (changes, through) = process.ask(read).await?;
        process.cross_link().await;
        self.after = through;
        self.is_synced = true;
        let records = Vec::from_iter(changes.into_iter().map(|change| change.record));
        Ok(if records.is_empty() { None } else { Some(records) })
    }
}
