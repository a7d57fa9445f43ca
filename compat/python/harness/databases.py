"""PostgreSQL servers managed by Patroni, and clients that write to them. Shared by the Patroni checks."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from pathlib import Path

from harness.servers import install_debian, wait_for

# Patroni's timeouts, in seconds. Its defaults are 30, 10 and 10, and 20 is the shortest TTL that it accepts.
TTL, LOOP_WAIT, RETRY_TIMEOUT = 20, 2, 5


def install():
    install_debian("patroni", "postgresql-15", "python3-etcd")


def create_directory():
    """Creates a temporary directory for data and logs, which is owned by the postgres user."""
    directory = Path(tempfile.mkdtemp(prefix="patroni-"))
    shutil.chown(directory, "postgres")
    print(f"logs are in {directory} until the check has passed", flush=True)
    return directory


def start_both(primary, standby):
    primary.start()
    wait_for("the primary", lambda: primary.query("create table beer (glasses int); select 1"))
    standby.start()


def wait_for_standby(primary, standby):
    is_streaming = "select count(*) from pg_stat_replication where state = 'streaming'"
    wait_for("the standby", lambda: primary.query(is_streaming) and standby.query("select count(*) from beer"))


class Database:
    """A PostgreSQL server managed by Patroni, and a client that continuously tries to write to it."""

    def __init__(self, name, port, directory, etcd):
        self.name, self.port, self.directory = name, port, directory
        self.etcd, self.patroni = etcd, None
        # The start and end time of each successful write.
        self.writes = []
        (directory / f"{name}.yml").write_text(json.dumps(self.configuration()))
        threading.Thread(target=self.write_always, daemon=True).start()

    def configuration(self):
        def listen(port):
            return dict.fromkeys(["listen", "connect_address"], f"127.0.0.1:{port}")

        return {
            "scope": "demo",
            "name": self.name,
            "restapi": listen(self.port + 2),
            "etcd3": self.etcd,
            "bootstrap": {
                "dcs": {
                    "ttl": TTL,
                    "loop_wait": LOOP_WAIT,
                    "retry_timeout": RETRY_TIMEOUT,
                    "postgresql": {"use_pg_rewind": True},
                },
                "initdb": ["data-checksums"],
                "pg_hba": [f"host {what} all 127.0.0.1/32 trust" for what in ("all", "replication")],
            },
            "postgresql": {
                **listen(self.port),
                "bin_dir": "/usr/lib/postgresql/15/bin",
                "data_dir": f"{self.directory}/{self.name}",
                "pgpass": f"{self.directory}/{self.name}.pass",
                "remove_data_directory_on_rewind_failure": True,
                "authentication": {
                    "superuser": {"username": "postgres", "password": "a"},
                    "replication": {"username": "copy", "password": "a"},
                },
                "parameters": {"unix_socket_directories": str(self.directory), "shared_buffers": "16MB"},
            },
        }

    def start(self):
        # A check can install a different Patroni version here, which then takes precedence over Debian's.
        packages = self.directory / "packages"
        variables = {
            "PATH": f"{packages}/bin:{os.environ['PATH']}",
            "PYTHONPATH": str(packages),
            "HOME": str(self.directory),
        }
        with open(self.directory / f"{self.name}.log", "ab") as log:
            self.patroni = subprocess.Popen(
                ["patroni", f"{self.name}.yml"],
                user="postgres",
                group="postgres",
                cwd=self.directory,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def kill(self):
        if self.patroni:
            self.patroni.kill()
            self.patroni.wait()
            self.patroni = None
            with contextlib.suppress(OSError):
                pid = (self.directory / self.name / "postmaster.pid").read_text().split()[0]
                # SIGQUIT also stops PostgreSQL's child processes, without a checkpoint.
                os.kill(int(pid), signal.SIGQUIT)

    def query(self, statement):
        """Returns the first value of the result, or None after an error."""
        import psycopg2  # Imported late, because it is installed with Patroni.

        address = {"host": "127.0.0.1", "port": self.port, "user": "postgres", "connect_timeout": 5}
        with contextlib.suppress(psycopg2.Error), contextlib.closing(psycopg2.connect(**address)) as db:
            with db, db.cursor() as cursor:
                cursor.execute(statement)
                return cursor.fetchone()[0]
        return None

    def write_always(self):
        while True:
            begun = time.monotonic()
            if self.query("insert into beer values (1) returning 1"):
                self.writes.append((begun, time.monotonic()))
            time.sleep(0.2)
