//! The simulated target. Its calls are slow, get lost, stay without an answer, or take effect long after their caller has
//! given up or died. In some runs it also loses, damages and swaps objects.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use raftwright_backup::{Error, Target};
use raftwright_core::{Random, Time};

use super::timers::Timers;
use crate::world::random::{choose, pick, shuffle};

/// The objects, and the changes that are on their way to them. As a [`Target`], it answers at once, and changes nothing.
#[derive(Debug)]
pub(crate) struct Bucket {
    objects: BTreeMap<String, Bytes>,
    /// Changes by their true time, and their number.
    arriving: BTreeMap<(Time, u64), Effect>,
    last_number: u64,
    /// Number of objects that were ever created.
    pub(crate) created: u64,
    /// Names of the objects that were lost, damaged or swapped.
    pub(crate) harmed: BTreeSet<String>,
    /// Names of the faults since they were last taken.
    pub(crate) faults: Vec<&'static str>,
    now: Time,
    down_until: Time,
    has_faults: bool,
    /// One call in this many has each kind of fault, and one in this many harms an object; 0 for none.
    fault_rarity: u64,
    harm_rarity: u64,
    t: u64,
    random: Random,
}

/// A change of the objects.
#[derive(Clone, Debug, derive_more::Display)]
pub(crate) enum Effect {
    #[display("creates {_0}")]
    Create(String, Bytes),
    #[display("removes {}", _0.join(", "))]
    Remove(Vec<String>),
}

/// The course of one call.
#[derive(Clone, Copy, Debug)]
struct Call {
    /// Milliseconds until the caller gets the answer, or gives up.
    answer_ms: u64,
    /// Milliseconds until it takes effect; `None` if it never does.
    effect_ms: Option<u64>,
    is_answered: bool,
}

/// The bucket as one uploader reaches it.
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

    /// Carries out the next change that has arrived by this time, and returns it unless it has changed nothing. Returns
    /// `None` if there is no such change.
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
                Effect::Remove(names) => names.iter().for_each(|it| _ = self.objects.remove(it)),
            }
            return Some(effect);
        }
    }

    /// Returns `true` for one call in `rarity`, and counts that as a fault.
    fn fault(&mut self, name: &'static str, rarity: u64) -> bool {
        let is_due = self.has_faults && rarity > 0 && self.random.below(rarity) == 0;
        self.faults.extend(is_due.then_some(name));
        is_due
    }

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
        // The clock of the caller may run fast, and the answer must not come before the effect.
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

    /// Removes an object, changes one of its bytes, or swaps it with another.
    fn harm_an_object(&mut self) {
        let names = Vec::from_iter(self.objects.keys().cloned());
        let [Some(one), Some(other)] = [(); 2].map(|()| choose(&mut self.random, &names)) else {
            return;
        };
        let mut bytes = self.objects[one].to_vec();
        self.harmed.insert(one.clone());
        match self.random.below(3) {
            0 => return drop(self.objects.remove(one)),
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

    /// Sends a change on its way. Returns its number.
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
        panic!("a restore writes to the target")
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
        panic!("a restore removes objects")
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

    /// Waits until a change has arrived. The clock of the caller may have jumped.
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

    /// An object that is created or removed during the call may be listed or not.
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
        panic!("an uploader looks at other backups")
    }

    /// The objects go in two steps, each of which may fail or be late.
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
