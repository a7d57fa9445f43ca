#!/usr/bin/env python3
"""Replaces etcd with Raftwright under a random load, on the same data directories and with the same flags.

Each round picks an etcd version, a cluster size, authentication, and the order and the signals in which the members
stop. No import may be refused, and no acknowledged write may be lost. A single member must serve exactly what etcd
serves from a copy of its directory.
"""

import http.client
import json
import multiprocessing
import random
import shutil
import signal
import subprocess
import sys
import threading
import traceback

from harness.servers import RAFT, ROOT, WORK, Parser, encode, isolate, run, wait_for

HOME = WORK / "move-by-restart"
VERSIONS = ["3.4", "3.6", "3.7"]
ALL_KEYS = {"key": encode("\0"), "range_end": encode("\0")}
USERS, ROLES, PASSWORDS = ["alice", "bob", "carol"], ["left", "right"], ["first", "second"]
LEASES = range(1, 7)


def etcd_of(version):
    return "etcd" if version == "3.7" else run(ROOT / "compat/go/older-etcd", version).strip()


class Client:
    """A connection to the JSON gateway of one member. It reconnects and logs in again whenever necessary."""

    def __init__(self, port, user=None):
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        self.user, self.token = user, None

    def post(self, path, request):
        headers = {"Authorization": self.token} if self.token else {}
        try:
            self.connection.request("POST", "/v3/" + path, json.dumps(request), headers)
            response = self.connection.getresponse()
            body = response.read()
        except OSError, http.client.HTTPException:
            self.connection.close()
            self.token = None
            return None
        if response.status == 401:
            self.token = None
        return json.loads(body) if response.status == 200 else None

    def log_in(self, name, password):
        return (self.post("auth/authenticate", {"name": name, "password": password}) or {}).get("token")

    def call(self, path, **request):
        """Returns the response, or None if the request has failed or its outcome is unknown."""
        if self.user and not self.token:
            self.token = self.log_in(self.user, PASSWORDS[0]) or self.log_in(self.user, PASSWORDS[1])
        return self.post(path, request)

    def must(self, path, **request):
        return wait_for(f"{path} at port {self.connection.port}", lambda: self.call(path, **request))

    def contents(self):
        """Returns everything that an import must preserve."""
        answer = self.must("kv/range", **ALL_KEYS)
        found = {"revision": int(answer["header"]["revision"])}
        found |= {kv["key"]: kv for kv in answer.get("kvs", [])}
        for lease in self.must("lease/leases").get("leases", []):
            answer = self.must("lease/timetolive", ID=lease["ID"], keys=True)
            found[f"lease {lease['ID']}"] = answer["grantedTTL"], sorted(answer.get("keys", []))
        for role in self.must("auth/role/list").get("roles", []):
            permissions = self.must("auth/role/get", role=role).get("perm", []) if role != "root" else []
            found[f"role {role}"] = sorted(sorted(permission.items()) for permission in permissions)
        for user in self.must("auth/user/list").get("users", []):
            found[f"user {user}"] = sorted(self.must("auth/user/get", name=user).get("roles", []))
            if self.user:
                anonymous = Client(self.connection.port)
                found[f"password of {user}"] = [word for word in PASSWORDS if anonymous.log_in(user, word)]
        return found


class Requests:
    """Generates requests on a few keys, leases, users and roles, so that many of them fail when they are applied."""

    def __init__(self, seed, version):
        self.random = random.Random(seed)
        self.revision = 1
        # Before 3.7, only the member that received a transaction checks its outermost reads. If one of them fails, the
        # other members still apply the writes, and so does that member after a restart.
        self.has_outermost_reads = version == "3.7"

    def chance(self, probability):
        return self.random.random() < probability

    def key(self):
        return encode(f"{self.random.choice(ROLES)}/{self.random.randrange(12)}")

    def keys(self):
        return {"key": self.key()} | ({"range_end": self.key()} if self.chance(0.15) else {})

    def near_revision(self):
        return max(1, self.revision + self.random.randrange(-60, 10))

    def put(self):
        put = {"key": self.key(), "prev_kv": self.chance(0.2)}
        put |= {"ignore_value": True} if self.chance(0.1) else {"value": encode(str(self.random.randrange(3)))}
        if self.chance(0.4):
            put |= {"ignore_lease": True} if self.chance(0.3) else {"lease": self.random.choice(LEASES)}
        return put

    def compare(self):
        target, operand = self.random.choice(
            [
                ("VERSION", {"version": self.random.randrange(3)}),
                ("CREATE", {"create_revision": self.near_revision()}),
                ("MOD", {"mod_revision": self.near_revision()}),
                ("VALUE", {"value": encode(str(self.random.randrange(3)))}),
                ("LEASE", {"lease": self.random.choice([0, *LEASES])}),
            ]
        )
        result = self.random.choice(["EQUAL", "NOT_EQUAL", "LESS", "GREATER"])
        return self.keys() | operand | {"target": target, "result": result}

    def operation(self, depth):
        match self.random.randrange(10):
            case 0 if depth < 2:
                return {"request_txn": self.txn(depth + 1)}
            case 1 | 2 if depth > 0 or self.has_outermost_reads:
                return {"request_range": self.keys() | {"revision": self.near_revision() if self.chance(0.5) else 0}}
            case 3:
                return {"request_delete_range": self.keys()}
        return {"request_put": self.put()}

    def txn(self, depth=0):
        def operations():
            return [self.operation(depth) for _ in range(self.random.randrange(4))]

        compares = [self.compare() for _ in range(self.random.randrange(3))]
        return {"compare": compares, "success": operations(), "failure": operations()}

    def of_a_client(self):
        match self.random.randrange(20):
            case 0 | 1:
                return "lease/grant", {"ID": self.random.choice(LEASES), "TTL": self.random.randrange(3600, 7200)}
            case 2:
                return "lease/revoke", {"ID": self.random.choice(LEASES)}
            case 3 | 4:
                return "kv/deleterange", self.keys() | {"prev_kv": self.chance(0.3)}
            case 5 | 6 | 7 | 8 | 9 | 10:
                return "kv/put", self.put()
        return "kv/txn", self.txn()

    def of_an_administrator(self):
        user, role, password = (self.random.choice(names) for names in (USERS, ROLES, PASSWORDS))
        prefix = self.random.choice(ROLES)
        keys = {"key": encode(prefix + "/"), "range_end": encode(prefix + "0")}
        kind = self.random.choice(["READ", "WRITE", "READWRITE", "READWRITE"])
        creations = [
            ("auth/user/add", {"name": user, "password": password}),
            ("auth/user/grant", {"user": user, "role": role}),
            ("auth/role/add", {"name": role}),
            ("auth/role/grant", {"name": role, "perm": keys | {"permType": kind}}),
            ("kv/compaction", {"revision": self.near_revision()}),
        ]
        removals = [
            ("auth/user/delete", {"name": user}),
            ("auth/user/changepw", {"name": user, "password": password}),
            ("auth/user/revoke", {"name": user, "role": role}),
            ("auth/role/delete", {"role": role}),
            ("auth/role/revoke", {"role": role} | keys),
        ]
        return self.random.choice(creations if self.chance(0.85) else removals)


class Load:
    """Clients that send random requests, and write a ledger of keys that nobody changes afterward."""

    def __init__(self, swap):
        self.swap = swap
        self.ledger = {}
        self.is_stopped, self.is_administered = threading.Event(), True
        users = ["root", *USERS[:2], "root"] if swap.has_auth else [None] * 4
        self.threads = [threading.Thread(target=self.administer, daemon=True)]
        for number, user in enumerate(users):
            self.threads.append(threading.Thread(target=self.write, args=(number, user), daemon=True))
        for thread in self.threads:
            thread.start()

    def write(self, number, user):
        client = self.swap.client(number % self.swap.size, user)
        requests = Requests(f"{self.swap.seed}/{number}", self.swap.version)
        count = 0
        while not self.is_stopped.is_set():
            path, request = requests.of_a_client()
            client.call(path, **request)
            count += 1
            key = encode(f"ledger/{number}/{count}")
            if answer := client.call("kv/put", key=key, value=key):
                self.ledger[key] = requests.revision = int(answer["header"]["revision"])
            else:
                self.is_stopped.wait(0.01)

    def administer(self):
        client, requests = self.swap.administrator(0), Requests(self.swap.seed, self.swap.version)
        learner = None
        while self.is_administered and not self.is_stopped.wait(0.005):
            requests.revision = max(self.ledger.copy().values(), default=1)
            if requests.chance(0.03):
                for action in ["ACTIVATE", "DEACTIVATE"]:
                    client.call("maintenance/alarm", action=action, alarm="NOSPACE", memberID=1)
            elif not requests.chance(0.03):
                path, request = requests.of_an_administrator()
                client.call(path, **request)
            elif learner:
                client.call("cluster/member/remove", ID=learner["member"]["ID"])
                learner = None
            else:
                learner = client.call("cluster/member/add", peerURLs=[self.swap.url(9)], isLearner=True)

    def wait_for_writes(self, count):
        target = len(self.ledger) + count
        wait_for(f"{count} writes", lambda: len(self.ledger) >= target, interval=0.005)

    def stop(self):
        self.is_stopped.set()
        for thread in self.threads:
            thread.join()

    def check_ledger(self, contents):
        for key, revision in self.ledger.items():
            found = contents.get(key, {})
            is_intact = (found.get("value"), found.get("mod_revision")) == (key, str(revision))
            assert is_intact, f"the write of {key} at revision {revision} was acknowledged, but raft has {found}"


class Swap:
    """One round. The seed determines the setup and the requests, but not their timing."""

    def __init__(self, seed):
        self.seed, self.random = seed, random.Random(seed)
        self.version = VERSIONS[seed % len(VERSIONS)]
        self.size = self.random.choice([1, 3])
        self.members = range(self.size)
        self.has_auth = self.random.random() < 0.5
        self.home = HOME / str(seed)
        self.programs = {"etcd": [etcd_of(self.version)], "raft": [RAFT, "etcd"]}
        self.processes = {}
        self.story = [f"etcd {self.version}", f"{self.size} of them"] + ["authentication"] * self.has_auth
        shutil.rmtree(self.home, ignore_errors=True)
        self.home.mkdir(parents=True)

    def port(self, number):
        return 10000 + self.seed % 1000 * 10 + number

    def url(self, number):
        return f"http://127.0.0.1:{self.port(number)}"

    def client(self, member, user):
        return Client(self.port(member), user)

    def administrator(self, member):
        return self.client(member, "root" if self.has_auth else None)

    def start(self, kind, member, data="data"):
        client, peer = self.url(member), self.url(5 + member)
        flags = {
            "name": f"m{member}",
            "data-dir": self.home / f"{data}/{member}",
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": ",".join(f"m{other}={self.url(5 + other)}" for other in self.members),
            "strict-reconfig-check": "false",
            "bcrypt-cost": 4,
        }
        with (self.home / f"{kind}-{member}.log").open("a") as log:
            command = [*self.programs[kind], *(f"--{name}={value}" for name, value in flags.items())]
            self.processes[member] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def stop(self, *members):
        for member in members:
            how = self.random.choice([signal.SIGTERM, signal.SIGKILL])
            self.story.append(f"{how.name[3:]} m{member}")
            self.processes[member].send_signal(how)
        for member in members:
            self.processes[member].wait()

    def kill_all(self):
        for process in self.processes.values():
            process.kill()
            process.wait()

    def wait_until_serving(self, members):
        def serves(member):
            assert self.processes[member].poll() is None, f"m{member} has exited"
            return self.administrator(member).call("kv/range", key=encode("any"))

        wait_for("the members to serve", lambda: all(map(serves, members)))

    def contents(self):
        self.wait_until_serving(self.members)
        first, *others = (self.administrator(member).contents() for member in self.members)
        for other in others:
            expect_equal("two members", first, other)
        return first

    def set_up_etcd(self):
        for member in self.members:
            self.start("etcd", member)
        client = self.client(0, None)
        client.must("auth/user/add", name="root", password=PASSWORDS[0])
        client.must("auth/role/add", name="root")
        client.must("auth/user/grant", user="root", role="root")
        if self.has_auth:
            client.must("auth/enable")
        self.wait_until_serving(self.members)

    def copy_database(self, member):
        """Returns etcd's database as it would be after a crash at this moment."""
        process = self.processes[member]
        process.send_signal(signal.SIGSTOP)
        wait_for("etcd to pause", lambda: run("ps", "-o", "state=", "-p", str(process.pid)).strip() == "T", 0.005)
        database = self.database(member).read_bytes()
        process.send_signal(signal.SIGCONT)
        return database

    def database(self, member):
        return self.home / f"data/{member}/member/snap/db"

    def let_a_lease_expire(self):
        client = self.administrator(0)
        lease = client.must("lease/grant", TTL=2)["ID"]
        client.call("kv/put", key=encode("expiring"), lease=lease)
        wait_for("a lease to expire", lambda: {"ID": lease} not in client.must("lease/leases").get("leases", []))
        self.story.append("expiry")

    def swap(self, load):
        """Replaces etcd on all members, in a random order and in random groups."""
        # etcd's database is normally at most 100 ms behind its WAL. An older one makes the import apply many entries.
        old_databases = {member: self.copy_database(member) for member in self.members if self.random.random() < 0.8}
        if self.random.random() < 0.3:
            self.let_a_lease_expire()
        load.wait_for_writes(self.random.randrange(50, 400))

        remaining = self.random.sample(self.members, self.size)
        while remaining:
            count = self.random.randint(1, len(remaining))
            group, remaining = remaining[:count], remaining[count:]
            if len(remaining) < 2:
                load.is_administered = self.size == 1
            self.stop(*group)
            for member in set(group) & set(old_databases):
                self.database(member).write_bytes(old_databases[member])
            if self.size == 1:
                load.stop()
                run("cp", "-a", "--sparse=always", self.home / "data", self.home / "copy")
            for member in group:
                self.start("raft", member)
            self.story.append("start")

    def run(self):
        self.set_up_etcd()
        load = Load(self)
        load.wait_for_writes(self.random.randrange(1, 100))
        self.swap(load)
        self.wait_until_serving(self.members)
        load.stop()

        imported = self.contents()
        load.check_ledger(imported)
        self.kill_all()
        if self.size == 1:
            self.start("etcd", 0, "copy")
            expect_equal("etcd and raft", self.contents(), imported)
            self.kill_all()

        for member in self.members:
            self.start("etcd", member)
        for process in self.processes.values():
            assert process.wait(60) != 0, "etcd starts on the directories of raft"
        for member in self.members:
            self.start("raft", member)
        expect_equal("raft before and after its restart", imported, self.contents())
        self.story.append(f"{len(load.ledger)} writes")


def expect_equal(what, left, right):
    names = sorted(name for name in left | right if left.get(name) != right.get(name))
    assert not names, f"{what} differ:" + "".join(f"\n  {it}: {left.get(it)} and {right.get(it)}" for it in names[:8])


def play(seed):
    """Runs one round, prints its result, and returns whether it has passed."""
    swap = Swap(seed)
    try:
        swap.run()
    except AssertionError, OSError, subprocess.TimeoutExpired:
        failure = f"{traceback.format_exc()}logs and data: {swap.home}"
        print(f"FAILED round {seed:3}: {', '.join(swap.story)}\n{failure}", flush=True)
        return False
    finally:
        swap.kill_all()
    print(f"ok     round {seed:3}: {', '.join(swap.story)}", flush=True)
    shutil.rmtree(swap.home)
    return True


def main():
    parser = Parser(__doc__)
    parser.add_argument("--rounds", type=int, default=100, metavar="N", help="number of rounds (default 100)")
    parser.add_argument("--first", type=int, default=0, metavar="SEED", help="seed of the first round (default 0)")
    options = parser.parse_args()
    isolate(lambda: [etcd_of(version) for version in VERSIONS])
    # A round mostly waits for elections, so several can run at once.
    with multiprocessing.Pool(3, maxtasksperchild=1) as pool:
        results = pool.map(play, range(options.first, options.first + options.rounds), chunksize=1)
    print(f"{sum(results)} of {len(results)} rounds passed")
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
