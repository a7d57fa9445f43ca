//! An uploader's connection to the simulated object store, which injects the faults of requests.
//!
//! A request can be slow, be lost, take effect without a response, or take effect long after its
//! caller has timed out or crashed. Some stores forbid deletions.
//!
//! The connection also tracks which tamperings its uploader *knows*. A known tampering is no excuse
//! for a verified point that cannot be restored.
//!
//! - A bad chunk or log object is known as soon as the uploader has tried to read it.
//! - Anything that a listing or a manifest shows is known once the audit is complete, because an
//!   audit needs several requests to draw its conclusion. The next audit's first request marks that.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use raftwright_backup::{Error, Target};
use raftwright_core::{Random, Time};

use super::bucket::{Bucket, Effect, Object, below, first_components};
use super::timers::Timers;
use crate::world::random::{pick, shuffle};

/// The object store that all members share.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) bucket: Bucket,
    /// Names of the injected faults that have not been added to the trace yet.
    pub(super) faults: Vec<&'static str>,
    pub(super) has_faults: bool,
    pub(super) forbids_deletions: bool,
    /// All requests are lost until this time.
    down_until: Time,
    /// Each kind of request fault affects one request in this many. 0 disables these faults.
    fault_rarity: u64,
    /// One request in this many harms a stored object. 0 disables this fault.
    harm_rarity: u64,
    /// One request in this many plants an object. 0 disables this fault.
    plant_rarity: u64,
    /// Election timeout in milliseconds. The delays are proportional to it.
    t: u64,
    random: Random,
}

/// The timing and the outcome of one request.
#[derive(Clone, Copy, Debug)]
struct Call {
    /// Milliseconds until the caller receives the response or times out.
    answer_ms: u64,
    /// Milliseconds until the request takes effect, or `None` if it is lost.
    effect_ms: Option<u64>,
    is_answered: bool,
}

/// A backup target that an uploader has opened.
pub(super) struct Remote {
    pub(super) store: Rc<RefCell<Store>>,
    pub(super) timers: Rc<Timers>,
    pub(super) target: String,
    /// The key with which objects are written and read.
    pub(super) key: String,
    /// Whether the store rejects the member's credentials.
    pub(super) is_denied: bool,
    /// The numbers of the tamperings that the running audit has seen, with their backup's ID.
    pub(super) seen: RefCell<Vec<(String, u64)>>,
    /// The numbers of the tamperings that the uploader knows.
    pub(super) known: Rc<RefCell<BTreeSet<u64>>>,
}

impl Store {
    pub(super) fn new(mut random: Random, t: u64, forbids_deletions: bool) -> Self {
        Self {
            bucket: Bucket::default(),
            faults: Vec::new(),
            has_faults: true,
            forbids_deletions,
            down_until: Time(0),
            fault_rarity: pick(&mut random, [0, 100, 500]),
            harm_rarity: pick(&mut random, [0, 0, 0, 40, 150]),
            plant_rarity: pick(&mut random, [0, 0, 0, 150]),
            t,
            random,
        }
    }

    fn is_due(&mut self, rarity: u64) -> bool {
        self.has_faults && rarity > 0 && self.random.below(rarity) == 0
    }

    /// Decides whether to inject the fault `name`, with a probability of 1 in `rarity`. Records the
    /// fault if so.
    fn fault(&mut self, name: &'static str, rarity: u64) -> bool {
        let is_due = self.is_due(rarity);
        self.faults.extend(is_due.then_some(name));
        is_due
    }

    /// Draws the delays and faults of the next request.
    fn draw_call(&mut self) -> Call {
        let (rarity, t, now) = (self.fault_rarity, self.t, self.bucket.now);
        if self.fault("target down", 3 * rarity) {
            self.down_until = now + self.random.below(8 * t);
        }
        if self.is_due(self.harm_rarity) {
            self.faults.extend(self.bucket.harm_an_object(&mut self.random));
        }
        if self.is_due(self.plant_rarity) {
            self.faults.extend(self.bucket.plant_an_object(&mut self.random));
        }
        let longest_ms = if self.fault("target slow", rarity) { 2 * t } else { t / 100 };
        let there_ms = self.random.below(longest_ms);
        // Allow twice the one-way delay, because the caller's clock may run fast, and the response
        // must not arrive before the request has taken effect.
        let answer_ms = 2 * there_ms + 2 + self.random.below(longest_ms);
        let is_down = self.has_faults && now < self.down_until;
        if is_down || self.fault("target call lost", rarity) {
            return Call { answer_ms, effect_ms: None, is_answered: false };
        }
        if self.fault("target call late", rarity) {
            let effect_ms = Some(answer_ms + self.random.below(10 * t));
            return Call { answer_ms, effect_ms, is_answered: false };
        }
        let is_answered = !self.fault("target call unanswered", rarity);
        Call { answer_ms, effect_ms: Some(there_ms), is_answered }
    }
}

impl Remote {
    fn full_name(&self, name: &str) -> String {
        format!("{}/{name}", self.target)
    }

    /// Sends a request, which is a write if it has an `effect`, and waits for the response.
    async fn call(&self, effect: Option<Effect>) -> Result<(), Error> {
        let call = self.store.borrow_mut().draw_call();
        let send = |(ms, effect)| {
            let bucket = &mut self.store.borrow_mut().bucket;
            bucket.send(bucket.now + ms, effect, false)
        };
        let number = call.effect_ms.filter(|_| !self.is_denied).zip(effect).map(send);
        self.timers.sleep(call.answer_ms).await;
        if self.is_denied || !call.is_answered {
            // The audit may have to start over.
            self.seen.take();
            let why = if self.is_denied { "invalid credentials" } else { "no answer" };
            return Err(Error::Target(why.into()));
        }
        // The response can be early if the caller's clock has jumped ahead.
        while self.store.borrow().bucket.pending().any(|it| Some(it) == number) {
            self.timers.sleep(1).await;
        }
        Ok(())
    }

    fn names_in(&self, folder: &str, after: &str) -> BTreeSet<String> {
        let store = self.store.borrow();
        let names = below(store.bucket.objects(), &self.full_name(folder)).map(|(name, _)| name);
        names.filter(|name| *name > after).map(str::to_owned).collect()
    }

    /// Returns the numbers of the tamperings that a listing shows: deletions and planted objects.
    fn listed_tamperings(&self, folder: &str, after: &str) -> Vec<u64> {
        let (bucket, names) = (&self.store.borrow().bucket, self.names_in(folder, after));
        let listed =
            below(&bucket.tampered, &self.full_name(folder)).filter(|(name, tampering)| {
                *name > after && (tampering.original.is_none() || !names.contains(*name))
            });
        listed.map(|(_, tampering)| tampering.number).collect()
    }
}

fn id_of(name: &str) -> String {
    name.split('/').next().unwrap_or_default().into()
}

impl Target for Remote {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        self.call(Some(Effect::Create(self.full_name(name), Object::new(bytes, &self.key)))).await
    }

    async fn read(&self, name: &str) -> Result<Bytes, Error> {
        let full_name = self.full_name(name);
        let found = self.store.borrow_mut().bucket.download(&full_name);
        let tampering = self.store.borrow().bucket.tampered.get(&full_name).cloned();
        self.call(None).await?;
        match tampering {
            Some(it) if it.original.is_none() || name.contains("/checkpoints/") => {
                self.seen.borrow_mut().push((id_of(name), it.number));
            }
            Some(it) => self.known.borrow_mut().extend([it.number]),
            None => {}
        }
        found.ok_or_else(|| Error::Missing(name.into()))?.open(name, &self.key)
    }

    /// Lists the objects in random order. An object that is created or removed during the request
    /// may or may not be included.
    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Error> {
        let id = id_of(folder);
        if folder.ends_with("/checkpoints") {
            let mut seen = self.seen.borrow_mut();
            let complete = seen.extract_if(.., |(of, _)| *of == id).map(|(_, number)| number);
            self.known.borrow_mut().extend(complete);
        }
        let (before, tampered) =
            (self.names_in(folder, after), self.listed_tamperings(folder, after));
        self.call(None).await?;
        self.seen.borrow_mut().extend(tampered.into_iter().map(|number| (id.clone(), number)));

        let then = self.names_in(folder, after);
        let random = &mut self.store.borrow_mut().random;
        let mut names = Vec::from_iter(before.intersection(&then).cloned());
        let changed = before.symmetric_difference(&then).cloned();
        names.extend(changed.filter(|_| random.below(2) == 0));
        shuffle(random, &mut names);
        Ok(names)
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        self.call(None).await?;
        let store = self.store.borrow();
        Ok(first_components(below(store.bucket.objects(), &self.target).map(|(name, _)| name)))
    }

    /// Removes the objects in two batches, each of which can fail or be delayed. A removal is
    /// therefore not atomic.
    async fn remove(&self, names: Vec<String>) -> Result<(), Error> {
        if self.store.borrow().forbids_deletions {
            self.call(None).await?;
            self.store.borrow_mut().faults.push("deletion forbidden");
            return Err(Error::Forbidden("deletions are forbidden".into()));
        }
        let mut names = Vec::from_iter(names.iter().map(|name| self.full_name(name)));
        shuffle(&mut self.store.borrow_mut().random, &mut names);
        let second = names.split_off(names.len() / 2);
        for names in [names, second] {
            self.call(Some(Effect::Remove(names))).await?;
        }
        Ok(())
    }
}
