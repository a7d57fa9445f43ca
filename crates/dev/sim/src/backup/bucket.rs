//! The contents of the simulated object store, and the faults that tamper with them.
//!
//! One [`Bucket`] holds all backup targets of a run. The full name of an object begins with its
//! target, as in `/a/ID/probe`. Objects are not really encrypted, but each remembers its key.
//!
//! A write is queued with the time at which it takes effect, independently of its response:
//!
//! ```text
//! 100 ms  the uploader on n1 sends a request to remove object A; it is queued for 900 ms
//! 120 ms  the request fails with "no answer"
//! 400 ms  n1 crashes
//! 900 ms  the bucket removes A, although the uploader that sent the request no longer exists
//! ```
//!
//! The bucket records every [`Tampering`], so that a checker can ask through a [`View`] whether a
//! restore would have succeeded without it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use raftwright_backup::{Error, Target};
use raftwright_core::{Random, Time};

use crate::world::random::{choose, pick};

/// The stored objects, and the writes that have been sent but have not taken effect yet.
#[derive(Debug, Default)]
pub(crate) struct Bucket {
    objects: BTreeMap<String, Object>,
    /// The objects that are not as the cluster has left them, by name.
    pub(crate) tampered: BTreeMap<String, Tampering>,
    /// The names of all objects that were ever tampered with.
    pub(crate) ever_tampered: BTreeSet<String>,
    /// The names that the cluster has tried to create.
    pub(crate) attempted: BTreeSet<String>,
    /// Pending writes, keyed by the time at which they take effect and their sequence number.
    arriving: BTreeMap<(Time, u64), Write>,
    /// The last sequence number of a write or a tampering.
    last_number: u64,
    /// Number of objects that the cluster has created.
    pub(crate) created: u64,
    /// If set, collects the writes that take effect.
    pub(super) recording: Option<Vec<(Time, Effect)>>,
    pub(super) now: Time,
}

#[derive(Clone, Debug)]
pub(crate) struct Object {
    pub(super) bytes: Bytes,
    /// Fingerprint of the encryption key, or an empty string for plain text.
    pub(crate) key: String,
    pub(super) created_at: Time,
    /// Whether an uploader has downloaded the object.
    pub(super) was_read: bool,
    /// An archived object is listed, but cannot be downloaded.
    pub(super) is_archived: bool,
}

/// A change to an object that the cluster has not made.
#[derive(Clone, Debug)]
pub(crate) struct Tampering {
    pub(crate) number: u64,
    /// The cluster's own object, or `None` if the present object was planted.
    pub(crate) original: Option<Object>,
    /// Whether a copy of the cluster is responsible.
    pub(crate) is_by_copy: bool,
}

/// A change to the bucket.
#[derive(Clone, Debug, derive_more::Display)]
pub(crate) enum Effect {
    #[display("creates {_0}")]
    Create(String, Object),
    #[display("removes {}", _0.join(", "))]
    Remove(Vec<String>),
}

#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) effect: Effect,
    pub(crate) is_by_copy: bool,
    /// The planted objects that the write has removed.
    pub(crate) removed_foreign: Vec<String>,
}

impl Object {
    pub(super) fn new(bytes: Bytes, key: &str) -> Self {
        Self { bytes, key: key.into(), created_at: Time(0), was_read: false, is_archived: false }
    }

    /// Returns what a download with `key` yields. `name` is relative to the target.
    pub(super) fn open(&self, name: &str, key: &str) -> Result<Bytes, Error> {
        if self.is_archived {
            return Err(Error::Corrupt { name: name.into(), why: "it is archived".into() });
        }
        if self.key != key {
            return Err(Error::OtherKey { name: name.into(), why: "has another key".into() });
        }
        Ok(self.bytes.clone())
    }
}

impl Tampering {
    /// Returns `true` if the cluster could have vouched for the backup in good faith before this
    /// tampering. It could not if it has never read the original object.
    pub(crate) fn may_surprise(&self) -> bool {
        self.original.as_ref().is_none_or(|original| original.was_read)
    }
}

/// Returns the full name of the backup that contains the object with this full name.
pub(crate) fn folder_of(name: &str) -> &str {
    name.match_indices('/').nth(2).map_or(name, |(end, _)| &name[..end])
}

/// Returns the entries of `map` below `folder`, with names that are relative to the folder.
pub(crate) fn below<'a, V>(
    map: &'a BTreeMap<String, V>,
    folder: &str,
) -> impl Iterator<Item = (&'a str, &'a V)> + use<'a, V> {
    // "0" is the character after the slash.
    let names = (Bound::Included(format!("{folder}/")), Bound::Excluded(format!("{folder}0")));
    let start = folder.len() + 1;
    map.range(names).map(move |(name, value)| (&name[start..], value))
}

impl Bucket {
    pub(crate) const fn objects(&self) -> &BTreeMap<String, Object> {
        &self.objects
    }

    /// Returns `true` if an object in `folder` was ever tampered with.
    pub(crate) fn was_tampered(&self, folder: &str) -> bool {
        self.ever_tampered.iter().any(|name| folder_of(name) == folder)
    }

    /// Returns `true` if a copy of the cluster has changed `folder`.
    pub(crate) fn has_copy_in(&self, folder: &str) -> bool {
        below(&self.tampered, folder).any(|(_, tampering)| tampering.is_by_copy)
    }

    /// Queues a write that takes effect at the time `at`. Returns its sequence number.
    pub(super) fn send(&mut self, at: Time, effect: Effect, is_by_copy: bool) -> u64 {
        if let (Effect::Create(name, _), false) = (&effect, is_by_copy) {
            self.attempted.insert(name.clone());
        }
        self.last_number += 1;
        let write = Write { effect, is_by_copy, removed_foreign: Vec::new() };
        self.arriving.insert((at, self.last_number), write);
        self.last_number
    }

    /// Starts collecting the effects of the writes that are sent from now on.
    pub(super) fn start_recording(&mut self) {
        self.arriving.clear();
        self.recording = Some(Vec::new());
    }

    /// Returns the sequence numbers of the writes that have not taken effect yet.
    pub(super) fn pending(&self) -> impl Iterator<Item = u64> {
        self.arriving.keys().map(|(_, number)| *number)
    }

    /// Returns `true` if a write will take longer to arrive than any write without a fault, where
    /// `t` is the election timeout.
    pub(super) fn has_late_writes(&self, t: u64) -> bool {
        self.arriving.keys().any(|(at, _)| *at > self.now + t / 50)
    }

    /// Applies and returns the next write that is due by `now`. A write that creates an existing
    /// object has no effect and is skipped.
    pub(super) fn advance(&mut self, now: Time) -> Option<Write> {
        self.now = now;
        loop {
            let mut write = self.arriving.first_entry().filter(|it| it.key().0 <= now)?.remove();
            match (&write.effect, write.is_by_copy) {
                (Effect::Create(name, _), _) if self.objects.contains_key(name) => continue,
                (Effect::Create(name, object), true) => {
                    self.tamper(name, Some(object.clone()), true);
                }
                (Effect::Create(name, object), false) => {
                    self.tampered.remove(name);
                    self.objects.insert(name.clone(), Object { created_at: now, ..object.clone() });
                    self.created += 1;
                }
                (Effect::Remove(names), true) => {
                    names.iter().for_each(|name| self.tamper(name, None, true));
                }
                (Effect::Remove(names), false) => {
                    for name in names {
                        self.objects.remove(name);
                        if self.tampered.remove(name).is_some_and(|it| it.original.is_none()) {
                            write.removed_foreign.push(name.clone());
                        }
                    }
                }
            }
            if let Some(recording) = &mut self.recording {
                recording.push((now, write.effect.clone()));
            }
            return Some(write);
        }
    }

    /// Returns an object for an uploader, and records that it has been read.
    pub(super) fn download(&mut self, name: &str) -> Option<Object> {
        let object = self.objects.get_mut(name)?;
        object.was_read = true;
        Some(object.clone())
    }

    /// Replaces, plants or deletes an object behind the cluster's back.
    fn tamper(&mut self, name: &str, new: Option<Object>, is_by_copy: bool) {
        let old = match new {
            Some(new) => self.objects.insert(name.into(), new),
            None => self.objects.remove(name),
        };
        let original = self.tampered.remove(name).map_or(old, |earlier| earlier.original);
        if original.is_some() || self.objects.contains_key(name) {
            self.last_number += 1;
            let tampering = Tampering { number: self.last_number, original, is_by_copy };
            self.tampered.insert(name.into(), tampering);
            self.ever_tampered.insert(name.into());
        }
    }

    fn choose_own_object(&self, random: &mut Random) -> Option<(String, Object)> {
        let own = self.objects.iter().filter(|(name, _)| !self.tampered.contains_key(*name));
        let (name, object) = *choose(random, &Vec::from_iter(own))?;
        Some((name.clone(), object.clone()))
    }

    /// Deletes or archives a random object, flips one of its bits, or swaps it with another object.
    /// Returns the name of the fault.
    pub(super) fn harm_an_object(&mut self, random: &mut Random) -> Option<&'static str> {
        let (name, mut object) = self.choose_own_object(random)?;
        let fault = pick(
            random,
            ["object deleted", "object archived", "object corrupt", "objects swapped"],
        );
        match fault {
            "object archived" => object.is_archived = true,
            "object corrupt" => {
                let mut bytes = object.bytes.to_vec();
                bytes[random.below(object.bytes.len() as u64) as usize] ^= 1;
                object.bytes = bytes.into();
            }
            "objects swapped" => {
                let (other_name, other) = self.choose_own_object(random)?;
                self.tamper(&other_name, Some(object), false);
                object = other;
            }
            _ => {}
        }
        self.tamper(&name, (fault != "object deleted").then_some(object), false);
        Some(fault)
    }

    /// Plants garbage, or the bytes of another object, under a new name in a random backup.
    pub(super) fn plant_an_object(&mut self, random: &mut Random) -> Option<&'static str> {
        let (model, mut object) = self.choose_own_object(random)?;
        let folder = folder_of(&model);
        // The names of manifests and of log objects begin with a number.
        let highest = |kind: &str| {
            let names = below(&self.objects, &format!("{folder}/{kind}"));
            names.filter_map(|(name, _)| name.split('-').next()?.parse().ok()).max().unwrap_or(0)
        };
        let (number, end): (u64, u64) = (highest("checkpoints"), highest("log"));
        let own_writer = model.rsplit_once('-').map_or("1.00000000", |(_, writer)| writer);
        let (huge, next, hash) = ((1_u64 << 63) - 1, end.saturating_add(1), random.next_u64());
        let names = [
            "checkpoints/0000000000".into(),
            format!("checkpoints/{:010}", number + 1),
            format!("checkpoints/{:010}", number + 3),
            format!("checkpoints/{}", u32::MAX),
            format!("checkpoints/{number}"),
            format!("chunks/{number:010}-{hash:032x}-{end}.0badf00d"),
            format!("chunks/{}-{hash:032x}-{own_writer}", u32::MAX),
            "chunks/lost+found/0".into(),
            format!("log/{:020}-{next:020}-{next}.0badf00d", next.saturating_add(5)),
            format!("log/{end:020}-{:020}-1.0badf00d", 1),
            format!("log/{huge:020}-{next:020}-{own_writer}"),
            format!("log/{huge:020}-{huge:020}-{}.0badf00d", u64::MAX),
            format!("log/{}-{}-{own_writer}", u64::MAX, u64::MAX),
            "notes.txt".into(),
        ];
        let name = format!("{folder}/{}", choose(random, &names)?);
        if self.objects.contains_key(&name) || self.tampered.contains_key(&name) {
            return None;
        }
        match random.below(3) {
            0 => object.bytes = Bytes::new(),
            1 => object = Object::new(Bytes::from_static(b"garbage"), ""),
            _ => {}
        }
        self.tamper(&name, Some(object), false);
        Some("object planted")
    }

    /// Deletes the planted objects, the record that the backup had disappeared, and all backups
    /// except `folder`, as an operator would.
    pub(super) fn clean_up(&mut self, folder: &str) {
        // A corrupt manifest whose successor is gone cannot be told from a planted one.
        let is_stray = |name: &str| {
            let tampering = self.tampered.get(name);
            tampering.is_some_and(|it| it.original.is_none() || name.contains("/checkpoints/"))
                || name.ends_with("/disappeared")
        };
        let names = self.objects.keys().filter(|it| folder_of(it) != folder || is_stray(it));
        for name in Vec::from_iter(names.cloned()) {
            self.tamper(&name, None, false);
        }
    }
}

/// Read-only access to one backup target without delays, for the checkers' restores. The view can
/// differ from the bucket.
pub(crate) struct View<'a> {
    objects: BTreeMap<&'a str, &'a Object>,
    key: &'a str,
    /// The names of the objects that were read through this view.
    pub(crate) reads: RefCell<BTreeSet<String>>,
}

impl<'a> View<'a> {
    /// Shows `target` as it is.
    pub(crate) fn new(bucket: &'a Bucket, target: &str, key: &'a str) -> Self {
        Self { objects: below(&bucket.objects, target).collect(), key, reads: RefCell::default() }
    }

    /// Shows `target` as it would be without the tamperings that `is_undone` selects.
    pub(crate) fn undoing(
        bucket: &'a Bucket,
        target: &str,
        key: &'a str,
        is_undone: impl Fn(&Tampering) -> bool,
    ) -> Self {
        let mut view = Self::new(bucket, target, key);
        for (name, tampering) in below(&bucket.tampered, target).filter(|(_, it)| is_undone(it)) {
            match &tampering.original {
                Some(original) => view.objects.insert(name, original),
                None => view.objects.remove(name),
            };
        }
        view
    }

    /// Returns a view without the objects for whose name and time of creation `is_lost` holds.
    pub(crate) fn without(&self, is_lost: impl Fn(&str, Time) -> bool) -> Self {
        let mut objects = self.objects.clone();
        objects.retain(|name, object| !is_lost(name, object.created_at));
        Self { objects, key: self.key, reads: RefCell::default() }
    }
}

impl Target for View<'_> {
    async fn create(&self, _: &str, _: Bytes) -> Result<(), Error> {
        panic!("a restore must not write to the backup target")
    }

    async fn read(&self, name: &str) -> Result<Bytes, Error> {
        self.reads.borrow_mut().insert(name.into());
        self.objects.get(name).ok_or_else(|| Error::Missing(name.into()))?.open(name, self.key)
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Error> {
        let prefix = format!("{folder}/");
        let names = self.objects.keys().filter_map(|name| name.strip_prefix(&prefix));
        Ok(names.filter(|name| *name > after).map(str::to_owned).collect())
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        Ok(first_components(self.objects.keys().copied()))
    }

    async fn remove(&self, _: Vec<String>) -> Result<(), Error> {
        panic!("a restore must not remove objects")
    }
}

pub(super) fn first_components<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let firsts = BTreeSet::from_iter(names.filter_map(|name| Some(name.split_once('/')?.0)));
    firsts.into_iter().map(str::to_owned).collect()
}
