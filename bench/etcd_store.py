"""The measurements of bench/etcd that test the store on disk. Each runs on a new cluster, and returns its results."""

import time

import machine


def first_minute(cluster, flags):
    """Counts all bytes since the servers started, which includes the files that they create in advance."""
    return {**cluster.call_all("mix", flags), "total_bytes": machine.written(cluster.servers)}


def directory(cluster, flags):
    cluster.call_all("fill", flags)
    time.sleep(flags["seconds"])
    return {"directory_bytes": machine.disk_bytes(cluster.home / "0")}


def many_keys(cluster, flags):
    found = cluster.call_all("put", flags)
    return {**found, "restart_us": cluster.kill_and_restart(0) * 1e6}


def measure(cluster, work, flags):
    """Runs one of the functions above, or else a workload of the Go client."""
    if cluster.setup.volume:
        flags = {**flags, "volume": cluster.home / "0"}
    own = {"first-minute": first_minute, "directory": directory, "many-keys": many_keys}.get(work)
    return own(cluster, flags) if own else cluster.call_all(work, flags)
