#!/usr/bin/env python3
"""Runs CoreDNS on a three-member Raftwright cluster, and queries it with dig.

The Corefile is taken from docs/etcd/clients.md. Needs Debian, Python 3.15 and micromamba. Installs everything else.
"""

import json
import subprocess

from harness.servers import (
    WORK,
    Cluster,
    Parser,
    Steps,
    example,
    install_conda,
    install_debian,
    isolate,
    run,
    succeeds,
    wait_for,
)

HOME = WORK / "coredns"
DIG = ["dig", "-p", "1053", "@127.0.0.1", "+timeout=30"]


def install():
    install_debian("bind9-dnsutils")
    install_conda("coredns", "coredns=1.8.4")


def answers(name, kind="A"):
    return sorted(run(*DIG, "+short", f"{name}.example.test", kind).splitlines())


def check(cluster, expect):
    def put(path, **record):
        run("etcdctl", "put", f"/skydns/test/example/{path}", json.dumps(record), "--endpoints", ",".join(cluster.urls))

    put("beer", host="192.0.2.7")
    expect("an address", answers("beer"), ["192.0.2.7"])
    put("web/a", host="192.0.2.1")
    put("web/b", host="192.0.2.2")
    expect("all addresses below a name", answers("web"), ["192.0.2.1", "192.0.2.2"])
    put("db", host="beer.example.test", port=5432)
    expect("a service", answers("db", "SRV"), ["10 100 5432 beer.example.test."])
    put("note", text="cold")
    expect("a text", answers("note", "TXT"), ['"cold"'])
    run("etcdctl", "del", "/skydns/test/example/note")
    expect("a deleted name", "status: NXDOMAIN" in run(*DIG, "note.example.test", "TXT"), True)
    leader = cluster.processes[cluster.leader()]
    leader.kill()
    leader.wait()
    cluster.leader()
    put("beer", host="192.0.2.8")
    expect("a change after the leader was killed", answers("beer"), ["192.0.2.8"])


def main():
    Parser(__doc__).parse_args()
    isolate(install)
    (HOME / "Corefile").write_text(example("CoreDNS"))
    with Cluster("raft", HOME / "logs/raft.log") as cluster, (HOME / "logs/coredns.log").open("w") as log:
        subprocess.Popen([HOME / "env/bin/coredns"], cwd=HOME, stdout=log, stderr=log)
        wait_for("CoreDNS", lambda: succeeds(*DIG, "example.test"))
        check(cluster, Steps(HOME / "logs").expect)


if __name__ == "__main__":
    main()
