"""Flips one bit in each copy of a text in the memory of a process. Usage: flip_memory.py PID TEXT"""

import contextlib
import os
import re
import sys

PAGE = os.sysconf("SC_PAGE_SIZE")
pid, text = sys.argv[1], sys.argv[2].encode()
memory = os.open(f"/proc/{pid}/mem", os.O_RDWR)
pages = os.open(f"/proc/{pid}/pagemap", os.O_RDONLY)


def flip(start, length):
    for found in re.finditer(re.escape(text), os.pread(memory, length, start)):
        os.pwrite(memory, bytes([text[0] ^ 1]), start + found.start())


with open(f"/proc/{pid}/maps") as maps:
    regions = [line.split()[0] for line in maps if " rw-p " in line]
for region in regions:
    first, end = (int(address, 16) // PAGE for address in region.split("-"))
    # Most pages were never used. The top two bits of a page's entry mean "present" and "swapped".
    flags = os.pread(pages, 8 * (end - first), 8 * first)[7::8]
    for used in re.finditer(rb"[\x40-\xff]+", flags):
        # The process may have unmapped the region in the meantime.
        with contextlib.suppress(OSError):
            flip((first + used.start()) * PAGE, len(used[0]) * PAGE)
