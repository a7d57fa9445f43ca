//! The world as the code of a standby reaches it. Each call can have each fault.

use std::{cell::Cell, cell::RefCell, cell::RefMut, future::poll_fn, rc::Rc, task::Poll};

use bytes::Bytes;
use raftwright_server::StateMachine;
use raftwright_store::standby::{Cluster, Error, Records, Source};
use raftwright_store::{Answer, Command, Command::SetFence, Keys, Query, Range, Record, Store};

use super::operator::Invocation;
use super::world::{SOURCE, World, apply, contents};

/// A side: its error, and the names of its faults.
type Side = (fn(String) -> Error, [&'static str; 3]);

const OURS: Side = (Error::Cluster, ["request lost", "request unanswered", "request late"]);
pub(super) const THEIRS: Side = (Error::Source, ["call lost", "call unanswered", "call late"]);

/// Rarity of the faults of a read, of a follower's write, and of a command's.
const READ: u64 = 800;
pub(super) const WRITE: u64 = 100;
const COMMAND: u64 = 12;

/// A leader of the standby or a command, and its connection to a member of the source.
#[derive(Clone, Copy)]
pub(super) struct Process<'a> {
    pub world: &'a RefCell<World>,
    pub is_follower: bool,
    pub invocation: &'a Invocation,
    /// The member, whether it was wiped before, and the rarity of faults.
    pub connection: (usize, bool, u64),
}

/// The records of a snapshot, or a watch and the last revision that it has sent.
struct Stream<'a>(Vec<Record>, Option<(Process<'a>, u64)>);

/// Returns the id, the store, the compacted revision and the users of the cluster at the source's addresses.
fn serving(world: &World) -> (u64, &Store, u64, u64) {
    let source = (SOURCE, &world.source, world.compacted.max(1), world.users[0] + 1);
    world.wiped.as_ref().map_or(source, |(id, store)| (*id, store, store.revision(), 0))
}

impl<'a> Process<'a> {
    pub(super) fn world(self) -> RefMut<'a, World> {
        self.world.borrow_mut()
    }

    pub(super) async fn until(self, holds: impl Fn(&World) -> bool) {
        poll_fn(|_| if holds(&self.world()) { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Makes a call. It has its effect even if this process is killed meanwhile.
    pub(super) async fn call<T: 'static>(
        self,
        (error, [lost, unanswered, late]): Side,
        rarity: u64,
        effect: impl FnOnce(&mut World) -> Option<T> + 'static,
    ) -> Result<T, Error> {
        let (answer, world) = (Rc::new(Cell::new(None)), || self.world());
        let [there, back] = [(); 2].map(|()| world().delay("slow", 30)).map(|ms| ms + 1);
        let (late, sender) = (world().delay(late, rarity), Rc::clone(&answer));
        if !world().fault(lost, rarity) {
            world().after(there + late, move |world| sender.set(effect(world)));
        }
        let killed = if self.is_follower { "follower killed" } else { "command killed" };
        let is_killed = world().fault(killed, 2 * rarity);
        world().is_task_killed |= is_killed;
        self.sleep(there + back).await;
        let answer = answer.take().filter(|_| !world().fault(unanswered, rarity));
        answer.ok_or_else(|| error("no answer".into()))
    }

    pub(super) async fn connect(self) -> Result<Self, Error> {
        let open = |world: &mut World| Some((world.below(3) as usize, world.wiped.is_some(), READ));
        Ok(Self { connection: self.call(THEIRS, READ, open).await?, ..self })
    }

    /// Makes a call on the connection to the source.
    async fn ask<T: 'static>(self, f: impl FnOnce(&mut World) -> T + 'static) -> Result<T, Error> {
        let (member, is_wiped, rarity) = self.connection;
        let serves = move |it: &World| it.is_up[member] && it.wiped.is_some() == is_wiped;
        let effect = move |it: &mut World| {
            (serves(it) && it.has_quorum() && it.refuses_until <= it.now).then(|| f(it))
        };
        self.call(THEIRS, rarity, effect).await
    }
}

impl Cluster for Process<'_> {
    const PIECE_BYTES: usize = 250;

    async fn write(&self, command: Bytes) -> Result<Bytes, Error> {
        let Ok(Command::Standby(step)) = Command::decode(&command) else { panic!("no step") };
        let rarity = if self.is_follower { WRITE } else { COMMAND };
        let watch = self.watch_step(&step);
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
        self.world().after(ms, |_| {});
        self.until(|world| world.now >= end).await;
    }

    fn date_ms(&self) -> u64 {
        self.world().now
    }
}

impl Source for Process<'_> {
    async fn revision(&self) -> Result<(u64, u64), Error> {
        self.ask(|world| (serving(world).0, serving(world).1.revision())).await
    }

    async fn snapshot(&self) -> Result<(u64, impl Records), Error> {
        let before = self.call(OURS, READ, |world| Some(world.users[1])).await?;
        let take = |world: &mut World| {
            let (_, store, oldest, users) = serving(world);
            let mut records = contents(store, oldest, oldest, u64::MAX).expect("a history");
            records.sort_by_key(Record::mod_revision);
            (oldest, records, users)
        };
        let (oldest, records, users) = self.ask(take).await?;
        let replace = move |world: &mut World| {
            world.require(users > 0, "standby copy", "it gets the users of a wiped source");
            (world.users[1] == before).then(|| world.users[1] = users)
        };
        self.call(OURS, WRITE, replace).await.map(|()| (oldest, Stream(records, None)))
    }

    async fn watch(&self, after: u64) -> Result<impl Records, Error> {
        self.ask(|_| ()).await.map(|()| Stream(Vec::new(), Some((*self, after))))
    }

    async fn compacted_above(&self, revision: u64) -> Result<Option<u64>, Error> {
        self.ask(move |world| Some(serving(world).2).filter(|first| *first > revision)).await
    }

    async fn range(&self, keys: Keys, revision: u64, limit: u64) -> Result<Vec<Record>, Error> {
        let query = Query::Range(Range { revision, limit, ..Range::of(keys) });
        match self.ask(move |world| (serving(world).1.ask(&query), serving(world).2)).await? {
            (Answer::Range { found, .. }, oldest) if oldest <= revision => Ok(found.records),
            _ => Err(Error::Source("compacted".into())),
        }
    }

    async fn leases(&self) -> Result<Vec<u64>, Error> {
        self.ask(|world| serving(world).1.lease_ids()).await
    }

    async fn ttls_ms(&self, ids: &[u64]) -> Result<Vec<u64>, Error> {
        let view = self.ask(|world| serving(world).1.map_view()).await?;
        Ok(ids.iter().map(|id| view.leases().find(|it| it.0 == *id).map_or(0, |it| it.1)).collect())
    }

    async fn users_version(&self) -> Result<Option<u64>, Error> {
        self.ask(|world| Some(serving(world).3)).await
    }

    async fn fences(&self) -> Result<Vec<u64>, Error> {
        let list = |world: &mut World| {
            world.checked_fence = world.source.fences().max().unwrap_or(0).max(world.checked_fence);
            serving(world).1.fences().collect()
        };
        self.ask(list).await
    }

    async fn set_fence(&self, id: u64, is_on: bool) -> Result<(), Error> {
        let ((member, is_wiped, _), epoch) = (self.connection, self.world().state().epoch);
        let is_own = !self.is_follower
            && id != SOURCE
            && !is_wiped
            && (is_on || self.take_fence(id) || id < epoch);
        self.world().require(is_own, "standby fence", "it may not change this fence");
        if is_on {
            self.begin_pause(id);
        }
        let set = move |it: &mut World| _ = apply(&mut it.source, it.now, SetFence { id, is_on });
        Self { connection: (member, is_wiped, COMMAND), ..*self }.ask(set).await
    }

    async fn addresses(&self) -> Result<Vec<String>, Error> {
        self.ask(|_| ["0", "1", "2"].map(String::from).into()).await
    }
}

impl Records for Stream<'_> {
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        if let Some((process, after)) = self.1 {
            process.until(|world| serving(world).1.revision() > after).await;
            let read = move |world: &mut World| {
                let (oldest, bytes) = (serving(world).2, world.below(2000));
                let goes_on = after >= oldest || world.fault("watch skips", 4);
                let changes = serving(world).1.changes(&Keys::prefix(""), after.max(oldest), bytes);
                changes.ok().filter(|_| goes_on).unwrap_or_default()
            };
            let (changes, through) = process.ask(read).await?;
            let ms = process.world().delay("link congested", 60);
            process.sleep(ms).await;
            self.0.extend(changes.into_iter().map(|change| change.record));
            self.1 = Some((process, through));
        }
        Ok(Some(std::mem::take(&mut self.0)).filter(|records| !records.is_empty()))
    }
}
