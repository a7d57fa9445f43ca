//! What `raft revert --namespace` knows about Kubernetes beyond the keys: when a namespace began to be deleted,
//! in which order its objects must return, and what cannot return with them.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_history::{Step, Value};
use raftwright_store::{Keys, Only, Position, Range, Record, Selection};
use raftwright_values::kubernetes::{Object, namespace_key, restore_order};

use super::summary::Summary;
use crate::commands::kv::records::format_bytes;
use crate::commands::kv::source::Source;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::text::format_count;

/// The objects that are to come back.
pub(super) struct Namespace {
    registry: Vec<u8>,
    pub(super) steps: Vec<Step>,
    /// Number of objects that are left out because they had a lease.
    pub(super) expiring: u64,
}

/// Returns the last revision before the newest deletion of a namespace began.
///
/// A deletion first marks the namespace as terminating, then deletes its objects, and finally the namespace.
pub(super) fn before_deletion(
    source: &Source,
    registry: &[u8],
    name: &str,
) -> Result<u64, Problem> {
    let key = namespace_key(registry, name);
    let history = source.history(Selection::of(Keys::One(key.clone().into())))?;
    let mut list = history.changes(Position::after(history.bounds().newest), 0);
    let mut changes = Vec::new();
    while let Some(page) = list.next_page()? {
        changes.extend(page);
    }
    let deletion = changes.iter().position(|change| change.record.is_deleted());
    let pairs =
        Vec::from_iter(changes[deletion.unwrap_or(changes.len())..].iter().map(|it| [it; 2]));

    let mut found = Err(match deletion {
        Some(_) => "the start of its deletion is no longer in the history",
        None => "the history has no deletion of it",
    });
    history.read_values(&pairs, |at, before, _| {
        let Value::Known(record) = before else { return Ok(false) };
        match Object::decode(record.value()) {
            Some(object) if object.is_terminating => return Ok(true),
            Some(_) => found = Ok(pairs[at][0].revision() - 1),
            None => {
                found = Err("its object cannot be decoded, for example because it is encrypted")
            }
        }
        Ok(false)
    })?;
    found.or_else(|why| {
        check_not_terminating(source, registry, name)?;
        let what = format!("cannot tell to which revision the namespace {name} should go back: {why}");
        Err(Problem::new(Exit::NotFound, what).hint(format!(
            "add --to-time or --to-revision, or read a backup with --from TARGET. To see its changes: \
             raft history {}",
            format_bytes(&key)
        )))
    })
}

fn check_not_terminating(cluster: &Source, registry: &[u8], name: &str) -> Result<(), Problem> {
    let key = Keys::One(namespace_key(registry, name).into());
    let object = cluster.records(Range::of(key)).read()?.and_then(|it| Object::decode(it.value()));
    if !object.is_some_and(|object| object.is_terminating) {
        return Ok(());
    }
    let what = format!(
        "the namespace {name} is still terminating, so Kubernetes would delete its objects again"
    );
    Err(Problem::new(Exit::Rejected, what).hint(format!(
        "nothing was changed. Run kubectl wait --for=delete namespace/{name}, and repeat"
    )))
}

impl Namespace {
    pub(super) fn open(cluster: &Source, registry: Vec<u8>, name: &str) -> Result<Self, Problem> {
        check_not_terminating(cluster, &registry, name)?;
        Ok(Self { registry, steps: Vec::new(), expiring: 0 })
    }

    /// Passes each current record under a prefix of the registry to `visit`.
    fn read(
        &self,
        cluster: &Source,
        prefix: &str,
        only: Only,
        mut visit: impl FnMut(Record),
    ) -> Result<(), Problem> {
        let keys = Keys::prefix([&self.registry, prefix.as_bytes()].concat());
        let mut records = cluster.records(Range { only, ..Range::of(keys) });
        while let Some(record) = records.read()? {
            visit(record);
        }
        Ok(())
    }

    /// Returns the steps in their order, and tells `summary` what cannot come back.
    pub(super) fn finish(
        self,
        cluster: &Source,
        summary: &mut Summary<'_>,
    ) -> Result<Vec<Step>, Problem> {
        let (mut claimed, mut volumes) = (BTreeMap::new(), BTreeSet::new());
        self.read(cluster, "services/specs/", Only::All, |record| {
            let claims = Object::decode(record.value()).into_iter().flat_map(|it| it.claims);
            claimed.extend(claims.map(|claim| (claim, format_bytes(record.key()))));
        })?;
        self.read(cluster, "persistentvolumes/", Only::Keys, |record| {
            volumes.extend(record.key().rsplit(|byte| *byte == b'/').next().map(<[u8]>::to_vec));
        })?;

        let decode = |step: &Step| Object::decode(&step.wanted.as_ref()?.0);
        let objects = Vec::from_iter(self.steps.iter().map(decode));
        let keyed = Vec::from_iter(
            self.steps.iter().zip(&objects).map(|(step, it)| (&step.key[..], it.as_ref())),
        );
        let (mut steps, mut has_claims, mut has_owners) = (Vec::new(), false, false);
        for at in restore_order(&keyed, &self.registry) {
            let (step, object) = (&self.steps[at], objects[at].as_ref());
            let claims = object.map_or(&[][..], |it| &it.claims);
            if let Some((claim, owner)) = claims.iter().find_map(|it| claimed.get_key_value(it)) {
                summary.skip(&step.key, &format!("its {claim} now belongs to {owner}"))?;
                continue;
            }
            if let Some(volume) = object.and_then(|it| it.volume.as_ref())
                && !volumes.contains(volume.as_bytes())
            {
                let key = format_bytes(&step.key);
                summary.notes.push(format!(
                    "the volume {volume} of {key} is deleted, and its data does not come back"
                ));
            }
            has_claims |= !claims.is_empty();
            has_owners |= object.is_none_or(|it| !it.owners.is_empty());
            steps.push(step.clone());
        }

        if self.expiring > 0 {
            let count = format_count(self.expiring, "object");
            summary
                .notes
                .push(format!("{count} with a time to live, such as events, will not come back"));
        }
        if has_claims {
            summary.notes.push(
                "the API servers reserve the addresses and node ports of these services again within \
                 3 minutes; create no service until then"
                    .into(),
            );
        }
        if has_owners {
            summary.notes.push(
                "restart kube-controller-manager before the revert, because its garbage collector \
                 remembers the deleted owners, and would delete what they own"
                    .into(),
            );
        }
        Ok(steps)
    }
}
