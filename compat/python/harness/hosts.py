"""The simulated hosts of `compat/run deployments`.

Each host has a network namespace, a directory, and a server with the settings of one setup from setups.py.
"""

import os
import shutil
import signal
import socket
import subprocess
import textwrap
from pathlib import Path

from harness.servers import TIMEOUT, WORK, run, wait_for

# The servers run as other users, who may not have access to the target directory. The check's directory and the server
# binary are therefore bind-mounted at these paths.
TOP, PROGRAM = Path("/run/deployments"), Path("/run/etcd")
PASSWORD = "pw"

RESTORE = """restore() {{
    etcdutl snapshot restore {snapshot} --data-dir "$1" --name {name} --initial-advertise-peer-urls {peer_url} \\
        --initial-cluster {cluster} --initial-cluster-token restored && chown -R {owner} "$1"
}}
"""


class Failure(Exception):
    """A step failed, or behaved differently than it does with etcd."""


def prepare(program):
    """Creates TOP in the check's private mount namespace, and mounts `program` as the etcd binary of all hosts."""
    os.umask(0o022)
    shutil.rmtree(WORK / "deployments", ignore_errors=True)
    (WORK / "deployments").mkdir()
    run("mount", "-t", "tmpfs", "-o", "mode=755", "none", "/run")
    TOP.mkdir()
    run("mount", "--bind", WORK / "deployments", TOP)
    PROGRAM.touch()
    run("mount", "--bind", program, PROGRAM)
    (TOP / "hosts").write_text("127.0.0.1 localhost\n")
    run("mount", "--bind", TOP / "hosts", "/etc/hosts")


def shell(folder, command):
    done = subprocess.run(command, shell=True, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Failure(f"`{command}` failed in {folder.name}: {done.stderr.strip()}")


def certify(folder, name, key, subject, options):
    shell(
        folder,
        f"openssl req -x509 -newkey {key} -nodes -subj /CN={subject} -keyout {name}.key -out {name}.crt "
        f"{options} && chmod 644 {name}.key",
    )


def signed_by(ca):
    return (
        f"-CA {ca}.crt -CAkey {ca}.key -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth"
    )


def create_hosts(setup, subnet):
    """Creates the hosts of a setup and one spare host, on their own subnet."""
    pki = TOP / setup.name / "pki"
    pki.mkdir(parents=True)
    if "jwt" in setup.flags + setup.variables:
        shell(pki, "openssl genrsa -out jwt.key && openssl rsa -in jwt.key -pubout -out jwt.pub && chmod 644 jwt.key")
    if setup.key:
        for ca in {"ca", setup.peer_ca}:
            certify(pki, ca, setup.key, ca, "")
        certify(pki, "root", setup.key, "root", signed_by("ca"))
    run("ip", "link", "add", f"bridge{subnet}", "up", "type", "bridge")
    hosts = [Host(setup, subnet, number) for number in range(1, setup.size + 2)]
    for host in hosts:
        host.connect(f"bridge{subnet}")
        host.install()
    return hosts


def fill(parts, values):
    """Fills in the placeholders of each part. Omits parts that use {cluster}, {state} or {force} if that is unset."""
    for part in parts:
        try:
            yield part.format(**values)
        except KeyError as missing:
            if missing.args[0] not in ("cluster", "state", "force"):
                raise


class Host:
    """A simulated host. Its directory is TOP/SETUP/hostN, and its server logs to TOP/SETUP/hostN.log."""

    def __init__(self, setup, subnet, number):
        self.setup, self.number = setup, number
        self.network = f"host{subnet}-{number}"
        self.address = f"198.18.{subnet}.{number}"
        self.name = setup.member.format(number=number, index=number - 1)
        self.dns_name = f"{self.name}.{setup.domain}"
        self.folder = TOP / setup.name / f"host{number}"
        self.pki = TOP / setup.name / "pki"
        self.data = self.folder / setup.data
        self.peer_url = setup.peer_url.format(address=self.address, host=self.dns_name)
        self.log = self.folder.with_suffix(".log")
        self.log_start = 0
        self.process = None
        self.systemd = None
        self.login = []

    def __str__(self):
        return self.folder.name

    def values(self):
        return {
            "dir": self.folder,
            "data": self.data,
            "name": self.name,
            "peer_url": self.peer_url,
            "address": self.address,
            "host": self.dns_name,
            "pki": self.pki,
        }

    def connect(self, bridge):
        shell(
            TOP,
            f"""set -e
            ip netns add {self.network}
            ip link add {self.network} up master {bridge} type veth peer name eth0 netns {self.network}
            ip -n {self.network} address add {self.address}/24 dev eth0
            ip -n {self.network} link set eth0 up
            ip -n {self.network} link set lo up""",
        )
        if self.setup.domain:
            shell(TOP, f"echo {self.address} {self.dns_name} >>hosts")
        self.folder.mkdir()
        if self.setup.key:
            own = f"DNS:{self.dns_name}" if self.setup.domain else f"IP:{self.address}"
            names = f"-addext subjectAltName={own},DNS:localhost,IP:127.0.0.1"
            for name, ca in ("server", "ca"), ("peer", self.setup.peer_ca):
                certify(self.folder, name, self.setup.key, self.name, f"{signed_by(self.pki / ca)} {names}")

    def install(self):
        """Replaces the host's volume with an empty one, and keeps its certificates."""
        self.shell("rm -rf -- */")
        self.shell(self.setup.volume)

    def shell(self, command, **values):
        shell(self.folder, command.format(**self.values(), **values))

    def restore(self, snapshot, cluster):
        """Restores a snapshot in the way that the setup's runbook describes."""
        owner = self.setup.owner or self.setup.user
        self.shell(RESTORE + self.setup.put_in_place, snapshot=snapshot, cluster=cluster, owner=owner)

    def start(self, **initial):
        """Starts the server as the setup's user. `initial` may set the placeholders cluster, state and force."""
        setup, values = self.setup, self.values() | initial
        command = [PROGRAM, *fill(setup.flags.split(), values)]
        variables = dict(variable.split("=", 1) for variable in fill(setup.variables.split(), values))
        if setup.config:
            lines = fill(textwrap.dedent(setup.config).splitlines(keepends=True), values)
            (self.folder / setup.config_file).write_text("".join(lines))
            command.append(f"--config-file={self.folder / setup.config_file}")
        if setup.notifies:
            variables["NOTIFY_SOCKET"] = self.listen_as_systemd()
        self.shell(setup.before_start)
        user, group = setup.user.split(":")
        # Add the user ID as a supplementary group, because it is the group of a volume with Kubernetes' fsGroup.
        command = ["setpriv", "--reuid", user, "--regid", group, "--groups", user, *command]
        if setup.mount:
            command = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" "$0" && exec "$@"', setup.mount, *command]
        with self.log.open("a") as log:
            print(f"== start with {initial}", file=log, flush=True)
            self.log_start = log.tell()
            self.process = subprocess.Popen(
                self.inside(*command),
                env=variables | {"PATH": os.environ["PATH"]},
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def listen_as_systemd(self):
        path = self.folder / "notify"
        path.unlink(missing_ok=True)
        self.systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.systemd.settimeout(TIMEOUT)
        self.systemd.bind(str(path))
        path.chmod(0o777)
        return str(path)

    def wait_for_notification(self):
        while self.systemd and b"READY=1" not in self.systemd.recv(4096).splitlines():
            pass
        self.systemd = None

    def stop(self, how=None):
        if self.process:
            self.process.send_signal(how or self.setup.stop)
            wait_for(f"the end of the server of {self}", lambda: self.process.poll() is not None)
            self.process = None

    def kill(self):
        self.stop(signal.SIGKILL)

    def output(self):
        """Returns what the server has printed since it was last started."""
        return self.log.read_bytes()[self.log_start :].decode(errors="replace")

    def expect_running(self):
        if self.process.poll() is not None:
            last_lines = "\n".join(line[:400] for line in self.output().splitlines()[-4:])
            raise Failure(f"the server of {self} ended with code {self.process.returncode}:\n{last_lines}")

    def is_listening(self):
        """Returns whether the client port is open. Connecting any earlier would incur gRPC's 1 s reconnect backoff."""
        self.expect_running()
        scheme, address = self.setup.endpoint.split("://")
        if scheme == "unixs":
            return (self.folder / address).exists()
        return bool(run(*self.inside("ss", "-Hltn", f"sport = :{address.split(':')[1]}")))

    def inside(self, *command):
        return ["nsenter", f"--net=/run/netns/{self.network}", *command]

    def try_etcdctl(self, *words, seconds=TIMEOUT):
        options = [f"--endpoints={self.setup.endpoint}", f"--dial-timeout={seconds}s", f"--command-timeout={seconds}s"]
        if self.setup.key:
            options += [f"--cacert={self.pki}/ca.crt", f"--cert={self.pki}/root.crt", f"--key={self.pki}/root.key"]
        return subprocess.run(
            self.inside("etcdctl", *options, *self.login, *words),
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def etcdctl(self, *words, waits_while=None, seconds=TIMEOUT):
        """Returns etcdctl's output. Retries while the error contains `waits_while`; '' matches every error."""

        def attempt():
            nonlocal error
            self.expect_running()
            done = self.try_etcdctl(*words, seconds=seconds)
            if done.returncode == 0:
                return done
            error = f"`etcdctl {' '.join(words)}` failed at {self}: {done.stderr.strip()[-400:]}"
            if waits_while is None or waits_while not in done.stderr:
                raise Failure(error)

        error = None
        try:
            return wait_for("etcdctl", attempt, interval=0.5).stdout
        except TimeoutError:
            raise Failure(f"for {TIMEOUT} s, {error}") from None
