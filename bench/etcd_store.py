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


def measure(cluster, work, flags):
    """Runs one of the functions above, or else a workload of the Go client."""
    own = {"first-minute": first_minute, "directory": directory}.get(work)
    return own(cluster, flags) if own else cluster.call_all(work, flags)
