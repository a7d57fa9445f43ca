//! Judges the end of the log, which no later write proves durable.
//!
//! If a sector of its first invalid block was never written, the fsync never returned, so nothing from
//! there on was acknowledged. Any other invalid block may have been complete, and damaged afterwards
//! (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018).

use raftwright_core::Index;

use crate::error::OpenError;
use crate::format::block::{BlockHeader, Flags};
use crate::format::sector::{Sector, classify_sectors};
use crate::format::segment::PAGE_BYTES;
use crate::recover::scan::SegmentScan;

/// What a member may have acknowledged in the invalid end of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    Nothing,
    /// Entries up to this index, which is [`Index::MAX`] if a header cannot be read.
    Entries(Index),
    /// Both copies of a term and a vote.
    Vote,
}

/// A page without a valid block header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Page {
    Unwritten,
    /// It begins in the middle of a block.
    Body,
    /// It was written, and its first sector is damaged.
    Damaged,
}

/// Examines the segment from its first invalid block at `offset` on.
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
            // A term and a vote are written to two pages in a row.
            Page::Damaged if previous == Some(Page::Damaged) => return Ok(Loss::Vote),
            page => previous = Some(page),
        }
        loss = Loss::Entries(Index::MAX);
        offset += PAGE_BYTES as u64;
    }
}

/// Returns `true` if a sector of this block was never written, and none is damaged.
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
        return Ok(Page::Damaged);
    }
    // One bad sector in unused space.
    Ok(Page::Unwritten)
}
