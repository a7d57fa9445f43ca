"""The aetcd program of `compat/run languages`. See compat/python/languages.py for its commands.

aetcd connects to one member, logs in once and retries nothing. After an error, this program therefore connects to the
next member, and resumes its watch after the last revision that it has seen.
"""

import asyncio
import itertools
import sys
from urllib.parse import urlsplit

import aetcd

LEASE_TTL = 30


def answer(*words):
    print(*words, flush=True)


class Holder:
    def __init__(self, user):
        self.user = user
        self.members = itertools.cycle(map(urlsplit, sys.argv[1:]))
        self.client = self.connect()

    def connect(self):
        member = next(self.members)
        return aetcd.Client(member.hostname, member.port, username=self.user, password="pw", timeout=5)

    async def repeat(self, id, call):
        """Calls `call` with the current client until it returns a true value, and returns that value."""
        while True:
            client = self.client
            try:
                if result := await call(client):
                    return result
            except Exception as error:
                answer(id, "error", repr(error).replace("\n", " "))
                # The old client stays open, because other tasks may still use it.
                if self.client is client:
                    self.client = self.connect()
            await asyncio.sleep(0.5)

    async def put(self, id, key):
        await self.repeat(id, lambda client: client.put(key, key))
        answer(id, "done")

    async def watch(self, id, key):
        revision = 1

        async def follow(client):
            nonlocal revision
            watch = await client.watch(key, start_revision=revision)
            # aetcd raises no error if the server rejects a watcher.
            if watch.watch_id == -1:
                raise PermissionError("the watcher was rejected")
            async for event in watch:
                revision = event.kv.mod_revision + 1
                answer(id, event.kv.version)

        await self.repeat(id, follow)

    async def lease(self, id, key):
        lease = await self.repeat(id, lambda client: client.lease(LEASE_TTL))
        await self.repeat(id, lambda client: client.put(key, key, lease=lease))
        await self.hold(id, lease)

    async def lock(self, id, key):
        async def acquire(client):
            lock = client.lock(key, LEASE_TTL)
            return await lock.acquire(timeout=3) and lock.lease

        await self.hold(id, await self.repeat(id, acquire))

    async def hold(self, id, lease):
        answer(id, "held")
        while (await self.repeat(id, lambda client: client.refresh_lease(lease.id))).TTL > 0:
            answer(id, "renewed")
            await asyncio.sleep(LEASE_TTL / 3)


async def main():
    holders = {}
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            id, user, verb, key = line.split()
            if user not in holders:
                holders[user] = Holder(user)
            tasks.create_task(getattr(holders[user], verb)(id, key.encode()))
        sys.exit()


asyncio.run(main())
