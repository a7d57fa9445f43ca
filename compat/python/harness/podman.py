"""Helpers for the checks that run the container image: an isolated podman, and running the commands in a guide."""

import os
import re
import shutil
import subprocess
import sys

from harness.servers import RAFT, ROOT, run, succeeds, wait_for

PACKAGES = "podman", "runc", "netavark", "aardvark-dns", "iptables", "ca-certificates"

# Use runc, because crun refuses to run on a machine that has both cgroup v1 and v2. Set the ulimits, because podman's
# defaults may exceed the machine's limits.
CONFIGURATION = """
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[containers]
log_driver = "k8s-file"
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[network]
network_backend = "netavark"
network_config_dir = "{folder}/networks"
"""


def prepare(folder):
    """Configures podman to keep all its files in `folder`, and builds the image. Call `isolate` first."""
    if os.geteuid() != 0:
        sys.exit("error: this check needs root")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for shared in "/run", "/dev/shm":
        run("mount", "-t", "tmpfs", "-o", "mode=755", "none", shared)
    (folder / "containers.conf").write_text(CONFIGURATION.format(folder=folder))
    (folder / "storage.conf").write_text(
        f'[storage]\ndriver = "vfs"\nrunroot = "/run/storage"\ngraphroot = "{folder}/storage"\n'
    )
    os.environ |= {"CONTAINERS_CONF": f"{folder}/containers.conf", "CONTAINERS_STORAGE_CONF": f"{folder}/storage.conf"}
    return run("env", "ENGINE=podman", ROOT / "packaging/build-image", RAFT).strip()


def commands(page, heading):
    """Returns each command under a heading of a Markdown page, with the output that the page shows for it."""
    section = (ROOT / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = "".join(re.findall(r"```text\n(.*?)```", section, re.S)).replace("\\\n", "")
    return [tuple(part.partition("\n")[::2]) for part in re.split(r"^\$ ", blocks, flags=re.M)[1:]]


def shell(command, output, functions, **options):
    """Runs a shell command, which must succeed and print `output` unless that is empty.

    `functions` contains definitions of shell functions that the command can call.
    """
    print("$", " ".join(command.split()), flush=True)
    printed = run("bash", "-ec", functions + command, stdin=subprocess.DEVNULL, **options)
    if output and printed.split() != output.split():
        sys.exit(f"error: the command printed {printed!r} instead of {output!r}")
    return printed


def until_success(*command):
    """Retries a command until it succeeds. After the timeout, exits with the error of a final attempt."""
    try:
        wait_for(command[0], lambda: succeeds(*command))
    except TimeoutError:
        run(*command)
