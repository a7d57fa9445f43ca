#!/usr/bin/env python3
"""Reads a data directory of format 3 to 5, and prints what a server would recover from it at startup.

usage: python3 docs/reference/read_log.py DIRECTORY

This is an independent reader, written from disk-format.md alone. It shares no code with the server
and never writes. Use it only on a directory that no running server is using.

It prints one line per property of the directory, and one line per log entry. The exit code is 0 on
success. It is 1 if the directory is corrupt or has another format, and the error names the location.
"""

import re
import struct
import sys
from pathlib import Path

from read_snapshot import Refused, crc32c, newest_snapshot, number

PAGE = 4096
BLOCKS_AT = 2 * PAGE
HEADER = 128
SECTOR, SECTOR_DATA = 512, 504
INDEX_MAX = (1 << 62) - 1
ENTRIES, HARD_STATE, TRUNCATE, PEERS, ATTEST, SEAL, KINDS = 1, 2, 4, 8, 16, 32, 63
ENTRY_KINDS = {
    0: "no-op",
    1: "membership",
    2: "command",
    3: "session",
    4: "format",
    6: "time",
    7: "command",
    8: "admin",
    13: "command",
    14: "refused",
}


def read_node(path):
    """Parses the identity file NODE. Returns the value of each line, keyed by the line's first word."""
    data = path.read_bytes()
    body, _, checksum = data.rpartition(b"checksum ")
    if not body.startswith(b"raft data directory\n") or checksum != b"%08x\n" % crc32c(body):
        raise Refused(f"{path}: corrupt: the title or the checksum is wrong")
    node = {"founder": []}
    for line in body.decode().splitlines()[1:]:
        word, value = line.split(" ", 1)
        if word == "founder":
            node[word].append(tuple(value.split(" ", 1)))
        else:
            node[word] = value
    if node["format"] not in ("3", "4", "5"):
        raise Refused(f"{path}: unsupported format {node['format']}; this script reads formats 3 to 5")
    return node


def read_shown(path, cluster):
    """Returns the log index up to which output was printed, or None if SHOWN has no valid copy."""
    data = path.read_bytes() if path.exists() else b""
    marks = []
    for offset in (0, PAGE):
        copy = data[offset : offset + 64]
        if len(copy) < 64 or copy[:8] != b"RAFTSHOW" or number(copy, 8, 2) != 1:
            continue
        if number(copy, 60, 4) == crc32c(copy[:60]) and number(copy, 16, 16) in (0, cluster):
            marks.append(number(copy, 32, 8))
    return max(marks, default=None)


def header_copy(path, page, offset):
    """Parses one copy of a segment header. Returns a dict of its fields, or "zero", or "damaged"."""
    if not any(page):
        return "zero"
    checksum = crc32c(page[:12] + page[16:] + struct.pack("<Q", offset))
    if page[:8] != b"RAFTSLOT" or number(page, 12, 4) != checksum:
        return "damaged"
    if number(page, 8, 2) != 3 or number(page, 16, 8) > 1:
        raise Refused(f"{path}: the segment header has an unsupported version or required feature")
    names = {
        "cluster": (32, 16),
        "incarnation": (48, 16),
        "order": (64, 8),
        "salt": (72, 8),
        "size": (80, 8),
        "name": (88, 4),
        "used": (92, 4),
        "base": (96, 8),
        "chain": (104, 4),
        "durable": (112, 8),
        "before": (120, 8),
        "epoch": (128, 8),
        "term": (144, 8),
        "vote": (152, 8),
        "voted": (160, 1),
        "last": (184, 8),
        "last_term": (192, 8),
        "hint": (200, 8),
        "start": (168, 8),
        "start_term": (176, 8),
        "first": (224, 8),
    }
    header = {name: number(page, *where) for name, where in names.items()}
    header["peers"] = read_peers(page[256 : 256 + 40 * page[216]])
    return header


def read_peers(rows):
    return [(number(rows, at, 8), number(rows, at + 24, 8)) for at in range(0, len(rows), 40)]


def read_segment(path, node):
    """Returns a segment's header fields, bytes and path in a dict, or None if the file was never used."""
    data = path.read_bytes()
    if not 1 << 15 <= len(data) <= 1 << 32 or len(data).bit_count() != 1:
        raise Refused(f"{path}: invalid size of {len(data)} bytes; the file was truncated or extended")
    first = header_copy(path, data[:PAGE], 0)
    second = header_copy(path, data[PAGE : 2 * PAGE], PAGE)
    if second == "damaged" and not isinstance(first, dict):
        raise Refused(f"{path}: neither copy of the segment header is valid")
    valid = [copy for copy in (first, second) if isinstance(copy, dict)]
    if not valid:
        return None
    # If both copies have the same sequence number, the salt of the first block identifies the current copy.
    salt = number(data, 2 * PAGE + 24, 8)
    header = max(valid, key=lambda copy: (copy["order"], copy["salt"] == salt))
    ours = header["cluster"], header["incarnation"], header["size"], header["name"]
    owner = int(node["cluster"], 16), int(node["incarnation"], 16)
    if ours != (*owner, len(data), int(path.stem)):
        raise Refused(f"{path}: the header has the wrong cluster ID, incarnation, size or file number")
    return header | {"data": data, "path": path}


def header_crc(head, at):
    return crc32c(head[:8] + head[12:] + struct.pack("<Q", at))


def block_header(segment, at):
    """Returns the block header at offset `at` if its checksum is correct, even if the block is stale."""
    head = segment["data"][at : at + HEADER]
    intact = head[:4] == b"RBLK" and number(head, 8, 4) == header_crc(head, at)
    return head if intact else None


def read_block(segment, at):
    """Parses the block at offset `at`. Returns None unless its header is valid for this use of the file."""
    head = block_header(segment, at)
    if not head:
        return None
    if (number(head, 16, 8), number(head, 24, 8)) != (segment["order"], segment["salt"]):
        return None
    kinds, length = number(head, 4, 2), number(head, 68, 4)
    if kinds & ~KINDS or number(head, 48, 8) != 0:
        raise Refused(f"{segment['path']}: offset {at}: unknown block kind or group")
    end = at + -(-(HEADER + length) // (SECTOR_DATA * PAGE // SECTOR)) * PAGE
    pages = segment["data"][at:end]
    joined = b"".join(pages[sector : sector + SECTOR_DATA] for sector in range(0, len(pages), SECTOR))
    body = joined[HEADER : HEADER + length]
    return {
        "kinds": kinds,
        "crc": number(head, 8, 4),
        "chain": number(head, 12, 4),
        "number": number(head, 32, 8),
        "synced": number(head, 40, 8),
        "first": number(head, 56, 8),
        "count": number(head, 64, 4),
        "body": body,
        "whole": len(body) == length and crc32c(body) == number(head, 72, 4),
        "hint": number(head, 80, 8),
        "term": number(head, 88, 8),
        "vote": number(head, 96, 8),
        "voted": head[104],
        "truncate": number(head, 112, 8),
        "at": at,
        "end": end,
    }


def pages_after(segment, at):
    blocks = (read_block(segment, page) for page in range(at, len(segment["data"]), PAGE))
    return [block for block in blocks if block]


def resembles_block(segment, at):
    """Returns whether the bytes at offset `at` look like a corrupt block header from this use of the file."""
    head = segment["data"][at : at + HEADER]
    resembles = head[:4] == b"RBLK" and number(head, 16, 8) == segment["order"]
    resembles |= number(head, 24, 8) == segment["salt"]
    return resembles and not block_header(segment, at)


def judge_sector(segment, at):
    """Classifies the sector at offset `at` as "written", "unwritten" or "unknown" (corrupt)."""
    sector = segment["data"][at : at + SECTOR]
    if not any(sector):
        return "unwritten"
    if number(sector, SECTOR - 4, 4) != crc32c(sector[:-4]) ^ at:
        return "unknown"
    return "written" if number(sector, SECTOR_DATA, 4) == segment["salt"] % (1 << 32) else "unwritten"


def is_torn(segment, block):
    """Returns whether at least one sector of the block was never written, and no sector is corrupt."""
    if block["end"] > segment["size"]:
        return False
    sectors = {judge_sector(segment, at) for at in range(block["at"], block["end"], SECTOR)}
    return "unwritten" in sectors and "unknown" not in sectors


def judge_page(segment, at):
    """Classifies a page that has no valid block header as "unwritten", "body" or "damaged"."""
    first, *others = (judge_sector(segment, sector) for sector in range(at, at + PAGE, SECTOR))
    if first == "unwritten" or block_header(segment, at):
        return "unwritten"
    if first == "written":
        return "body"
    has_trace = "written" in others or resembles_block(segment, at)
    return "damaged" if has_trace or "unknown" in others else "unwritten"


def find_loss(segment, at):
    """Returns the highest possibly acknowledged index in the invalid tail at offset `at`, or 0 if none."""
    lost, previous = 0, None
    while at < segment["size"]:
        if block := read_block(segment, at):
            if is_torn(segment, block):
                break
            if block["kinds"] & ENTRIES:
                lost = max(lost, block["first"] + block["count"] - 1)
            previous, at = None, block["end"]
            continue
        page = judge_page(segment, at)
        if page == "unwritten":
            break
        if page == previous == "damaged":
            raise Refused(f"{segment['path']}: offset {at - PAGE}: two consecutive pages are corrupt")
        lost, previous, at = INDEX_MAX, page, at + PAGE
    return lost


def judge_end(segment, at, wanted, found):
    """Examines offset `at` of the newest segment, where block number `wanted` was expected.

    Returns True if the log has a torn tail, and False if it ends cleanly. Raises Refused on corruption.
    """
    where = f"{segment['path']}: offset {at}: block {wanted}"
    if segment["durable"] >= wanted:
        raise Refused(f"{where} was durable but is now invalid")
    behind = pages_after(segment, at)
    if any(block["synced"] >= wanted for block in behind):
        raise Refused(f"{where} was durable but is now invalid")
    if found and found["whole"]:
        raise Refused(f"{where} was expected, but a different block was found")
    page = segment["data"][at : at + PAGE]
    return bool(behind or resembles_block(segment, at) or any(page) and not segment["used"])


def check_seal(segment, blocks):
    """If the last block is a SEAL block, checks that the segment file that it names exists."""
    if blocks and blocks[-1]["kinds"] & SEAL:
        follower = segment["path"].with_name(f"{blocks[-1]['count']:02}.seg")
        if not follower.exists():
            raise Refused(f"{follower}: the file is missing, although the last block names it as the next segment")


def replay(segments):
    """Replays the segments of the log, which must be given oldest first.

    Returns the valid blocks, whether the tail is torn, the blocks with valid headers in that tail, and the
    index up to which entries may have been lost.
    """
    blocks = []
    for place, segment in enumerate(segments):
        successor = segments[place + 1] if place + 1 < len(segments) else None
        wanted, chain, at = segment["base"], segment["chain"], BLOCKS_AT
        while successor is None or wanted < successor["base"]:
            block = read_block(segment, at)
            right = block and block["whole"]
            right = right and (block["number"], block["chain"]) == (wanted, chain)
            if not right and successor is None:
                torn = judge_end(segment, at, wanted, block)
                behind = pages_after(segment, at)
                lost = find_loss(segment, at)
                check_seal(segment, blocks)
                return blocks, torn, behind, lost
            if not right:
                raise Refused(f"{segment['path']}: offset {at}: block {wanted} is corrupt")
            blocks.append(block)
            wanted, chain, at = wanted + 1, block["crc"], block["end"]
        if (wanted, chain) != (successor["base"], successor["chain"]):
            raise Refused(f"{segment['path']}: the last block does not match the header of the next segment")
    return blocks, False, [], 0


def read_entries(block):
    at, body = 0, block["body"]
    for place in range(block["count"]):
        head = body[at : at + 32]
        payload = body[at + 32 : at + 32 + number(head, 0, 4)]
        if number(head, 4, 4) != crc32c(head[:4] + head[8:]) or number(head, 24, 4) != crc32c(payload):
            raise Refused(f"block {block['number']}: entry {place} is corrupt")
        yield number(head, 8, 8), number(head, 16, 8), head[28], payload
        at += 32 + -(-len(payload) // 8) * 8


def chain_of(segments, node):
    """Returns the segments that form the log, oldest first."""
    by_order = {segment["order"]: segment for segment in segments}
    if len(by_order) != len(segments):
        raise Refused("wal: two segments have the same sequence number")
    newest = max(by_order.values(), key=lambda segment: segment["order"], default=None)
    if int(node["epoch"]) > (newest["epoch"] if newest else 0):
        raise Refused("wal: the newest segment is missing")
    chain, first = [], newest["first"] if newest else 0
    while newest:
        chain.insert(0, newest)
        before = 0 if newest["order"] == first else newest["before"]
        newest = by_order.get(before)
        if before and (not newest or before < first):
            raise Refused(f"wal: the segment with sequence number {before} is missing")
    if first and (chain[0]["order"], chain[0]["last"]) != (first, chain[-1]["start"]):
        raise Refused("wal: the first segment does not match the log start in the newest segment header")
    return chain


def hard_state(chain, blocks):
    votes = [(segment["term"], segment["voted"], segment["base"] - 1, segment["vote"]) for segment in chain]
    stated = [block for block in blocks if block["kinds"] & HARD_STATE]
    votes += [(block["term"], block["voted"], block["number"], block["vote"]) for block in stated]
    return max(votes, default=(0, 0, 0, 0))


def segment_paths(directory):
    names = re.compile(r"(0[0-9]|[1-9][0-9]+)\.seg")
    found = [path for path in (directory / "wal").glob("*.seg") if names.fullmatch(path.name)]
    return sorted(found, key=lambda path: int(path.stem))


def read_log(directory, node):
    """Recovers the log, and prints its state and its entries."""
    if (directory / f"damaged-n{node['node']}").exists():
        raise Refused("wal: a repair started moving the log and has not finished")
    segments = [read_segment(path, node) for path in segment_paths(directory)]
    chain = chain_of([segment for segment in segments if segment], node)
    blocks, torn, behind, lost = replay(chain)
    entries, start = [], chain[-1]["start"] if chain else 0
    peers = chain[-1]["peers"] if chain else []
    for block in blocks:
        if block["kinds"] & TRUNCATE:
            entries = [entry for entry in entries if entry[0] < block["truncate"]]
        if block["kinds"] & PEERS:
            peers = read_peers(block["body"])
        if block["kinds"] & ENTRIES:
            entries += read_entries(block)
    term, voted, _, vote = hard_state(chain, blocks + behind)
    hints = [segment["hint"] for segment in chain] + [block["hint"] for block in blocks]
    last = entries[-1][0] if entries else start
    if [entry[0] for entry in entries] != list(range(start + 1, last + 1)):
        raise Refused("wal: the entry indexes are not consecutive")
    terms = {entry[0]: entry[1] for entry in entries}
    terms |= {start: chain[-1]["start_term"]} if start else {}
    torn |= lost > 0 and term > 0 and (term, lost) > (terms.get(last, 0), last)
    snapshot = newest_snapshot(directory / "snap", node, terms)
    if start and not snapshot:
        raise Refused(f"snap: the log begins after entry {start}, but no usable snapshot covers that entry")
    print(f"begins after {start}", f"snapshot {snapshot or 'none'}", sep="\n")
    print(f"starts {chain[-1]['epoch'] if chain else 0}")
    print(f"term {term}", f"vote {vote if voted else 'none'}", f"last {last}", sep="\n")
    print(f"committed at least {min(max(*hints, start, snapshot, 0), last)}")
    print(f"torn end {'yes' if torn else 'no'}")
    for peer, epoch in peers:
        print(f"peer {peer} start {epoch}")
    for index, term, kind, payload in entries:
        what = ENTRY_KINDS.get(kind, f"kind {kind}")
        print(f"entry {index} term {term} {what} {len(payload)} bytes {crc32c(payload):08x}")


def main():
    directory = Path(sys.argv[1])
    if not (directory / "NODE").exists() and (directory / "member").is_dir():
        directory /= "member"
    try:
        node = read_node(directory / "NODE")
        print(f"state {node['state']}")
        words = ("state-machine", "cluster", "node", "address", "removed-at")
        for word in [word for word in words if word in node]:
            print(f"{word} {node[word]}")
        for incarnation, address in node["founder"]:
            print(f"founder {incarnation} {address}")
        if node["state"] == "new":
            for used in (path for path in segment_paths(directory) if any(path.read_bytes()[:BLOCKS_AT])):
                raise Refused(f"NODE: the file is outdated; it says 'state new', but {used} has been used")
        else:
            shown = read_shown(directory / "SHOWN", int(node["cluster"], 16))
            print(f"shown {'lost' if shown is None else shown}")
            read_log(directory, node)
    except (Refused, OSError) as error:
        sys.exit(f"refused: {error}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main()
