#!/usr/bin/env python3
"""Builds the container image, and runs the commands in docs/operate/containers.md with podman.

It then starts a real etcd with the same Compose file, and checks that replacing the image preserves the data.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

from harness import podman
from harness.podman import until_success
from harness.servers import ROOT, WORK, Parser, install_conda, install_debian, isolate, run, wait_for

FOLDER = WORK / "containers"
PAGE = "docs/operate/containers.md"
COMPOSE = (ROOT / "packaging/compose.yml").read_text()
# podman needs systemd to run health checks, so this script runs the Compose file's health check itself.
HEALTH = re.search(r"test: \[CMD, (.*)\]", COMPOSE)[1].split(", ")
SOCKET = Path("/run/podman.sock")

DOCKER = """docker() {
    if [[ $1 == compose ]]; then docker-compose "${@:2}"; else podman "$@"; fi
}
"""


def install():
    install_debian(*podman.PACKAGES, "curl")
    install_conda("docker-compose", "docker-compose=5.1.4")


def start_engine():
    """Starts podman's Docker-compatible API service, so that Docker Compose can use podman."""
    os.environ["PATH"] += f":{WORK}/docker-compose/env/bin"
    os.environ |= {"DOCKER_HOST": f"unix://{SOCKET}", "DOCKER_CONFIG": str(FOLDER / "docker")}
    with (FOLDER / "podman.log").open("w") as log:
        subprocess.Popen(["podman", "system", "service", "--time=0", f"unix://{SOCKET}"], stdout=log, stderr=log)
    wait_for("podman's socket", SOCKET.exists)


def execute(command, output=""):
    printed = podman.shell(command, output, DOCKER, cwd=FOLDER)
    if re.search(r"compose (up|restart)", command):
        for member in "abc":
            until_success("podman", "exec", f"raft-{member}-1", *HEALTH)
    return printed


def follow(heading):
    for command, output in podman.commands(PAGE, heading):
        execute(command, output)


def await_backup():
    """Waits until the backup contains the newest revision."""
    revision = re.search(r'"revision":(\d+)', execute("docker compose exec a etcdctl get beer -w json"))[1]
    restore = "podman", "exec", "raft-a-1", "raft", "backup", "verify", "/var/backups/raft", "--to-revision", revision
    until_success(*restore)


def check_layout(image):
    for command in "etcd --version", "etcdctl version", "etcdutl version", "/usr/local/bin/raft --version":
        run("podman", "run", "--rm", "--network", "none", image, *command.split())
    # Run the image's default command twice: as root, and as a user without a passwd entry on a new volume.
    for options in [], ["--user", "4321", "--read-only", "--volume", "/var/lib/etcd"]:
        container = run("podman", "run", "--detach", "--network", "none", *options, image).strip()
        until_success("podman", "exec", container, "etcdctl", "put", "beer", "cold")
        run("podman", "stop", container)
        assert run("podman", "wait", container).strip() in ("0", "143"), "it has not stopped by itself"
        licence = "/usr/share/licenses/go.etcd.io/etcd/etcdctl/v3/LICENSE"
        assert "Apache License" in run("podman", "cp", f"{container}:{licence}", "-")
        run("podman", "rm", "--volumes", container)


def check_compose():
    (FOLDER / "compose.yml").write_text(COMPOSE)
    follow("Three members with Compose")
    assert "<title>" in run("curl", "--fail", "--silent", "http://localhost:2379/"), "no console"
    await_backup()
    follow("Restore after the loss of all volumes")
    execute("docker compose down --volumes")


def check_swap(image):
    """Runs etcd as its users typically do, as root and without a backup, and then switches to the Raftwright image."""
    etcd, context = WORK / "bin/etcd", FOLDER / "etcd"
    context.mkdir()
    run("cp", "--parents", "--dereference", *re.findall(r"/\S+", run("ldd", etcd)), context)
    shutil.copy(etcd, context / "real-etcd")
    (context / "Containerfile").write_text(f'FROM {image}\nCOPY . /\nCMD ["/real-etcd"]\n')
    run("podman", "build", "--tag", "etcd", context)
    as_root = re.sub(r"^  user: .*\n", "", COMPOSE, flags=re.M)
    (FOLDER / "compose.yml").write_text(as_root.replace(f"image: {image}", "image: etcd"))
    execute("docker compose up -d")
    execute("docker compose exec a etcdctl put beer cold", "OK")
    assert "real-etcd" in run("podman", "inspect", "--format", "{{.Path}}", "raft-a-1")
    execute("docker compose stop")
    (FOLDER / "compose.yml").write_text(as_root)
    execute("docker compose up -d")
    execute("docker compose exec b etcdctl get beer --print-value-only", "cold")
    await_backup()
    follow("Restore after the loss of all volumes")
    execute("docker compose down --volumes")


if __name__ == "__main__":
    Parser(__doc__).parse_args()
    isolate(install)
    built = podman.prepare(FOLDER)
    assert f"image: {built}\n" in COMPOSE, f"packaging/compose.yml does not name {built}"
    check_layout(built)
    start_engine()
    check_compose()
    check_swap(built)
    print("ok")
