"""Flips one bit in each copy of a text in the memory of a process. Usage: flip_memory.py PID TEXT"""

import os
import sys

pid, text = sys.argv[1], sys.argv[2].encode()
memory = os.open(f"/proc/{pid}/mem", os.O_RDWR)
with open(f"/proc/{pid}/maps") as maps:
    regions = [line.split() for line in maps]
for addresses, permissions, *_ in regions:
    if permissions != "rw-p":
        continue
    start, end = (int(address, 16) for address in addresses.split("-"))
    try:
        data = os.pread(memory, end - start, start)
    except OSError:
        continue  # The process has unmapped the region in the meantime.
    at = data.find(text)
    while at >= 0:
        os.pwrite(memory, bytes([text[0] ^ 1]), start + at)
        at = data.find(text, at + 1)
