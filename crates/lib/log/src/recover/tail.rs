//! Determines whether an invalid tail of the log may have contained acknowledged data.
//!
//! No later write can prove that the last write was durable. If its block is invalid, the block was
//! either torn by a crash, or was written completely and corrupted afterwards (Alagappan et al.,
//! "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018). The sector trailers
//! distinguish the two cases. For example, take a last block with the entries 11 to 13:
//!
//! - If one of its sectors was never written and none is corrupt, the fsync never returned. Nothing
//!   from this block on was acknowledged, so nothing is lost.
//! - Otherwise, the fsync may have returned. The member may have acknowledged the entries up to 13,
//!   and must treat them as lost.

use raftwright_core::Index;

use crate::error::OpenError;
use crate::format::block::{BlockHeader, Flags};
use crate::format::sector::{Sector, classify_sectors};
use crate::format::segment::PAGE_BYTES;
use crate::recover::scan::SegmentScan;

/// The data in the invalid tail of the log that the member may have acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    Nothing,
    /// Entries up to this index. The index is [`Index::MAX`] if a block header is unreadable.
    Entries(Index),
    /// A term and vote, because both of their copies may be unreadable.
    Vote,
}

/// The classification of a page that has no valid block header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Page {
    Unwritten,
    /// The page was written, and is in the middle of a block.
    Body,
    /// The page was written, but its first sector is corrupt.
    Corrupt,
}

/// Scans the segment from its first invalid block at `offset` up to the first torn block or
/// unwritten page. Returns the worst loss that is possible.
pub(super) fn find_loss(scan: &mut SegmentScan<'_>, mut offset: u64) -> Result<Loss, OpenError> {
    let mut loss = Loss::Nothing;
    let mut previous = None;
    loop {
        if let Some((header, _)) = scan.read_block_header(offset)? {
            let pages = scan.read_bytes(offset, header.bytes() as usize)?;
            if pages.is_some_and(|pages| is_torn(&header, pages, offset)) {
                return Ok(loss);
            }
            if header.flags.has(Flags::ENTRIES) {
                loss = loss.max(Loss::Entries(header.last().min(Index::MAX)));
            }
            previous = None;
            offset += header.bytes();
            continue;
        }
        match classify_page(scan, offset)? {
            Page::Unwritten => return Ok(loss),
            // The term and vote are written twice, to consecutive pages. Both copies may be lost.
            Page::Corrupt if previous == Some(Page::Corrupt) => return Ok(Loss::Vote),
            page => previous = Some(page),
        }
        loss = Loss::Entries(Index::MAX);
        offset += PAGE_BYTES as u64;
    }
}

/// Returns `true` if at least one sector of this block was never written, and no sector is corrupt.
fn is_torn(header: &BlockHeader, pages: &[u8], offset: u64) -> bool {
    let sectors = classify_sectors(pages, offset, header.salt);
    sectors.contains(&Sector::Unwritten) && !sectors.contains(&Sector::Unknown)
}

fn classify_page(scan: &mut SegmentScan<'_>, offset: u64) -> Result<Page, OpenError> {
    let segment = scan.header;
    let Some(page) = scan.read_bytes(offset, PAGE_BYTES)? else { return Ok(Page::Unwritten) };
    let sectors = classify_sectors(page, offset, segment.salt);
    let is_of_other_use = BlockHeader::decode(page, offset).is_some();
    if sectors[0] == Sector::Unwritten || is_of_other_use {
        return Ok(Page::Unwritten);
    }
    if sectors[0] == Sector::Written {
        return Ok(Page::Body);
    }
    let has_trace = sectors.contains(&Sector::Written)
        || BlockHeader::resembles_block(page, segment.segment_seq, segment.salt);
    if has_trace || sectors[1..].contains(&Sector::Unknown) {
        return Ok(Page::Corrupt);
    }
    // A single corrupt sector in otherwise unused space.
    Ok(Page::Unwritten)
}
