"""Reads the snapshots in a data directory of format 3, for read_log.py.

This module was written from disk-format.md alone. It verifies every byte of a snapshot, whereas a server
that chooses a snapshot at startup reads only the header and the FILES and END sections.
"""

import re
import struct

HEADER = 128
END, FILES = 4, 5
LISTS_FILES = 1


class Refused(Exception):
    """A problem for which a server would reject the directory at startup. The message names the location."""


def crc_table():
    for byte in range(256):
        crc = byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
        yield crc


TABLE = tuple(crc_table())


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ TABLE[(crc ^ byte) & 0xFF]
    return crc ^ 0xFFFFFFFF


def number(data, offset, size):
    return int.from_bytes(data[offset : offset + size], "little")


def sections(data, node, *numbers):
    """Returns the kind and body of each section in a snapshot's main file, or None if the file is invalid."""
    header, kind, found = data[:HEADER], 0, []
    right = header[:10] == b"RAFTSNAP\3\0" and not number(header, 16, 8) & ~LISTS_FILES
    right = right and number(header, 12, 4) == crc32c(header[:12] + header[16:])
    right = right and header[32:64] == struct.pack("<QQQQ", *divmod(int(node["cluster"], 16), 1 << 64)[::-1], *numbers)
    at, heads = HEADER, header
    while right and kind != END:
        head = data[at : at + 32]
        kind, body = number(head, 8, 4), data[at + 32 : at + 32 + number(head, 16, 8)]
        right = number(head, 4, 4) == crc32c(head[:4] + head[8:]) and len(head) == 32
        right = right and number(head, 24, 4) == crc32c(body) and len(body) == number(head, 16, 8)
        found.append((kind, body))
        at, heads = at + 32 + len(body), heads + (head if kind != END else b"")
    right = right and at == len(data) and number(body, 0, 8) == len(found) - 1
    return found if right and number(body, 24, 4) == crc32c(heads) else None


def state_files_sound(directory, rows):
    """Returns whether every state file listed in `rows` exists and has the listed size and checksum."""
    while len(rows) >= 68 + number(rows, 64, 4):
        path = directory / f"{number(rows, 0, 8):016x}.data"
        data = path.read_bytes() if path.exists() else b""
        if not data or (len(data), crc32c(data)) != (number(rows, 8, 8), number(rows, 16, 4)):
            return False
        rows = rows[68 + number(rows, 64, 4) :]
    return not rows


def sound(path, node, *numbers):
    """Returns whether a snapshot's main file and all of its state files are intact."""
    found = sections(path.read_bytes(), node, *numbers) or []
    files = b"".join(body for kind, body in found if kind == FILES)
    return bool(found) and state_files_sound(path.parent, files)


def newest_snapshot(directory, node, terms):
    """Returns the index of the newest intact snapshot that matches the log, or 0 if there is none.

    `terms` maps the index of each log entry to its term.
    """
    newest = 0
    for path in directory.glob("*-*"):
        name = re.fullmatch("([1-9][0-9]*)-(0|[1-9][0-9]*)", path.name)
        index, term = map(int, name.groups()) if name else (0, 0)
        if index > newest and terms.get(index) == term and sound(path, node, index, term):
            newest = index
    return newest
