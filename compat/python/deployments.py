#!/usr/bin/env python3
"""Runs a cluster's life cycle with the settings, user and volume layout of each project in harness/setups.py.

Needs root. The check only replays each project's settings and procedures. It does not run the projects' own tools.
"""

import json
import os
import re
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from harness.hosts import PASSWORD, TOP, Failure, Host, create_hosts, prepare, shell
from harness.servers import RAFT, WORK, Parser, install_debian, isolate, wait_for
from harness.setups import KOPS_READER, SETUPS

# Bitnami's startup script waits for one of these log lines. If it finds a line from NO_MEMBER, it deletes the data.
STILL_A_MEMBER = "established TCP streaming connection with remote peer"
NO_MEMBER = (
    "the member has been permanently removed from the cluster",
    "ignored streaming request; ID mismatch",
    '"error":"cluster ID mismatch"',
    '"level":"fatal"',
)

# etcd rejects membership changes with this error until all members have been connected for five seconds.
TOO_EARLY = "etcdserver: unhealthy cluster"


def expect(what, result, expected):
    if result != expected:
        raise Failure(f"{what}: expected {expected!r}, but got {result!r}")


def read_keys(host):
    """Waits until a server serves a linearizable read, and returns all its keys and values."""
    wait_for(f"the client port of {host}", host.is_listening)
    lines = host.etcdctl("get", "", "--prefix", waits_while="", seconds=20).splitlines()
    host.wait_for_notification()
    return dict(zip(lines[::2], lines[1::2], strict=True))


def initial_cluster(hosts):
    return ",".join(f"{host.name}={host.peer_url}" for host in hosts)


class Deployment:
    """The cluster of one setup. Administrative commands are sent to the first host."""

    def __init__(self, setup, subnet):
        self.setup, self.subnet = setup, subnet
        *self.hosts, self.spare = create_hosts(setup, subnet)
        self.first = self.hosts[0]
        self.members = []
        self.first_start = {}  # each host's {cluster} and {state} values at its first start
        self.keys = {}  # the expected contents of the store
        self.backup, self.backup_keys = TOP / setup.name / "backup.db", None

    def steps(self):
        """Returns the name and function of each step. Single-member setups cannot grow or replace a member."""
        steps = [("start", self.start), ("restart", self.restart)]
        if self.setup.size > 1:
            steps += [("grow", self.grow), ("replace", self.replace)]
        steps.append(("back up", self.back_up))
        recoveries = {
            "restore all members": self.restore_all,
            "restore one member": self.restore_one,
            "restore the survivor's snapshot": self.restore_survivor,
            "reset the survivor": self.reset_survivor,
            "restore one member and reset it": self.restore_and_reset,
            "copy the keys of the backup": self.copy_backup,
        }
        for name in self.setup.recoveries:
            steps += [("lose the majority", self.lose_majority), (name, recoveries[name])]
        return steps

    def close(self):
        for host in *self.hosts, self.spare:
            host.kill()

    # The steps

    def start(self):
        self.found(self.hosts[: self.setup.initial_size])
        self.join_the_others()
        if self.setup.login:
            self.first.etcdctl("user", "add", f"root:{PASSWORD}")
            self.first.etcdctl("user", "grant-role", "root", "root")
            self.first.etcdctl("auth", "enable")
        if self.setup.login == "password":
            for host in *self.hosts, self.spare:
                host.login = [f"--user=root:{PASSWORD}"]
        self.check("started")

    def restart(self):
        for host in self.members:
            host.stop()
            if self.setup.reads_log:
                expect(f"the log of {host} shows a member", self.log_shows_member(host), True)
            self.start_with_data(host)
            self.expect_keys([host])
        self.check("restarted one by one")
        self.close()
        for host in self.members:
            self.start_with_data(host)
        self.check("killed and restarted")

    def grow(self):
        self.join(self.spare)
        self.check("grown")
        self.remove(self.spare)
        self.spare.stop()
        if self.setup.reads_log:
            expect("the log of a removed server shows a member", self.log_shows_member(self.spare), False)
        self.check("shrunk")

    def replace(self):
        dead = self.hosts[-1]
        dead.kill()
        # Restart the first member, so that it must list and remove a member that it has not seen since startup.
        self.first.stop()
        self.start_with_data(self.first)
        self.expect_keys(self.hosts[:-1])
        self.remove(dead)
        dead.install()
        self.join(dead)
        self.check("replaced")

    def back_up(self):
        self.first.etcdctl("snapshot", "save", str(self.backup))
        shell(TOP, f"etcdutl snapshot status {self.backup}")
        self.backup_keys = dict(self.keys)
        self.first.etcdctl("defrag")
        self.check("backed up")

    def lose_majority(self):
        for host in self.hosts[1:] or self.hosts:
            host.kill()
        expect("a read succeeds", self.first.try_etcdctl("get", "started", seconds=1).returncode == 0, False)

    def restore_all(self):
        self.restore(self.hosts, self.backup, self.backup_keys)
        for host in self.hosts:
            self.start_with_data(host)
        self.check("restored")

    def restore_one(self):
        self.restore([self.first], self.backup, self.backup_keys)
        self.start_with_data(self.first)
        self.rebuild("restored")

    def restore_survivor(self):
        snapshot = self.backup.with_name("survivor.db")
        self.first.etcdctl("snapshot", "save", str(snapshot))
        self.restore([self.first], snapshot, self.keys)
        self.start_with_data(self.first)
        self.rebuild("restored")

    def reset_survivor(self):
        """Replays RKE2's --cluster-reset: starts once with --force-new-cluster and a new name, then starts normally."""
        self.first.stop()
        self.first.name += "-reset"
        self.form([self.first])
        self.first.start(**self.first_start[self.first], force="true")
        self.check(f"forced by {self.first.name}")
        self.first.stop()
        self.start_with_data(self.first)
        self.rebuild(f"rebuilt by {self.first.name}")

    def restore_and_reset(self):
        self.restore([self.first], self.backup, self.backup_keys)
        self.reset_survivor()

    def copy_backup(self):
        """Restores like kops' etcd-manager, which creates a new cluster and copies the keys from a temporary server."""
        self.close()
        for host in *self.hosts, self.spare:
            host.install()
        self.keys = {}
        self.found(self.hosts)
        reader = self.spare = Host(KOPS_READER, self.subnet, self.spare.number)
        reader.restore(self.backup, initial_cluster([reader]))
        reader.start(cluster=initial_cluster([reader]), state="new")
        for key, value in read_keys(reader).items():
            self.first.etcdctl("put", key, value)
        reader.stop()
        self.keys = dict(self.backup_keys)
        self.check("restored")

    # Operations that the projects' scripts and operators perform

    def form(self, hosts):
        self.members = list(hosts)
        for host in hosts:
            self.first_start[host] = {"cluster": initial_cluster(hosts), "state": "new"}

    def found(self, hosts):
        self.form(hosts)
        for host in hosts:
            host.start(**self.first_start[host])
        self.expect_keys(hosts)

    def start_with_data(self, host):
        host.shell(self.setup.has_data)
        host.start(**self.setup.with_data(self.first_start[host], initial_cluster(self.members)))

    def log_shows_member(self, host):
        """Starts and stops a server, and returns whether Bitnami's script would conclude that it is still a member."""

        def has_line():
            has_ended = host.process.poll() is not None
            is_found = any(line in host.output() for line in (STILL_A_MEMBER, *NO_MEMBER))
            if has_ended and not is_found:
                raise Failure(f"the server of {host} ended without a line that Bitnami's script waits for")
            return is_found

        self.start_with_data(host)
        wait_for(f"a line in the log of {host} that Bitnami's script waits for", has_line)
        host.stop()
        return not any(line in host.output() for line in NO_MEMBER)

    def join(self, host):
        learner = ["--learner"] if self.setup.joins_as_learner else []
        added = self.first.etcdctl(
            "member", "add", host.name, f"--peer-urls={host.peer_url}", *learner, waits_while=TOO_EARLY
        )
        if self.setup.join_file:
            (host.data / self.setup.join_file).write_text(added)
            host.shell(f"chown {self.setup.user} {host.data / self.setup.join_file}")
        self.first_start[host] = {"cluster": re.search('ETCD_INITIAL_CLUSTER="(.*)"', added)[1], "state": "existing"}
        self.members.append(host)
        host.start(**self.first_start[host])
        if learner:
            wait_for(f"the client port of {host}", host.is_listening)
            self.first.etcdctl("member", "promote", added.split()[1], waits_while="in sync with leader")
        self.expect_keys([host])

    def join_the_others(self):
        for host in self.hosts[len(self.members) :]:
            self.join(host)

    def remove(self, host):
        """Finds a member by its name and its peer URL, and removes it."""
        members = self.list_members()
        ids = [
            member["ID"]
            for member in members
            if member.get("name") == host.name and member["peerURLs"] == [host.peer_url]
        ]
        if not ids:
            raise Failure(f"{host.name}={host.peer_url} is not in the list of members: {members}")
        self.first.etcdctl("member", "remove", f"{ids[0]:x}", waits_while=TOO_EARLY)
        self.members.remove(host)

    def restore(self, hosts, snapshot, keys):
        self.first.stop()
        self.form(hosts)
        for host in hosts:
            host.restore(snapshot, initial_cluster(hosts))
        self.keys = dict(keys)

    def rebuild(self, event):
        """Grows a single-member cluster by adding the other hosts, with new volumes."""
        self.expect_keys([self.first])
        for host in self.hosts[1:]:
            host.install()
        self.join_the_others()
        self.check(event)

    # Assertions

    def check(self, event):
        """Checks that all members have the expected keys and names, and pass the probe, and that a write succeeds."""
        self.expect_keys(self.members)
        self.wait_for_voters()
        self.keys[event] = f"number {len(self.keys)}"
        self.members[-1].etcdctl("put", event, self.keys[event])
        self.expect_keys([self.first])
        for host in self.members if self.setup.probe else []:
            shell(host.folder, " ".join(host.inside("curl", "-fsS", "--noproxy", "'*'", f"'{self.setup.probe}'")))

    def expect_keys(self, hosts):
        for host in hosts:
            expect(f"the keys at {host}", read_keys(host), self.keys)

    def wait_for_voters(self):
        def voters():
            return sorted(member.get("name", "") for member in self.list_members() if not member.get("isLearner"))

        names = sorted(host.name for host in self.members)
        try:
            wait_for("the list of members", lambda: voters() == names, interval=0.5)
        except TimeoutError as error:
            raise Failure(f"{error} to have the voters {names}; it has {voters()}") from None

    def list_members(self):
        return json.loads(self.first.etcdctl("member", "list", "-w", "json"))["members"]


def run_life_cycle(setup):
    """Runs all steps of one setup, prints the result, and returns whether the setup passed."""
    begun, deployment = time.monotonic(), Deployment(setup, subnet=SETUPS.index(setup) + 1)
    try:
        for step, function in deployment.steps():
            try:
                function()
            except (Failure, TimeoutError) as error:
                logs = WORK / "deployments" / setup.name
                print(f'FAILED {setup.name}, step "{step}": {error}\n       see {logs}', flush=True)
                return False
    finally:
        deployment.close()
    shutil.rmtree(TOP / setup.name)
    print(f"ok     {setup.name:15}{time.monotonic() - begun:4.0f} s", flush=True)
    return True


def main():
    parser = Parser(__doc__)
    parser.add_argument("--only", default="", metavar="PATTERN", help="regular expression that selects setups by name")
    parser.add_argument("--parallel", type=int, default=3, metavar="N", help="number of setups to run concurrently")
    parser.add_argument("--etcd", action="store_true", help="check the reference etcd instead")
    options = parser.parse_args()
    setups = [setup for setup in SETUPS if re.search(options.only, setup.name)]
    if not setups:
        parser.error(f"no set-up matches; there are: {', '.join(setup.name for setup in SETUPS)}")
    if os.geteuid() != 0:
        sys.exit("error: this check runs servers as other users; run it as root")
    isolate(lambda: install_debian("curl", "openssl"))
    prepare(WORK / "bin/etcd" if options.etcd else RAFT)
    with ThreadPoolExecutor(options.parallel) as pool:
        failed = list(pool.map(run_life_cycle, setups)).count(False)
    if failed:
        sys.exit(f"error: {failed} of {len(setups)} set-ups failed")


if __name__ == "__main__":
    main()
