//! The simulated backup target: an object store that injects faults.
//!
//! A request can be slow, be lost, take effect without a response, or take effect long after its
//! caller has timed out or crashed. In some runs, the target also loses, corrupts and swaps
//! objects.
//!
//! To model this, a write is queued in the [`Bucket`] with the time at which it takes effect,
//! independently of its response. For example:
//!
//! ```text
//! 100 ms  the uploader on n1 sends a request to remove object A; it is queued for 900 ms
//! 120 ms  the request fails with "no answer"
//! 400 ms  n1 crashes
//! 900 ms  the bucket removes A, although the uploader that sent the request no longer exists
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use raftwright_backup::{Error, Target};
use raftwright_core::{Random, Time};

use super::timers::Timers;
use crate::world::random::{choose, pick, shuffle};

/// The stored objects, and the writes that have been sent but have not taken effect yet.
///
/// Uploaders access the bucket through [`Remote`], which injects the faults. The bucket's own
/// [`Target`] implementation is for the checker's restores. It is read-only and responds
/// immediately.
#[derive(Debug)]
pub(crate) struct Bucket {
    objects: BTreeMap<String, Bytes>,
    /// Pending writes, keyed by the simulation time at which they take effect and their sequence
    /// number.
    arriving: BTreeMap<(Time, u64), Effect>,
    /// Sequence number of the most recent write.
    last_number: u64,
    /// Number of objects that were ever created.
    pub(crate) created: u64,
    /// Names of the objects that a fault has deleted, corrupted or swapped.
    pub(crate) harmed: BTreeSet<String>,
    /// Names of the injected faults that have not been added to the trace yet.
    pub(crate) faults: Vec<&'static str>,
    now: Time,
    /// All requests are lost until this time.
    down_until: Time,
    has_faults: bool,
    /// Each kind of request fault affects one request in this many. 0 disables these faults.
    fault_rarity: u64,
    /// One request in this many deletes, corrupts or swaps a stored object. 0 disables this fault.
    harm_rarity: u64,
    /// Election timeout in milliseconds. The delays are proportional to it.
    t: u64,
    random: Random,
}

/// A write to the bucket.
#[derive(Clone, Debug, derive_more::Display)]
pub(crate) enum Effect {
    #[display("creates {_0}")]
    Create(String, Bytes),
    #[display("removes {}", _0.join(", "))]
    Remove(Vec<String>),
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

/// One uploader's connection to the bucket, which adds delays and faults to each request.
pub(super) struct Remote {
    pub(super) bucket: Rc<RefCell<Bucket>>,
    pub(super) timers: Rc<Timers>,
}

impl Bucket {
    pub(super) fn new(mut random: Random, t: u64) -> Self {
        Self {
            objects: BTreeMap::new(),
            arriving: BTreeMap::new(),
            last_number: 0,
            created: 0,
            harmed: BTreeSet::new(),
            faults: Vec::new(),
            now: Time(0),
            down_until: Time(0),
            has_faults: true,
            fault_rarity: pick(&mut random, [0, 60, 300]),
            harm_rarity: pick(&mut random, [0, 0, 100]),
            t,
            random,
        }
    }

    /// Applies and returns the next pending write that is due by `now`, or returns `None` if no
    /// write is due. A write that creates an existing object has no effect and is skipped.
    pub(super) fn advance(&mut self, now: Time, has_faults: bool) -> Option<Effect> {
        (self.now, self.has_faults) = (now, has_faults);
        loop {
            let next = self.arriving.first_entry().filter(|next| next.key().0 <= now)?;
            let effect = next.remove();
            match &effect {
                Effect::Create(name, _) if self.objects.contains_key(name) => continue,
                Effect::Create(name, bytes) => {
                    self.objects.insert(name.clone(), bytes.clone());
                    self.created += 1;
                }
                Effect::Remove(names) => {
                    for name in names {
                        self.objects.remove(name);
                    }
                }
            }
            return Some(effect);
        }
    }

    /// Decides whether to inject the fault `name`, with a probability of 1 in `rarity`. Records the
    /// fault if so.
    fn fault(&mut self, name: &'static str, rarity: u64) -> bool {
        let is_due = self.has_faults && rarity > 0 && self.random.below(rarity) == 0;
        if is_due {
            self.faults.push(name);
        }
        is_due
    }

    /// Draws the delays and faults of the next request.
    fn draw_call(&mut self) -> Call {
        let (rarity, t) = (self.fault_rarity, self.t);
        if self.fault("target down", 3 * rarity) {
            self.down_until = self.now + self.random.below(8 * t);
        }
        if self.fault("object harmed", self.harm_rarity) {
            self.harm_an_object();
        }
        let longest_ms = if self.fault("target slow", rarity) { 2 * t } else { t / 100 };
        let there_ms = self.random.below(longest_ms);
        // Allow twice the one-way delay, because the caller's clock may run fast, and the response
        // must not arrive before the request has taken effect.
        let answer_ms = 2 * there_ms + 2 + self.random.below(longest_ms);
        let is_down = self.has_faults && self.now < self.down_until;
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

    /// Deletes a random object, flips one of its bits, or swaps its contents with another object.
    fn harm_an_object(&mut self) {
        let names = Vec::from_iter(self.objects.keys().cloned());
        let [Some(one), Some(other)] = [(); 2].map(|()| choose(&mut self.random, &names)) else {
            return;
        };
        let mut bytes = self.objects[one].to_vec();
        self.harmed.insert(one.clone());
        match self.random.below(3) {
            0 => {
                self.objects.remove(one);
                return;
            }
            1 => {
                let at = self.random.below(bytes.len() as u64) as usize;
                bytes[at] ^= 1;
            }
            _ => {
                self.harmed.insert(other.clone());
                bytes = self.objects.insert(other.clone(), bytes.into()).unwrap_or_default().into();
            }
        }
        self.objects.insert(one.clone(), bytes.into());
    }

    /// Queues a write that takes effect after `after_ms` milliseconds. Returns its sequence number.
    fn send(&mut self, after_ms: u64, effect: Effect) -> u64 {
        self.last_number += 1;
        self.arriving.insert((self.now + after_ms, self.last_number), effect);
        self.last_number
    }

    fn get(&self, name: &str) -> Result<Bytes, Error> {
        self.objects.get(name).cloned().ok_or_else(|| Error::Missing(name.into()))
    }

    fn names_in(&self, folder: &str, after: &str) -> Vec<String> {
        let in_folder =
            |name: &String| Some(name.strip_prefix(folder)?.strip_prefix('/')?.to_owned());
        self.objects.keys().filter_map(in_folder).filter(|name| **name > *after).collect()
    }
}

impl Target for Bucket {
    async fn create(&self, _: &str, _: Bytes) -> Result<(), Error> {
        panic!("a restore must not write to the backup target")
    }

    async fn read(&self, name: &str) -> Result<Bytes, Error> {
        self.get(name)
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Error> {
        Ok(self.names_in(folder, after))
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        let firsts =
            self.objects.keys().filter_map(|name| Some(name.split_once('/')?.0.to_owned()));
        Ok(BTreeSet::from_iter(firsts).into_iter().collect())
    }

    async fn remove(&self, _: Vec<String>) -> Result<(), Error> {
        panic!("a restore must not remove objects")
    }
}

impl Remote {
    fn draw_call(&self) -> Call {
        self.bucket.borrow_mut().draw_call()
    }

    async fn await_answer(&self, call: Call) -> Result<(), Error> {
        self.timers.sleep(call.answer_ms).await;
        if call.is_answered { Ok(()) } else { Err(Error::Target("no answer".into())) }
    }

    /// Waits until the write with this sequence number has taken effect. Waiting for the response
    /// is not enough, because the caller's clock may have jumped ahead.
    async fn await_effect(&self, number: u64) {
        while self.bucket.borrow().arriving.keys().any(|(_, it)| *it == number) {
            self.timers.sleep(1).await;
        }
    }
}

impl Target for Remote {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        let call = self.draw_call();
        let send = |ms| self.bucket.borrow_mut().send(ms, Effect::Create(name.into(), bytes));
        let number = call.effect_ms.map(send).unwrap_or_default();
        self.await_answer(call).await?;
        self.await_effect(number).await;
        Ok(())
    }

    async fn read(&self, name: &str) -> Result<Bytes, Error> {
        let found = self.bucket.borrow().get(name);
        self.await_answer(self.draw_call()).await?;
        found
    }

    /// Lists the objects in random order. An object that is created or removed during the request
    /// may or may not be included.
    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Error> {
        let before = BTreeSet::from_iter(self.bucket.borrow().names_in(folder, after));
        self.await_answer(self.draw_call()).await?;
        let bucket = &mut *self.bucket.borrow_mut();
        let then = BTreeSet::from_iter(bucket.names_in(folder, after));
        let mut names = Vec::from_iter(before.intersection(&then).cloned());
        let changed = before.symmetric_difference(&then).cloned();
        names.extend(changed.filter(|_| bucket.random.below(2) == 0));
        shuffle(&mut bucket.random, &mut names);
        Ok(names)
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        panic!("an uploader must not list other backups")
    }

    /// Removes the objects in two batches, each of which can fail or be delayed. A removal is
    /// therefore not atomic.
    async fn remove(&self, mut names: Vec<String>) -> Result<(), Error> {
        shuffle(&mut self.bucket.borrow_mut().random, &mut names);
        let second = names.split_off(names.len() / 2);
        for names in [names, second] {
            let call = self.draw_call();
            let send = |ms| self.bucket.borrow_mut().send(ms, Effect::Remove(names));
            let number = call.effect_ms.map(send).unwrap_or_default();
            self.await_answer(call).await?;
            self.await_effect(number).await;
        }
        Ok(())
    }
}
