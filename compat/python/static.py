#!/usr/bin/env python3
"""Builds the release artifacts, and runs the static x86-64 and arm64 binaries in one cluster.

The binary for the non-native architecture runs under QEMU.
"""

import os
import platform
import shutil
import subprocess
import tarfile

from harness.servers import ROOT, TARGET, WORK, Parser, install_debian, isolate, run, wait_for

FOLDER = WORK / "static"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
NATIVE = platform.machine()
(FOREIGN,) = ARCHITECTURES.keys() - {NATIVE}
IN_IMAGE = TARGET / f"{NATIVE}-unknown-linux-musl/profiled/raft"


def install():
    install_debian("qemu-user", "dpkg-dev", "binutils")
    shutil.rmtree(FOLDER, ignore_errors=True)
    variables = os.environ | {"CARGO_TARGET_DIR": str(TARGET)}
    subprocess.run([ROOT / "packaging/build-release", FOLDER], check=True, env=variables)
    script = f"source packaging/program.sh && build_for_image {NATIVE}"
    subprocess.run(["bash", "-c", script], check=True, cwd=ROOT, env=variables)


def unpack(processor):
    """Unpacks a release archive, and returns the command for its binary. The .deb must contain the same binary."""
    (archive,) = FOLDER.glob(f"raft-*-{processor}-linux.tar.gz")
    (package,) = FOLDER.glob(f"raft_*_{ARCHITECTURES[processor]}.deb")
    tarfile.open(archive).extractall(FOLDER)
    run("dpkg-deb", "--extract", package, FOLDER / processor)
    program = FOLDER / archive.name.removesuffix(".tar.gz") / "raft"
    assert program.read_bytes() == (FOLDER / processor / "usr/bin/raft").read_bytes()
    assert run("dpkg-deb", "--field", package, "Depends").strip() == "passwd"
    assert "INTERP" not in run("readelf", "--program-headers", program), f"{program} is not static"
    return [program] if processor == NATIVE else [f"qemu-{processor}", program]


def walk_through(name, programs):
    """Runs the classic walk-through. `programs` has the commands for three initial members, a fourth and a client."""
    home = FOLDER / name
    home.mkdir()
    os.environ |= {"HOME": str(home), "RAFT_TIMEOUT": "60s"}

    def start(program, port):
        with (home / f"{port}.log").open("w") as log:
            return subprocess.Popen([*program, "-c", ":9990,:9991,:9992", "-p", str(port)], stdout=log, stderr=log)

    def raft(*words):
        return run(*programs[4], *words)

    def shows(port, text):
        wait_for(f"`{text}` in {home}/{port}.log", lambda: text in (home / f"{port}.log").read_text())

    servers = [start(program, port) for program, port in zip(programs[:4], range(9990, 9994), strict=True)]
    for port in 9990, 9991, 9992:
        shows(port, " is the leader in term ")
    for message, port in ("I like beer.", 9990), ("Me too.", 9991), ("print", 9992):
        raft("-C", "clientcommand", "-m", message, "-S", f":{port}")
    for port in 9990, 9991, 9992:
        shows(port, "Logs [I like beer. Me too. print]")
    raft("put", "beer", "cold", "--endpoints", ":9990")
    raft("-C", "addserver", "-m", ":9993", "-S", ":9990")
    raft("-C", "removeserver", "-m", ":9992", "-S", ":9990")
    raft("-C", "clientcommand", "-m", "count", "-S", ":9990")
    shows(9993, "Count 4")
    raft("verify", "--endpoints", ":9990")

    # Restart the members with swapped binaries, so that each architecture reads files that the other one wrote.
    for port in 9990, 9991, 9993:
        raft("backup", "snapshot", "--endpoints", f":{port}")
    for server in servers:
        server.kill()
        server.wait()
    servers = [start(programs[place], port) for place, port in ((1, 9990), (0, 9991), (2, 9993))]
    for port in 9990, 9991, 9993:
        shows(port, " is the leader in term ")
        assert raft("get", "beer", "--endpoints", f":{port}") == "cold\n"
    for server in servers:
        server.terminate()
        assert server.wait() == 0
    print(f"ok: {name}")


if __name__ == "__main__":
    Parser(__doc__, takes_binary=False).parse_args()
    isolate(install, needs_raft=False)
    native, foreign = unpack(NATIVE), unpack(FOREIGN)
    walk_through("foreign", [foreign] * 5)
    walk_through("mixed", [native, foreign, [IN_IMAGE], foreign, native])
    # The binaries have no symbols, but their panic messages name source files.
    assert b"crates/dev/sim/" in native[0].read_bytes()
    assert b"crates/dev/sim/" not in IN_IMAGE.read_bytes(), "the image would contain the simulator"
    print("ok: the image's binary has no simulator")
