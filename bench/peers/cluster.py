"""The base class of all benchmarked clusters, which by default have three servers with fresh data directories."""

import machine

SIZE = 3


class Cluster:
    """A context manager that starts the servers and waits for a leader. On exit, kills them and deletes their data."""

    size = SIZE

    def __init__(self, programs):
        self.programs = programs
        self.home = machine.directory()
        self.ports = machine.free_ports(3 * self.size)
        self.endpoints = [f"127.0.0.1:{port}" for port in self.ports[: self.size]]
        self.servers = []

    def start(self, at, command):
        return machine.start(command, self.home / f"{at}.log")

    def __enter__(self):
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

    def bench(self, shape, warm_up, seconds):
        """Runs the workload `shape`, and returns its results, including the servers' CPU time as read from /proc."""
        command = self.load(shape["work"], warm_up, seconds)
        for name, value in shape.items():
            if name != "work":
                command += [f"--{name}", value]
        watch = machine.Processor(self.servers, warm_up + 0.1 * seconds, 0.8 * seconds)
        found = machine.run_json(command)
        watch.join()
        if watch.cores is None:
            raise machine.Failed(f"a server of {self.name} is gone")
        failed = sum(found.get(name, 0) for name in ("refused", "not_sent", "unknown"))
        if failed:
            raise machine.Failed(f"{self.name}: {failed} requests failed: {found['first_failure']}")
        return {
            "per_second": found["per_second"],
            "p50_us": found["latency_us"]["p50"],
            "p99_us": found["latency_us"]["p99"],
            "server_us": watch.cores * 1e6 / found["per_second"],
            "load_us": found["load_processor_us"] / found["operations"],
        }
