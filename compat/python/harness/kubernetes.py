"""A real Kubernetes cluster on one machine: kubeadm, kubelets, containerd, runc, CNI, kube-proxy and CoreDNS.

Each node is a set of namespaces with its own /etc, /usr, /run, /var/lib and /var/log. The check's own network namespace
connects the nodes. The check can therefore reach nodes, pods and Services directly, and pods reach the check's servers
at GATEWAY. No registry is needed, because all images are assembled locally.

    options = kubernetes.Parser(__doc__).parse_args()
    with kubernetes.cluster("example", options) as cluster:
        print(cluster.kubectl("get", "nodes"))
"""

import contextlib
import hashlib
import io
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import traceback
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import podman, servers
from harness.podman import until_success
from harness.servers import (
    RAFT,
    ROOT,
    WORK,
    install_conda,
    install_debian,
    install_once,
    isolate,
    run,
    succeeds,
    wait_for,
)

VERSION = "1.34.3"
NODES = 3
GATEWAY, PODS, SERVICES = "198.18.0.1", "10.244.0.0/16", "10.96.0.0/12"
CONTROL_PLANE = "kube-apiserver", "kube-controller-manager", "kube-scheduler"
TOKEN = "compat.0123456789abcdef"

PROGRAMS, RUNTIME = WORK / "kubernetes-node/env/bin", WORK / "containerd"

# A kubelet insists on these values, which apply to the whole machine. Each node sees ordinary files in their place.
SYSCTLS = {
    "kernel/keys/root_maxbytes": 25_000_000,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
}

# Runs as the first process of a node, in the node's directory.
BOOT = """
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t tmpfs -o mode=755 none /run
{mount_cgroups}
for file in $(find sysctl -type f); do
    mount --bind "$file" "/proc/sys/${{file#sysctl/}}"
done
for top in etc usr; do
    mkdir -p "$top" "work/$top"
    mount -t overlay -o "lowerdir=/$top,upperdir=$PWD/$top,workdir=$PWD/work/$top" overlay "/$top"
done
mkdir lib log home
mount --bind lib /var/lib
mount --bind log /var/log
mount --make-rshared /
hostname {name}
touch booted
exec {pause}
"""

MOUNT_CGROUPS_V1 = """
mount -t tmpfs -o mode=755 none /sys/fs/cgroup
for hierarchy in {hierarchies}; do
    mount --mkdir -t cgroup -o "$hierarchy" cgroup "/sys/fs/cgroup/${{hierarchy#name=}}"
done
"""

# In version 2, a cgroup that contains processes cannot pass controllers to its children. The node's own processes
# therefore move from its root to a leaf, which leaves the root to the kubelet. Writing 0 moves the writer itself.
MOUNT_CGROUPS_V2 = """
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mkdir /sys/fs/cgroup/init
echo 0 >/sys/fs/cgroup/init/cgroup.procs
"""

# The name of the only hierarchy of cgroups version 2, and the controllers that a kubelet needs in each version.
UNIFIED = ""
CONTROLLERS_V1 = {"cpu", "cpuacct", "cpuset", "devices", "freezer", "memory", "pids"}
CONTROLLERS_V2 = {"cpu", "cpuset", "memory", "pids"}

# kubeadm starts and stops the kubelet through systemctl. The kubelet holds a lock for as long as it runs.
SYSTEMCTL = """#!/bin/bash
[[ $2 == kubelet ]] || exit 0
if [[ $1 == stop || $1 == restart ]] && ! flock --nonblock /run/kubelet.pid true; then
    kill "$(</run/kubelet.pid)"
    flock /run/kubelet.pid true
fi
if [[ $1 == restart ]]; then
    source /var/lib/kubelet/kubeadm-flags.env
    exec 3>/run/kubelet.pid
    flock 3
    setsid kubelet --config /var/lib/kubelet/config.yaml --kubeconfig /etc/kubernetes/kubelet.conf \\
        --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf $KUBELET_KUBEADM_ARGS \\
        </dev/null &>>/var/log/kubelet.log &
    echo $! >&3
fi
"""

# The machine may not allow a process to lower its OOM score, so neither containerd nor the kubelet tries to.
CONTAINERD = """version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
disable_apparmor = true
restrict_oom_score_adj = true
cni = {{bin_dir = "{plugins}", conf_dir = "/etc/cni/pods"}}
"""

KUBEADM = """
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens:
  - token: {token}
nodeRegistration:
  taints: []
  ignorePreflightErrors: [SystemVerification]
skipPhases: [addon]
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v{version}
controlPlaneEndpoint: {endpoint}
apiServer:
  extraArgs:
    # A check may compare the keys at an old revision.
    - name: etcd-compaction-interval
      value: 1h
networking:
  podSubnet: {pods}
  serviceSubnet: {services}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: 0
# This port shows the state of pods even while the API server is down.
readOnlyPort: 10255
# The nodes share the machine's disk, and could not download an image again.
imageGCHighThresholdPercent: 100
evictionHard:
  nodefs.available: 0%
"""

# Answers, including negative ones, can be 30 s old, as in many clusters. No name exists outside the cluster.
COREFILE = """
cluster.local:53 {
    errors
    kubernetes cluster.local {
        ttl 30
    }
    cache 30
    ready
}
.:53 {
    health
    template ANY ANY {
        rcode NXDOMAIN
    }
}
"""


class Parser(servers.Parser):
    """Parses the command line of a check that uses a cluster."""

    def __init__(self, description):
        super().__init__(description)
        self.add_argument("--keep", action="store_true", help="keep the cluster after the check, until Ctrl-C")
        self.add_argument("--attach", action="store_true", help="use the cluster that another run keeps")


@contextlib.contextmanager
def cluster(name, options, install=lambda: None, control_planes=1, version=VERSION):
    """Yields a running `Cluster` with its files in WORK/name, and removes the nodes afterwards.

    This re-executes the script as `isolate` does, after calling `install`. It exits with an error if the machine cannot
    run a cluster. `version` is the version of the control plane.
    """
    folder = WORK / name
    if not os.environ.get("RAFT_COMPAT_ISOLATED"):
        if obstacle := find_obstacle():
            sys.exit(
                f"error: the {name} check cannot run here, because its kubelets need {obstacle}\n"
                'hint: run it on a machine as described under "The cluster" in compat/README.md, '
                "or leave it out with: .ci/run --long --skip chart,kubeadm"
            )
        if options.attach:
            os.environ["RAFT_COMPAT_ISOLATED"] = "1"
            os.execv(folder / "enter", ["enter", sys.executable, *sys.argv])
        # This process becomes the `unshare` that owns the namespaces.
        os.environ["RAFT_COMPAT_OWNER"] = str(os.getpid())
    isolate(lambda: (install_programs(version), install()))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("error: terminated"))
    os.umask(0o022)
    os.environ["PATH"] = f"{PROGRAMS}:{RUNTIME}/usr/bin:{os.environ['PATH']}:/usr/sbin:/sbin"
    os.environ |= {"KUBECONFIG": str(folder / "admin.conf"), "KUBECACHEDIR": str(folder / "cache")}
    os.environ |= {f"HELM_{kind}_HOME": str(folder / "helm") for kind in ("CACHE", "CONFIG", "DATA")}

    with contextlib.ExitStack() as cleanup:
        running = Cluster(folder, cleanup)
        try:
            if not options.attach:
                running.create(control_planes, version)
            elif RAFT.stat().st_mtime > running.archive.stat().st_mtime:
                running.load_image()
            yield running
        except Exception, SystemExit:
            print(f"the logs of the nodes and their pods are in {folder}/node*/log", file=sys.stderr)
            if options.keep:
                traceback.print_exc()
            raise
        finally:
            if options.keep:
                print(f"the cluster runs until Ctrl-C; try: {folder}/enter kubectl get pods -A", flush=True)
                signal.pause()


class Cluster:
    """The nodes, and the operations on the whole cluster. `kubectl` and `helm` also work in the check's own process."""

    def __init__(self, folder, cleanup):
        self.folder, self.cleanup = folder, cleanup
        self.nodes = [Node(folder, number) for number in range(1, NODES + 1)]
        self.endpoint = f"{self.nodes[0].address}:6443"
        # The image under test, as a file for `ctr images import`, and its name.
        self.archive = folder / "image/raft.tar"
        self.image = f"raft:{run(RAFT, '--version').split()[1]}"

    def kubectl(self, *arguments, **options):
        return run("kubectl", *arguments, **options)

    def get(self, *what):
        """Returns the parsed result of `kubectl get`, or None if the object does not exist."""
        found = self.kubectl("get", "--ignore-not-found", "--output", "json", *what)
        return json.loads(found) if found.strip() else None

    def create_objects(self, *objects):
        self.kubectl("create", "-f", "-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def on_all_nodes(self, action):
        """Calls `action` with each node, all at the same time. Returns the results."""
        with ThreadPoolExecutor(NODES) as pool:
            return list(pool.map(action, self.nodes))

    def start(self, *command, **options):
        """Starts a server outside the nodes, until the check ends. Pods can reach the server at GATEWAY."""
        with (self.folder / f"{Path(command[0]).name}.log").open("w") as log:
            server = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)
        self.cleanup.callback(server.wait)
        self.cleanup.callback(server.kill)
        return server

    def add_volumes(self, count):
        """Adds free volumes to the default storage class. Like a cloud's disks, they can be mounted on any node."""
        any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        volumes = []
        for _ in range(count):
            path = Path(tempfile.mkdtemp(dir=self.folder / "volumes"))
            path.chmod(0o755)
            (path / "lost+found").mkdir(mode=0o700)
            spec = {
                "storageClassName": "disk",
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": "100Gi"},
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
            }
            metadata = {"generateName": "disk-"}
            volumes.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec})
        self.create_objects(*volumes)

    def load_image(self):
        """Builds the image of the binary under test with packaging/build-image, and loads it on all nodes."""
        built = podman.prepare(self.archive.parent)
        # podman would name the image localhost/raft, but a kubelet looks for it under Docker's name.
        run("podman", "tag", built, full_name(built))
        run("podman", "save", "--output", self.archive, full_name(built))
        self.on_all_nodes(lambda node: node.load(self.archive))

    def tag_image(self, name):
        """Gives the image under test another name on all nodes, for example to test a change of the tag."""
        self.on_all_nodes(lambda node: node.ctr("images", "tag", "--force", full_name(self.image), full_name(name)))

    def create(self, control_planes, version):
        print(f"starting Kubernetes {version} on {NODES} nodes", flush=True)
        shutil.rmtree(self.folder, ignore_errors=True)
        (self.folder / "volumes").mkdir(parents=True)
        write_script(self.folder / "enter", enter_command(os.environ["RAFT_COMPAT_OWNER"], "net", "mnt"))
        run("ip", "link", "add", "nodes", "up", "type", "bridge")
        run("ip", "address", "add", f"{GATEWAY}/24", "dev", "nodes")
        run("ip", "route", "add", SERVICES, "via", self.nodes[0].address)
        names = image_names(version)
        for node in self.nodes:
            self.cleanup.callback(node.remove)
            node.boot()
            node.connect(self.nodes)
            node.start_containerd(names["pause"])

        write_image(self.folder / "pause.tar", names["pause"], WORK / "bin/pause")
        write_image(self.folder / "coredns.tar", names["coredns"], PROGRAMS / "coredns")
        write_image(self.folder / "etcd.tar", names["etcd"], install_etcd(), WORK / "bin/etcdctl")
        self.on_all_nodes(lambda node: node.load(*self.folder.glob("*.tar")))
        for node in self.nodes[:control_planes]:
            node.load(*control_plane_images(version))
        self.load_image()

        self.run_kubeadm(control_planes, version)
        for node in self.nodes:
            node.start_proxy()
        self.kubectl("wait", "--for=condition=Ready", "nodes", "--all", "--timeout=5m")
        self.start_dns()
        default = {"name": "disk", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
        kind = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass"}
        self.create_objects(kind | {"metadata": default, "provisioner": "kubernetes.io/no-provisioner"})
        self.add_volumes(10)

    def run_kubeadm(self, control_planes, version):
        first, *others = self.nodes
        settings = KUBEADM.format(token=TOKEN, version=version, endpoint=self.endpoint, pods=PODS, services=SERVICES)
        (self.folder / "kubeadm.yaml").write_text(settings)
        first.run("kubeadm", "init", "--config", self.folder / "kubeadm.yaml")
        shutil.copy(first.folder / "etc/kubernetes/admin.conf", os.environ["KUBECONFIG"])
        for node in others:
            self.join(node, is_control_plane=node.number <= control_planes)

    def join(self, node, is_control_plane):
        options = ["--discovery-token-unsafe-skip-ca-verification", "--ignore-preflight-errors=SystemVerification"]
        if is_control_plane:
            uploaded = self.nodes[0].run("kubeadm", "init", "phase", "upload-certs", "--upload-certs")
            options += ["--control-plane", "--certificate-key", uploaded.split()[-1]]
        node.run("kubeadm", "join", self.endpoint, "--token", TOKEN, *options)

    def start_dns(self):
        """Installs kubeadm's CoreDNS with COREFILE. All nodes have joined by now, so its two pods are spread out."""
        addon = "kubeadm", "init", "phase", "addon", "coredns", "--print-manifest"
        manifests = self.nodes[0].run(*addon, "--config", self.folder / "kubeadm.yaml").split("---\n")
        others = [manifest for manifest in manifests if "kind: ConfigMap" not in manifest]
        self.kubectl("create", "configmap", "coredns", "-n", "kube-system", f"--from-literal=Corefile={COREFILE}")
        self.kubectl("create", "-f", "-", input="---\n".join(others))
        self.kubectl("rollout", "status", "deployment/coredns", "-n", "kube-system", "--timeout=5m")


class Node:
    """A node. Its directory holds its changes to /etc, its /var/lib and /var/log, and a script that enters the node."""

    def __init__(self, folder, number):
        self.number, self.name = number, f"node{number}"
        self.address, self.pods = f"198.18.0.{10 + number}", f"10.244.{number}.0/24"
        self.folder = folder / self.name
        self.enter = self.folder / "enter"
        # The checksum separates the clusters of different checks and checkouts.
        group = f"raft-compat-{zlib.crc32(bytes(folder)):08x}-{self.name}"
        self.cgroups = {hierarchy: own / group for hierarchy, own in parent_cgroups().items()}
        self.process = None

    def run(self, *command, **options):
        """Runs a command on the node, as root. The command must succeed. Returns its standard output."""
        return run(self.enter, *command, **options)

    def shell(self, script, **options):
        return self.run("bash", "-euo", "pipefail", "-c", script, **options)

    def ctr(self, *arguments):
        return self.run("ctr", "--namespace", "k8s.io", *arguments)

    def load(self, *archives):
        for archive in archives:
            self.ctr("images", "import", archive)

    def start(self, *command):
        """Starts a daemon, which runs until the node is removed."""
        self.shell(f"setsid --fork {shlex.join(map(str, command))} </dev/null &>/var/log/{command[0]}.log")

    def write(self, path, text):
        """Writes one of the node's own files. This works only before the node boots."""
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / path).write_text(text)

    def boot(self):
        for name, value in SYSCTLS.items():
            self.write(f"sysctl/{name}", f"{value}\n")
        self.write("etc/hosts", f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        self.write("etc/resolv.conf", f"nameserver {GATEWAY}\n")
        self.write("etc/machine-id", f"{self.number:032x}\n")
        self.write("bin/systemctl", SYSTEMCTL)
        (self.folder / "bin/systemctl").chmod(0o755)

        # A check that was killed with SIGKILL leaves its empty cgroups behind.
        self.remove_cgroups()
        for hierarchy, cgroup in self.cgroups.items():
            cgroup.mkdir()
            if "cpuset" in hierarchy.split(","):
                for setting in "cpuset.cpus", "cpuset.mems":
                    (cgroup / setting).write_text((cgroup.parent / setting).read_text())
        join = "".join(f"echo $$ >{cgroup}/cgroup.procs\n" for cgroup in self.cgroups.values())
        unified = self.cgroups.get(UNIFIED)
        mount = MOUNT_CGROUPS_V2 if unified else MOUNT_CGROUPS_V1.format(hierarchies=" ".join(self.cgroups))
        script = BOOT.format(mount_cgroups=mount, name=self.name, pause=WORK / "bin/pause")
        unshare = 'exec unshare --net --mount --uts --ipc --cgroup --pid --kill-child sh -ec "$0"'
        self.process = subprocess.Popen(["sh", "-ec", join + unshare, script], cwd=self.folder, start_new_session=True)
        wait_for(self.name, lambda: (self.folder / "booted").exists() or self.process.poll() is not None)
        if self.process.poll() is not None:
            sys.exit(f"error: {self.name} failed to boot")
        if unified:
            # `unshare` is outside the node's PID namespace, so the node could not move it.
            (unified / "init/cgroup.procs").write_text(str(self.process.pid))
            controllers = (unified / "cgroup.controllers").read_text().split()
            (unified / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in controllers) + "\n")
            join = f"echo $$ >{unified}/init/cgroup.procs\n"
        settings = f"export HOME={self.folder}/home\n"
        enter = enter_command(self.process.pid, "net", "mnt", "uts", "ipc", "cgroup", path=f"{self.folder}/bin:")
        write_script(self.enter, join + settings + enter)

    def connect(self, nodes):
        peer = "peer", "name", "eth0", "netns", str(self.process.pid)
        run("ip", "link", "add", self.name, "up", "master", "nodes", "type", "veth", *peer)
        run("ip", "route", "add", self.pods, "via", self.address)
        routes = "\n".join(f"ip route add {node.pods} via {node.address}" for node in nodes if node is not self)
        self.shell(
            f"""ip link set lo up
            ip link set eth0 up
            ip address add {self.address}/24 dev eth0
            ip route add default via {GATEWAY}
            {routes}
            echo 1 >/proc/sys/net/ipv4/ip_forward
            echo 0 | tee /proc/sys/net/ipv4/conf/*/send_redirects"""
        )

    def start_containerd(self, pause):
        bridge = {"type": "bridge", "isDefaultGateway": True, "hairpinMode": True}
        addresses = {"ipam": {"type": "host-local", "subnet": self.pods}}
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge | addresses]}
        self.shell("mkdir -p /etc/cni/pods; cat >/etc/cni/pods/pods.conflist", input=json.dumps(network))
        self.write("containerd.toml", CONTAINERD.format(pause=pause, plugins=RUNTIME / "usr/lib/cni"))
        self.start("containerd", "--config", self.folder / "containerd.toml")
        until_success(self.enter, "ctr", "version")

    def start_proxy(self):
        """Starts kube-proxy outside a pod, so that it needs no image with iptables. It keeps the machine's limits."""
        unchanged = "max-per-core", "tcp-timeout-established", "tcp-timeout-close-wait"
        options = [f"--conntrack-{limit}=0" for limit in unchanged] + ["--oom-score-adj=0"]
        self.start("kube-proxy", "--kubeconfig", os.environ["KUBECONFIG"], "--cluster-cidr", PODS, *options)

    def remove(self):
        """Kills the node's first process. Its other processes, mounts and firewall rules end with its namespaces."""
        if self.process:
            self.process.kill()
            self.process.wait()
        self.remove_cgroups()
        shutil.rmtree(self.folder / "lib/containerd", ignore_errors=True)

    def remove_cgroups(self):
        # A cgroup cannot be removed until its processes have exited.
        for cgroup in filter(Path.exists, self.cgroups.values()):
            until_success("find", cgroup, "-depth", "-type", "d", "-delete")


def find_obstacle():
    """Returns what this machine lacks to run kubelets, or None."""
    if os.geteuid() != 0:
        return "root"
    cgroups = parent_cgroups()
    if not cgroups:
        return f"a cgroup that can pass on the controllers {', '.join(sorted(CONTROLLERS_V2))}"
    if not all(os.access(cgroup, os.W_OK) for cgroup in cgroups.values()):
        return "permission to create cgroups"
    if not os.access("/dev/kmsg", os.R_OK):
        return "access to /dev/kmsg"
    if not succeeds("unshare", "--net", "--mount", "--uts", "--ipc", "--cgroup", "--pid", "--fork", "true"):
        return "permission to create namespaces"
    WORK.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=WORK) as probe:
        mount = 'cd "$0"; mkdir upper work; mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work overlay /etc'
        if not succeeds("unshare", "--mount", "sh", "-ec", mount, probe):
            return f"overlayfs on the file system of {WORK}"
    return None


def parent_cgroups():
    """Returns the directory for the nodes' cgroups in each hierarchy, by the hierarchy's mount option.

    In version 1, these are this process's own cgroups. In version 2, it is the nearest cgroup above this process whose
    children have all controllers. The result is empty if the machine lacks a controller.
    """
    rows = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    own = {names: Path(f"/sys/fs/cgroup/{names.removeprefix('name=')}{path}") for _, names, path in rows}
    unified = own.pop(UNIFIED, None)
    if CONTROLLERS_V1.issubset(",".join(own).split(",")):
        return own
    for cgroup in [unified, *unified.parents] if unified else []:
        enabled = cgroup / "cgroup.subtree_control"
        if enabled.exists() and CONTROLLERS_V2.issubset(enabled.read_text().split()):
            return {UNIFIED: cgroup}
    return {}


def enter_command(owner, *namespaces, path=""):
    """Returns shell code that runs its arguments in the namespaces that the `unshare` process `owner` has created."""
    options = [f"--{name.replace('mnt', 'mount')}=/proc/{owner}/ns/{name}" for name in namespaces]
    options.append(f"--pid=/proc/{owner}/ns/pid_for_children")
    variables = {name: value for name, value in os.environ.items() if name.startswith(("KUBE", "HELM_"))}
    variables["PATH"] = path + os.environ["PATH"]
    settings = shlex.join(f"{name}={value}" for name, value in variables.items())
    return f'exec nsenter {" ".join(options)} env --chdir="$PWD" {settings} "$@"\n'


def write_script(path, code):
    path.write_text(f"#!/bin/sh -e\n{code}")
    path.chmod(0o755)


def install_programs(version):
    install_debian(*podman.PACKAGES, "procps")
    install_etcd()
    kubernetes = f"kubernetes-server={VERSION}", f"kubernetes-client={VERSION}"
    install_conda("kubernetes-node", *kubernetes, "kubernetes-helm=4.2.0", "coredns=1.8.4")

    # Only unpack containerd, because installing its package would start a service on the machine.
    def unpack(folder):
        run("apt-get", "-qy", "-o", "DPkg::Lock::Timeout=600", "update")
        run("apt-get", "download", "containerd", "containernetworking-plugins", cwd=folder)
        for package in folder.glob("*.deb"):
            run("dpkg", "--extract", package, folder)

    install_once(RUNTIME.name, "containerd containernetworking-plugins", unpack)
    for wanted in {version, VERSION}:
        install_control_plane(wanted)


def install_etcd():
    """Installs the minor version of etcd that kubeadm expects. Returns the path of the binary."""
    return Path(run(ROOT / "compat/go/older-etcd", "3.6").strip())


def install_control_plane(version):
    programs = PROGRAMS
    if version != VERSION:
        install_conda("kubernetes-older", f"kubernetes-server={version}")
        programs = WORK / "kubernetes-older/env/bin"

    def write_images(folder):
        names = image_names(version)
        for program in CONTROL_PLANE:
            write_image(folder / f"{program}.tar", names[program], programs / program)

    install_once(f"kubernetes-images-{version}", f"the images of Kubernetes {version}", write_images)


def control_plane_images(version):
    """Returns the image files of the API server, the controller manager and the scheduler."""
    return [WORK / f"kubernetes-images-{version}/{program}.tar" for program in CONTROL_PLANE]


def image_names(version):
    """Returns the names of the images that kubeadm uses, by component."""
    names = run(PROGRAMS / "kubeadm", "config", "images", "list", "--kubernetes-version", f"v{version}").split()
    return {re.search(r"([\w-]+):[^:]+$", name)[1]: name for name in names}


def full_name(image):
    """Returns the name under which containerd stores an image."""
    return image if "/" in image else f"docker.io/library/{image}"


def write_image(path, name, *programs):
    """Writes an image in the format of `docker save`, with programs and their libraries. It runs the first program."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as files:
        for program in programs:
            files.add(program, f"usr/local/bin/{program.name}")
        # ldd fails for static programs. It also omits the dynamic loader that Kubernetes' programs need, so ask for the
        # libraries of the shell too. The image has no ld.so.cache, so prefer the loader's default directory.
        ldd = ["env", f"LD_LIBRARY_PATH=/lib/{os.uname().machine}-linux-gnu", "ldd", "/bin/sh"]
        linked = subprocess.run([*ldd, *programs], capture_output=True, text=True, check=False).stdout
        for library in sorted(set(re.findall(r"(/\S+) \(0x", linked))):
            files.add(library)
    settings = {
        "architecture": run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "config": {"Entrypoint": [f"/usr/local/bin/{programs[0].name}"], "Env": ["PATH=/usr/local/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer.getvalue()).hexdigest()}"]},
    }
    manifest = [{"RepoTags": [name], "Config": "settings.json", "Layers": ["files.tar"]}]
    parts = {
        "manifest.json": json.dumps(manifest).encode(),
        "settings.json": json.dumps(settings).encode(),
        "files.tar": layer.getvalue(),
    }
    with tarfile.open(path, "w") as archive:
        for part, content in parts.items():
            header = tarfile.TarInfo(part)
            header.size = len(content)
            archive.addfile(header, io.BytesIO(content))
