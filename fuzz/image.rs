//! A compact encoding of a data directory, used as the input of fuzz targets.
//!
//! The first byte selects which checksums to recompute. It is followed by the name, the size and
//! the nonzero parts of each file.
//!
//! Without recomputed checksums, most mutations would be rejected early and would hide other bugs.
//! The offsets of the checksums come from `docs/reference/disk-format.md`.

use std::collections::BTreeMap;

/// File contents, keyed by name.
pub type Files = BTreeMap<String, Vec<u8>>;

/// The bits of the first byte. Each selects checksums to recompute:
///
/// - `SEAL_SMALL`: the `NODE` and `SHOWN` files.
/// - `SEAL_HEADERS`: headers.
/// - `SEAL_BODIES`: bodies and the entries in them.
/// - `SEAL_CHAIN`: the chain of blocks, and the totals at the end of a snapshot.
pub const SEAL_SMALL: u8 = 1;
pub const SEAL_HEADERS: u8 = 2;
pub const SEAL_BODIES: u8 = 4;
pub const SEAL_CHAIN: u8 = 8;
pub const SEAL_ALL: u8 = 15;

const PAGE: usize = 4096;
const DATA: usize = 2 * PAGE;
const BLOCK_HEADER: usize = 128;
/// Maximum size of a file, and maximum number of files.
const FILE_BYTES_MAX: usize = 256 << 10;
const FILES_MAX: usize = 16;

/// Decodes arbitrary bytes into a directory. Never fails.
pub fn unpack(image: &[u8]) -> Files {
    let mut files = Files::new();
    let (seal, mut rest) = image.split_first().unwrap_or((&0, &[]));
    while let Some((name, bytes)) = file(&mut rest) {
        files.insert(name, bytes);
        if files.len() == FILES_MAX {
            break;
        }
    }
    reseal(*seal, &mut files);
    files
}

fn file(rest: &mut &[u8]) -> Option<(String, Vec<u8>)> {
    let length = usize::from(*take(rest, 1)?.first()?);
    let name: String = String::from_utf8_lossy(take(rest, length)?).into_owned();
    let size = u32::from_le_bytes(take(rest, 4)?.try_into().ok()?) as usize;
    let mut bytes = vec![0; size.min(FILE_BYTES_MAX)];
    for _ in 0..*take(rest, 1)?.first()? {
        let Some(at) = take(rest, 4) else { break };
        let at = u32::from_le_bytes(at.try_into().ok()?) as usize;
        let Some(length) = take(rest, 2) else { break };
        let part = take(rest, usize::from(u16::from_le_bytes(length.try_into().ok()?)));
        let place = bytes.get_mut(at..).unwrap_or_default();
        place.iter_mut().zip(part.unwrap_or_default()).for_each(|(to, from)| *to = *from);
    }
    // Accept only names inside the directory, at most one subdirectory deep.
    let plain = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
    let few = name.split('/').count() <= 2;
    (few && name.split('/').all(plain)).then_some((name, bytes))
}

fn take<'a>(rest: &mut &'a [u8], count: usize) -> Option<&'a [u8]> {
    let (taken, left) = rest.split_at_checked(count)?;
    *rest = left;
    Some(taken)
}

/// Recomputes the checksums selected by `seal` in all files that have a known format.
pub fn reseal(seal: u8, files: &mut Files) {
    for (name, bytes) in files {
        match name.as_str() {
            "NODE" if seal & SEAL_SMALL != 0 => seal_node(bytes),
            "SHOWN" if seal & SEAL_SMALL != 0 => {
                bytes.chunks_mut(PAGE).for_each(|page| {
                    if let Some(copy) = page.first_chunk_mut::<64>() {
                        let crc = crc32c::crc32c(&copy[..60]);
                        put(copy, 60, crc);
                    }
                });
            }
            name if name.starts_with("wal/") => seal_segment(seal, bytes),
            name if name.starts_with("snap/") => seal_sections(seal, bytes),
            _ => {}
        }
    }
}

pub fn seal_node(bytes: &mut Vec<u8>) {
    let line = b"checksum ";
    let at = bytes.windows(line.len()).rposition(|window| window == line);
    if let Some(at) = at {
        bytes.truncate(at);
        let sum = format!("checksum {:08x}\n", crc32c::crc32c(bytes));
        bytes.extend_from_slice(sum.as_bytes());
    }
}

fn seal_segment(seal: u8, segment: &mut [u8]) {
    if seal & SEAL_HEADERS != 0 {
        let (pages, _) = segment.as_chunks_mut::<PAGE>();
        for (place, page) in pages.iter_mut().take(2).enumerate() {
            if page.starts_with(b"RAFTSLOT") {
                seal_header(page, 12, (place * PAGE) as u64);
            }
        }
    }
    let mut chain = (seal & SEAL_CHAIN != 0).then(|| segment.get(104..108).map(u32_of)).flatten();
    let mut at = DATA;
    while at + PAGE <= segment.len() {
        let block = &mut segment[at..];
        let length = u32_of(&block[68..72]) as usize;
        if !block.starts_with(b"RBLK") {
            at += PAGE;
            continue;
        }
        if let Some(body) = block.get_mut(BLOCK_HEADER..BLOCK_HEADER.saturating_add(length))
            && seal & SEAL_BODIES != 0
        {
            seal_entries(body);
            let crc = crc32c::crc32c(body);
            put(block, 72, crc);
        }
        if let Some(chain) = chain {
            put(block, 12, chain);
        }
        if seal & SEAL_HEADERS != 0 {
            seal_header(&mut block[..BLOCK_HEADER], 8, at as u64);
        }
        chain = chain.map(|_| u32_of(&block[8..12]));
        at = at.saturating_add((BLOCK_HEADER + length).next_multiple_of(PAGE));
    }
}

/// Recomputes the checksums of entries, stopping at the first entry with an invalid length.
pub fn seal_entries(mut entries: &mut [u8]) {
    while entries.len() >= 32 {
        let length = u32_of(&entries[..4]) as usize;
        let Some(payload) = entries.get(32..32_usize.saturating_add(length)) else { break };
        let crc = crc32c::crc32c(payload);
        put(entries, 24, crc);
        let header = crc32c::crc32c_append(crc32c::crc32c(&entries[..4]), &entries[8..32]);
        put(entries, 4, header);
        let next = (32 + length.next_multiple_of(8)).min(entries.len());
        entries = &mut entries[next..];
    }
}

/// Recomputes the checksums of a snapshot file: the headers, the sections, and the totals at the
/// end.
pub fn seal_sections(seal: u8, file: &mut [u8]) {
    const HEADER: usize = 128;
    const SECTION: usize = 32;
    if file.len() < HEADER {
        return;
    }
    if seal & SEAL_HEADERS != 0 {
        let crc = crc_without(&file[..HEADER], 12);
        put(file, 12, crc);
    }
    // The state files of a saved snapshot precede its sections.
    let embedded = if file[16] & 1 == 0 { 0 } else { u32_of(&file[64..68]) as usize };
    let (mut all, mut count, mut at) = (crc32c::crc32c(&file[..HEADER]), 0_u64, HEADER + embedded);
    while let Some(length) = file.get(at + 16..at + 24) {
        let length = u64::from_le_bytes(length.try_into().expect("eight bytes"));
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        let Some(end) = at.checked_add(SECTION).and_then(|body| body.checked_add(length)) else {
            break;
        };
        let Some(section) = file.get_mut(at..end) else { break };
        let is_end = section[8..12] == [4, 0, 0, 0] && length == 32;
        if is_end && seal & SEAL_CHAIN != 0 {
            section[SECTION..SECTION + 8].copy_from_slice(&count.to_le_bytes());
            put(section, SECTION + 24, all);
        }
        if seal & SEAL_BODIES != 0 {
            let crc = crc32c::crc32c(&section[SECTION..]);
            put(section, 24, crc);
        }
        if seal & SEAL_HEADERS != 0 {
            let crc = crc_without(&section[..SECTION], 4);
            put(section, 4, crc);
        }
        all = crc32c::crc32c_append(all, &section[..SECTION]);
        count += 1;
        at = end;
    }
}

fn crc_without(bytes: &[u8], at: usize) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..at]), &bytes[at + 4..])
}

/// Recomputes a header's checksum, which covers the header's other bytes and its offset.
fn seal_header(bytes: &mut [u8], crc_at: usize, place: u64) {
    let crc = crc32c::crc32c(&bytes[..crc_at]);
    let crc = crc32c::crc32c_append(crc, &bytes[crc_at + 4..]);
    put(bytes, crc_at, crc32c::crc32c_append(crc, &place.to_le_bytes()));
}

fn u32_of(bytes: &[u8]) -> u32 {
    bytes.try_into().map_or(0, u32::from_le_bytes)
}

fn put(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}
