//! Compares two Kubernetes objects field by field.
//!
//! Each changed field is shown with its whole path, so it needs no context. The items of a list are
//! identified by name if they have one, as in `containers[web].image`, and otherwise by position.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::difference::{Diff, Sign};
use crate::escape::escape_text;
use crate::excerpts::excerpts;
use crate::line_diff::{compare_text, cut};
use crate::tree::Node;
use crate::yaml::{quote, scalar};

/// A longer path is cut, because every line repeats it. The longest valid annotation name has 317
/// bytes.
const PATH_MAX: usize = 400;

/// The fields that can identify the items of a list. Conditions have a `type` but no `name`.
const IDENTIFIERS: [&str; 2] = ["name", "type"];

/// Adds the fields in which two objects differ.
pub(crate) fn compare(diff: &mut Diff, old: &Node<'_>, new: &Node<'_>) {
    compare_values(diff, "", Some(old), Some(new));
}

/// A field of a map or an item of a list, with its name.
type Named<'a> = (&'a str, &'a Node<'a>);

/// Compares the values at a path. `None` stands for a missing value.
fn compare_values(diff: &mut Diff, path: &str, old: Option<&Node<'_>>, new: Option<&Node<'_>>) {
    match (old, new) {
        _ if old == new => {}
        (Some(Node::Map(old)), Some(Node::Map(new))) => {
            let [old, new] = [old, new]
                .map(|fields| fields.iter().map(|(name, value)| (&**name, value)).collect());
            compare_named(diff, old, new, &|name| field_path(path, name));
        }
        (Some(Node::List(old)), Some(Node::List(new))) => compare_lists(diff, path, old, new),
        (Some(Node::String(old)), Some(Node::String(new))) => compare_strings(diff, path, old, new),
        _ => {
            for (sign, value) in [(Sign::Removed, old), (Sign::Added, new)] {
                if let Some(value) = value {
                    push_value(diff, sign, path, value);
                }
            }
        }
    }
}

/// Compares the values that have the same name. Repeated names are paired in order.
fn compare_named(
    diff: &mut Diff,
    old: Vec<Named<'_>>,
    new: Vec<Named<'_>>,
    path_of: &dyn Fn(&str) -> String,
) {
    let mut by_name: BTreeMap<&str, [VecDeque<&Node<'_>>; 2]> = BTreeMap::new();
    for (side, values) in [old, new].into_iter().enumerate() {
        for (name, value) in values {
            by_name.entry(name).or_default()[side].push_back(value);
        }
    }
    for (name, [mut old, mut new]) in by_name {
        if old != new {
            let path = path_of(name);
            while !old.is_empty() || !new.is_empty() {
                compare_values(diff, &path, old.pop_front(), new.pop_front());
            }
        }
    }
}

fn compare_lists(diff: &mut Diff, path: &str, old: &[Node<'_>], new: &[Node<'_>]) {
    for identifier in IDENTIFIERS {
        if let Some(old) = name_items(old, identifier)
            && let Some(new) = name_items(new, identifier)
        {
            compare_order(diff, path, &old, &new);
            return compare_named(diff, old, new, &|name| item_path(path, name));
        }
    }
    // Align the lists first, so that an inserted item does not make all later items differ.
    let (old_hashes, new_hashes) = (hashes(old), hashes(new));
    let [old_keys, new_keys]: [Vec<&[u8]>; 2] =
        [&old_hashes, &new_hashes].map(|hashes| hashes.iter().map(|hash| &hash[..]).collect());
    for edit in diff.edits(&old_keys, &new_keys) {
        let (mut in_old, mut in_new) = (edit.old_range(), edit.new_range());
        loop {
            let (old_index, new_index) = (in_old.next(), in_new.next());
            let Some(index) = new_index.or(old_index) else { break };
            let (old, new) = (old_index.map(|at| &old[at]), new_index.map(|at| &new[at]));
            if old != new {
                compare_values(diff, &item_path(path, &index.to_string()), old, new);
            }
        }
    }
}

fn hashes(items: &[Node<'_>]) -> Vec<[u8; 8]> {
    let hash = |item: &Node<'_>| {
        let mut hasher = DefaultHasher::new();
        item.hash(&mut hasher);
        hasher.finish().to_le_bytes()
    };
    items.iter().map(hash).collect()
}

/// Reports if the items that both lists have are in a different order, which matters for init
/// containers, for example.
fn compare_order(diff: &mut Diff, path: &str, old: &[Named<'_>], new: &[Named<'_>]) {
    let order = |items: &[Named<'_>], others: &[Named<'_>]| {
        let others: BTreeSet<_> = others.iter().map(|item| item.0).collect();
        let shared = items.iter().filter(|item| others.contains(item.0));
        shared.map(|item| quote(item.0)).collect::<Vec<_>>().join(", ")
    };
    let (old, new) = (order(old, new), order(new, old));
    if old != new {
        compare_scalars(diff, &format!("{path} (order)"), &old, &new);
    }
}

fn compare_strings(diff: &mut Diff, path: &str, old: &str, new: &str) {
    if !old.contains('\n') && !new.contains('\n') {
        return compare_scalars(diff, path, &quote(old), &quote(new));
    }
    diff.push(Sign::Same, escape_text(&format!("{path}: |")));
    let first = diff.lines.len();
    compare_text(diff, old, new);
    for line in &mut diff.lines[first..] {
        if line.sign != Sign::Gap {
            line.text.insert_str(0, "  ");
        }
    }
}

fn compare_scalars(diff: &mut Diff, path: &str, old: &str, new: &str) {
    for (in_old, in_new) in excerpts(diff, old.as_bytes(), new.as_bytes()) {
        diff.push(Sign::Removed, escape_text(&format!("{path}: {}", cut(old, in_old))));
        diff.push(Sign::Added, escape_text(&format!("{path}: {}", cut(new, in_new))));
    }
}

/// Adds all fields of a value that only one of the objects has.
fn push_value(diff: &mut Diff, sign: Sign, path: &str, value: &Node<'_>) {
    match value {
        Node::Map(fields) if !fields.is_empty() => {
            for (name, value) in fields {
                push_value(diff, sign, &field_path(path, name), value);
            }
        }
        Node::List(items) if !items.is_empty() => {
            match IDENTIFIERS.iter().find_map(|identifier| name_items(items, identifier)) {
                Some(named) => {
                    for (name, item) in named {
                        push_value(diff, sign, &item_path(path, name), item);
                    }
                }
                None => {
                    for (index, item) in items.iter().enumerate() {
                        push_value(diff, sign, &item_path(path, &index.to_string()), item);
                    }
                }
            }
        }
        Node::String(text) if text.contains('\n') => {
            diff.push(sign, escape_text(&format!("{path}: |")));
            for line in text.split_terminator('\n') {
                diff.push(sign, format!("  {}", escape_text(line)));
            }
        }
        _ => {
            let text = scalar(value).unwrap_or_default();
            diff.push(sign, escape_text(&format!("{path}: {text}")));
        }
    }
}

/// Names each item by one of its fields. Returns `None` unless all items have different names.
fn name_items<'a>(items: &'a [Node<'a>], identifier: &str) -> Option<Vec<Named<'a>>> {
    let mut seen = BTreeSet::new();
    let name = |item: &'a Node<'a>| {
        let name = item.string(identifier)?;
        seen.insert(name).then_some((name, item))
    };
    items.iter().map(name).collect()
}

fn field_path(parent: &str, name: &str) -> String {
    let dot = if parent.is_empty() { "" } else { "." };
    limit_path(format!("{parent}{dot}{name}"))
}

fn item_path(parent: &str, name: &str) -> String {
    limit_path(format!("{parent}[{name}]"))
}

/// Keeps the end of a path that is too long, and removes newlines.
fn limit_path(path: String) -> String {
    let path = path.replace('\n', "\\n");
    cut(&path, path.len().saturating_sub(PATH_MAX)..path.len())
}
