"""Processes that are started, watched from outside and ended, and where their data is."""

import atexit
import contextlib
import json
import os
import platform
import re
import resource
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
TICKS = os.sysconf("SC_CLK_TCK")

_running = []
_directories = []
_cgroups = []


class Failed(Exception):
    """Something does not work, and why."""


def start(command, log, cgroup=None, **options):
    """A process that ends with this one, whatever ends this one."""
    if not shutil.which(command[0]):
        raise Failed(f"{command[0]} does not exist, or is not executable")
    # Each wrapper replaces itself with the next command, so the process id is that of `command`.
    wrappers = ["setpriv", "--pdeathsig", "KILL", "--"]
    if cgroup:
        wrappers += ["sh", "-c", 'echo $$ >"$0" && exec "$@"', cgroup / "cgroup.procs"]
    with open(log, "ab") as out:
        process = subprocess.Popen(
            [str(word) for word in (*wrappers, *command)], stdin=subprocess.DEVNULL, stdout=out, stderr=out, **options
        )
    _running.append(process)
    return process


def stop(processes, number=signal.SIGKILL):
    """Ends processes that `start` began."""
    for process in processes:
        if process.poll() is None:
            process.send_signal(number)
    for process in processes:
        process.wait()
        if process in _running:
            _running.remove(process)


def run(command, seconds=120, **options):
    """A command until its end: its standard output."""
    command = [str(word) for word in command]
    done = subprocess.run(command, capture_output=True, text=True, timeout=seconds, check=False, **options)
    if done.returncode != 0:
        raise Failed(f"{Path(command[0]).name}: {(done.stderr or done.stdout).strip()[-2000:]}")
    return done.stdout


def run_json(command, seconds=120):
    """The same, if what it says is JSON: its last line."""
    return json.loads(run(command, seconds).strip().splitlines()[-1])


def directory():
    """A fresh directory on the disk that the build products are on."""
    home = TARGET / "bench"
    home.mkdir(parents=True, exist_ok=True)
    if filesystem(home) in ("tmpfs", "ramfs"):
        raise Failed(f"{home} is in memory, where a sync costs nothing: set CARGO_TARGET_DIR")
    path = Path(tempfile.mkdtemp(prefix="data-", dir=home))
    _directories.append(path)
    return path


def remove(path):
    """Gives a directory of `directory` back."""
    shutil.rmtree(path, ignore_errors=True)
    if path in _directories:
        _directories.remove(path)


def cgroup(limit):
    """A new cgroup with so many bytes of memory, which its page cache shares. This needs root."""
    first_version = re.search(r"^\d+:memory:(.*)", Path("/proc/self/cgroup").read_text(), re.M)
    parent, file = "/sys/fs/cgroup", "memory.max"
    if first_version:
        parent, file = f"/sys/fs/cgroup/memory{first_version[1]}", "memory.limit_in_bytes"
    try:
        _cgroups.append(Path(tempfile.mkdtemp(prefix="raft-bench-", dir=parent)))
        (_cgroups[-1] / file).write_text(str(int(limit)))
    except OSError as error:
        raise Failed(f"cannot limit the memory: {error}; run this as root, or without a limit") from error
    return _cgroups[-1]


def disk_bytes(folder):
    """What the files of a folder take on the disk, while they come and go."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.stat(os.path.join(parent, name)).st_blocks * 512
    return total


def loopback_bytes():
    """What all processes have sent to each other."""
    return int(re.search(r"lo:\s*(\d+)", Path("/proc/net/dev").read_text())[1])


def filesystem(path):
    """The type of the file system that a path is on."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    inside = [mount for mount in mounts if str(path).startswith(mount[1])]
    return max(inside, key=lambda mount: len(mount[1]))[2]


def free_ports(count):
    """Ports that nobody uses now, below those that the system gives to clients."""
    found, port = [], 24000
    while len(found) < count:
        port += 1
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
                found.append(port)
            except OSError:
                pass
    return found


def _seconds(task):
    fields = (task / "stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


def worked(processes):
    """Seconds of processor time that these have used, in user and kernel."""
    return sum(_seconds(Path(f"/proc/{process.pid}")) for process in processes)


def thread_worked(process, name):
    """The same for the threads with this name."""
    total = 0
    for task in Path(f"/proc/{process.pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            total += _seconds(task) if (task / "comm").read_text().strip() == name else 0
    return total


def memory(process):
    """Resident MiB: all, without pages of files, and the most so far."""
    status = Path(f"/proc/{process.pid}/status").read_text()

    def mib(name):
        return int(re.search(rf"^{name}:\s+(\d+) kB", status, re.M).group(1)) / 1024

    return {"rss_mib": mib("VmRSS"), "anonymous_mib": mib("RssAnon"), "peak_mib": mib("VmHWM")}


class Processor(threading.Thread):
    """Watches how much processes work, from `after` seconds on, for so many seconds."""

    def __init__(self, processes, after, seconds):
        super().__init__(daemon=True)
        self.processes, self.after, self.seconds, self.cores = processes, after, seconds, None
        self.start()

    def run(self):
        try:
            time.sleep(self.after)
            before, begun = worked(self.processes), time.monotonic()
            time.sleep(self.seconds)
            self.cores = (worked(self.processes) - before) / (time.monotonic() - begun)
        except FileNotFoundError:
            # A server is gone: whoever asks it fails, and says why.
            pass


@contextlib.contextmanager
def busy_cores():
    """Other work wants every core meanwhile."""
    loops = [start(["sh", "-c", "while :; do :; done"], os.devnull) for _ in os.sched_getaffinity(0)]
    try:
        yield
    finally:
        stop(loops)


def description():
    """On what and when something is measured."""
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = re.search(r"MemTotal:\s*(\d+)", Path("/proc/meminfo").read_text())
    return {
        "cores": os.cpu_count(),
        "processor": cpu[1] if cpu else platform.machine(),
        "gib": round(int(memory[1]) / (1 << 20)),
        "system": f"Linux {platform.release()}",
        "filesystem": filesystem(TARGET),
        "date": time.strftime("%Y-%m-%d"),
    }


def wait(ready, seconds, what):
    """Waits until something is so."""
    deadline = time.monotonic() + seconds
    while not ready():
        if time.monotonic() > deadline:
            raise Failed(f"{what} was not ready after {seconds} s")
        time.sleep(0.02)


@atexit.register
def clean_up():
    """Nothing outlives the comparison."""
    stop(list(_running))
    for path in list(_directories):
        remove(path)
    for path in _cgroups:
        path.rmdir()


def prepare():
    """Makes a signal an ordinary end, and allows as many connections as there may be."""

    def end(number, _frame):
        sys.exit(128 + number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, end)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
