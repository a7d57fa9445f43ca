//! The kinds of corruption that the corruption sweep applies to a data directory.

use std::fmt;

use super::fixture::Fixture;
use crate::log::MemDisk;
use crate::log::format::PAGE;

#[derive(Clone, Debug)]
pub enum Change {
    Byte { file: String, at: usize, value: u8 },
    Page { file: String, page: usize, what: &'static str, bytes: Vec<u8> },
    Swap { one: (String, usize), other: (String, usize) },
    Length { file: String, bytes: usize },
    Remove { file: String },
    Exchange { one: String, other: String },
}

impl Change {
    /// Returns a copy of `whole` with this change applied, or `None` if the change has no effect.
    pub fn of(&self, whole: &MemDisk) -> Option<MemDisk> {
        let image = whole.fork();
        let bytes = |file: &str| whole.contents(file).unwrap().to_vec();
        let page =
            |(file, page): &(String, usize)| bytes(file).chunks(PAGE).nth(*page).unwrap().to_vec();
        let put = |(file, page): &(String, usize), part: &[u8]| {
            let mut now = image.contents(file).unwrap().to_vec();
            now[page * PAGE..page * PAGE + part.len()].copy_from_slice(part);
            image.put(file, now);
        };
        match self {
            Self::Byte { file, at, value } => {
                let mut now = bytes(file);
                now[*at] = *value;
                image.put(file, now);
            }
            // NODE is replaced as a whole.
            Self::Page { file, bytes, .. } if file == "NODE" => image.put(file, bytes.clone()),
            Self::Page { file, page, bytes, .. } => put(&(file.clone(), *page), bytes),
            Self::Swap { one, other } => {
                put(one, &page(other));
                put(other, &page(one));
            }
            Self::Length { file, bytes: length } => {
                let mut now = bytes(file);
                now.resize(*length, 0);
                image.put(file, now);
            }
            Self::Remove { file } => image.take_away(file),
            Self::Exchange { one, other } => {
                image.put(one, bytes(other));
                image.put(other, bytes(one));
            }
        }
        (!image.differing(whole).is_empty()).then_some(image)
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Byte { file, at, value } => write!(f, "{file} byte {at} = {value:#04x}"),
            Self::Page { file, page, what, bytes } => {
                write!(f, "{file} page {page} {what}, {:08x}", crc32c::crc32c(bytes))
            }
            Self::Swap { one, other } => {
                write!(f, "{} page {} for {} page {}", one.0, one.1, other.0, other.1)
            }
            Self::Length { file, bytes } => write!(f, "{file} of {bytes} bytes"),
            Self::Remove { file } => write!(f, "{file} removed"),
            Self::Exchange { one, other } => write!(f, "{one} and {other} exchanged"),
        }
    }
}

fn segment_names(fixture: &Fixture) -> Vec<String> {
    fixture.image.names().into_iter().filter(|name| name.ends_with(".seg")).collect()
}

/// Returns changes that overwrite each page with zeros or ones, swap it with every other page, or
/// revert it to each of its earlier states.
pub fn page_changes(fixture: &Fixture) -> Vec<Change> {
    let (mut changes, mut pages) = (Vec::new(), Vec::new());
    for name in segment_names(fixture) {
        let count = fixture.image.contents(&name).unwrap().len() / PAGE;
        pages.extend((0..count).map(|page| (name.clone(), page)));
    }
    for (at, (file, page)) in pages.iter().enumerate() {
        for (what, byte) in [("zeroed", 0x00), ("all ones", 0xff)] {
            let bytes = vec![byte; PAGE];
            changes.push(Change::Page { file: file.clone(), page: *page, what, bytes });
        }
        let swap = |other: &(String, usize)| Change::Swap {
            one: (file.clone(), *page),
            other: other.clone(),
        };
        changes.extend(pages[at + 1..].iter().map(swap));
    }
    for (file, page, bytes) in fixture.older.clone() {
        changes.push(Change::Page { file, page, what: "as it was before", bytes });
    }
    changes
}

/// Returns changes that truncate, extend or remove each file, or exchange two segments. `NODE` and
/// snapshots are truncated at every byte, and other files at every page.
pub fn file_changes(fixture: &Fixture) -> Vec<Change> {
    let mut changes = Vec::new();
    for file in fixture.image.names() {
        let length = fixture.image.contents(&file).unwrap().len();
        let step = if file == "NODE" || file.starts_with("snap/") { 1 } else { PAGE };
        let lengths = (0..length).step_by(step).chain([length - 1, length + PAGE, 2 * length]);
        changes.extend(lengths.map(|bytes| Change::Length { file: file.clone(), bytes }));
        changes.push(Change::Remove { file });
    }
    let segments = segment_names(fixture);
    for (at, one) in segments.iter().enumerate() {
        let exchange = |other: &String| Change::Exchange { one: one.clone(), other: other.clone() };
        changes.extend(segments[at + 1..].iter().map(exchange));
    }
    changes
}

/// Returns a sample of the page and file changes, for a reader that is too slow to try them all.
pub fn samples(fixture: &Fixture, step: usize) -> Vec<Change> {
    let pages = page_changes(fixture);
    let files = file_changes(fixture);
    pages.into_iter().step_by(step * 3).chain(files.into_iter().step_by(step)).collect()
}
