"""The base class of all benchmarked clusters, which by default have three servers with fresh data directories."""

import os
from dataclasses import dataclass

import machine

SIZE = 3


@dataclass(frozen=True)
class Setup:
    """The number of members, and the memory of each in bytes. 0 means no limit."""

    members: int = SIZE
    memory: int = 0


class Cluster:
    """A context manager that starts the servers and waits for a leader. On exit, kills them and deletes their data."""

    def __init__(self, programs, setup):
        self.programs, self.setup, self.size = programs, setup, setup.members
        self.cgroups = [setup.memory and machine.cgroup(setup.memory) for _ in range(self.size)]
        self.home = machine.directory()
        self.ports = machine.free_ports(3 * self.size)
        self.endpoints = [f"127.0.0.1:{port}" for port in self.ports[: self.size]]
        self.servers = []

    def start(self, at, command):
        return machine.start(command, self.home / f"{at}.log", self.cgroups[at])

    def restart(self, at):
        self.servers[at] = self.start(at, self.command(at))

    def __enter__(self):
        # Otherwise the kernel writes back what a build or an earlier run has left, and stalls the servers' fsyncs.
        os.sync()
        try:
            for at in range(self.size):
                self.servers.append(self.start(at, self.command(at)))
            machine.wait(lambda: self.leader() is not None, 30, f"a leader of {self.name}")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        machine.stop(self.servers)
        machine.remove(self.home)
