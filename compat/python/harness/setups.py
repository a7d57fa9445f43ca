"""Describes how 14 public projects configure and operate etcd. `compat/run deployments` replays these setups.

Each host has a directory, in which its server and the setup's shell commands run. Settings can use the placeholders
below. If a placeholder has no value when a server starts, the flag, variable or line that uses it is omitted.

    {dir}, {data}         the host's directory, and the data directory
    {name}, {peer_url}    the member's name and peer URL
    {address}, {host}     the member's IP address and DNS name
    {cluster}, {state}    the values of --initial-cluster and --initial-cluster-state
    {force}               the value of --force-new-cluster
    {pki}                 the directory with the CAs and JWT keys; the host's certificates are in {dir}
"""

import signal
from collections.abc import Callable
from dataclasses import dataclass, replace

RSA, P256 = "rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-256"


# These functions return {cluster} and {state} for a server that restarts with existing data. `first` has the values
# from its first start, and `members` is the current member list.
def unchanged(first, members):
    return first


def as_existing(first, members):
    return {"cluster": members, "state": "existing"}


def without_cluster(first, members):
    return {"state": "existing"}


def without_both(first, members):
    return {}


# The ways in which runbooks install a restored data directory. The shell function `restore DIR` runs etcdutl.
REPLACE_DIRECTORY = "rm -rf {data} && restore {data}"
REPLACE_MEMBER = "rm -rf {data}/member && restore {data}"
MOVE_MEMBER = "mv {data}/member {data}/member.old && restore restored && mv restored/member {data}"


@dataclass(frozen=True, kw_only=True)
class Setup:
    name: str

    # Settings
    flags: str = ""
    variables: str = ""
    config: str = ""
    config_file: str = "etcd.conf"
    member: str = "node{number}"
    domain: str = ""  # the DNS domain of the members, if the setup uses names instead of IP addresses
    peer_url: str = "https://{address}:2380"
    endpoint: str = "https://127.0.0.1:2379"  # for a client on the same host
    key: str = ""  # the key type of the certificates, if the setup uses TLS
    peer_ca: str = "ca"
    login: str = ""  # "password" or "certificate", if authentication is enabled

    # User and volume
    user: str = "0:0"
    owner: str = ""  # the owner of restored files, if different from `user`
    data: str = "data"
    volume: str = "true"  # a shell command that prepares a new host, as root
    mount: str = ""  # the directory that the server sees as a mount point
    before_start: str = "true"  # a shell command that runs before each start, as root

    # Life cycle
    size: int = 3
    initial_size: int = 3  # the number of initial members; the others join one by one
    joins_as_learner: bool = False
    join_file: str = ""  # a file in the data directory that receives the output of `member add`
    with_data: Callable = unchanged
    stop: signal.Signals = signal.SIGTERM
    has_data: str = "true"  # the shell test with which the project distinguishes a restart from a join
    reads_log: bool = False  # the project starts the server briefly, and reads its log to see if it is still a member
    notifies: bool = False  # systemd waits for READY=1
    probe: str = ""
    recoveries: tuple[str, ...] = ("restore all members",)
    put_in_place: str = REPLACE_DIRECTORY


KUBESPRAY = Setup(
    name="kubespray",
    member="etcd{number}",
    key=RSA,
    with_data=as_existing,
    owner="990:990",
    volume="mkdir -m 700 data",
    before_start="chown -R 990:990 data",
    has_data="test -e data/member",
    recoveries=("restore the survivor's snapshot",),
    variables="""
        ETCD_NAME={name} ETCD_DATA_DIR={data} ETCD_PROXY=off ETCD_METRICS=basic
        ETCD_LISTEN_CLIENT_URLS=https://{address}:2379,https://127.0.0.1:2379
        ETCD_ADVERTISE_CLIENT_URLS=https://{address}:2379
        ETCD_LISTEN_PEER_URLS={peer_url} ETCD_INITIAL_ADVERTISE_PEER_URLS={peer_url}
        ETCD_INITIAL_CLUSTER={cluster} ETCD_INITIAL_CLUSTER_STATE={state} ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd
        ETCD_ELECTION_TIMEOUT=5000 ETCD_HEARTBEAT_INTERVAL=250
        ETCD_AUTO_COMPACTION_RETENTION=8 ETCD_SNAPSHOT_COUNT=100000
        ETCD_CLIENT_CERT_AUTH=true ETCD_TRUSTED_CA_FILE={pki}/ca.crt
        ETCD_CERT_FILE={dir}/server.crt ETCD_KEY_FILE={dir}/server.key
        ETCD_PEER_CLIENT_CERT_AUTH=True ETCD_PEER_TRUSTED_CA_FILE={pki}/ca.crt
        ETCD_PEER_CERT_FILE={dir}/server.crt ETCD_PEER_KEY_FILE={dir}/server.key
    """,
)

TLS_FLAGS = """
    --client-cert-auth=true --trusted-ca-file={pki}/ca.crt --cert-file={dir}/server.crt --key-file={dir}/server.key
    --peer-client-cert-auth=true --peer-trusted-ca-file={pki}/ca.crt
    --peer-cert-file={dir}/peer.crt --peer-key-file={dir}/peer.key
"""

CIPHER_SUITES = ",".join(
    f"TLS_ECDHE_{key}_WITH_{cipher}"
    for key in ("ECDSA", "RSA")
    for cipher in ("AES_128_GCM_SHA256", "AES_256_GCM_SHA384", "CHACHA20_POLY1305_SHA256")
)

# etcd 3.7 removed the `experimental-` flags that Talos uses, so this setup uses their replacements.
TALOS = Setup(
    name="talos",
    key=P256,
    initial_size=1,
    joins_as_learner=True,
    with_data=without_cluster,
    user="60:60",
    volume="mkdir -m 700 data",
    mount="data",
    before_start="chown -R 60:60 data",
    recoveries=("restore one member",),
    variables=f"ETCD_CIPHER_SUITES={CIPHER_SUITES}",
    flags=TLS_FLAGS
    + """
        --name={name} --data-dir={data} --auto-tls=false --peer-auto-tls=false
        --listen-client-urls=https://0.0.0.0:2379 --advertise-client-urls=https://{address}:2379
        --listen-peer-urls=https://0.0.0.0:2380 --initial-advertise-peer-urls={peer_url}
        --initial-cluster={cluster} --initial-cluster-state={state}
        --feature-gates=InitialCorruptCheck=true,CompactHashCheck=true --watch-progress-notify-interval=5s
    """,
)

KOPS_VARIABLES = """
    ETCD_NAME={name} ETCD_DATA_DIR={data} ETCD_LOGGER=zap ETCD_LOG_OUTPUTS=stdout
    ETCD_ENABLE_V2=false ETCD_STRICT_RECONFIG_CHECK=true ETCD_INITIAL_ADVERTISE_PEER_URLS={peer_url}
    ETCD_INITIAL_CLUSTER={cluster} ETCD_INITIAL_CLUSTER_STATE={state} ETCD_INITIAL_CLUSTER_TOKEN=token
    ETCD_CLIENT_CERT_AUTH=true ETCD_TRUSTED_CA_FILE={pki}/ca.crt
    ETCD_CERT_FILE={dir}/server.crt ETCD_KEY_FILE={dir}/server.key
    ETCD_PEER_CLIENT_CERT_AUTH=true ETCD_PEER_TRUSTED_CA_FILE={pki}/peer-ca.crt
    ETCD_PEER_CERT_FILE={dir}/peer.crt ETCD_PEER_KEY_FILE={dir}/peer.key
"""

KOPS = Setup(
    name="kops",
    member="etcd-{number}",
    domain="internal.kops.test",
    peer_url="https://{host}:2380",
    endpoint="https://127.0.0.1:4001",
    key=RSA,
    peer_ca="peer-ca",
    with_data=as_existing,
    stop=signal.SIGKILL,
    data="disk/data/token",
    volume="mkdir -p disk/lost+found disk/data",
    mount="disk",
    recoveries=("copy the keys of the backup",),
    variables=KOPS_VARIABLES
    + """
        ETCD_LISTEN_CLIENT_URLS=https://0.0.0.0:4001 ETCD_ADVERTISE_CLIENT_URLS=https://{host}:4001
        ETCD_LISTEN_PEER_URLS=https://0.0.0.0:2380
    """,
)

# The temporary server with which etcd-manager reads a backup. Its URLs refer to Unix sockets in its working directory.
KOPS_READER = replace(
    KOPS,
    member="restore",
    peer_url="unixs://127.0.0.1:8003",
    endpoint="unixs://127.0.0.1:8002",
    with_data=unchanged,
    flags="--force-new-cluster",
    variables=KOPS_VARIABLES
    + """
        ETCD_LISTEN_CLIENT_URLS=unixs://127.0.0.1:8002 ETCD_ADVERTISE_CLIENT_URLS=unixs://127.0.0.1:8002
        ETCD_LISTEN_PEER_URLS={peer_url}
    """,
)

OPERATOR = Setup(
    name="etcd-operator",
    member="sample-{index}",
    domain="sample.default.svc.cluster.local",
    peer_url="http://{host}:2380",
    endpoint="http://127.0.0.1:2379",
    initial_size=1,
    joins_as_learner=True,
    with_data=as_existing,
    volume="mkdir -m 755 data",
    mount="data",
    put_in_place=MOVE_MEMBER,
    variables="ETCD_DATA_DIR={data} ETCD_INITIAL_CLUSTER={cluster} ETCD_INITIAL_CLUSTER_STATE={state}",
    flags="""
        --name={name} --listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://{host}:2379
        --listen-peer-urls=http://0.0.0.0:2380 --initial-advertise-peer-urls={peer_url}
    """,
)

KAMAJI = Setup(
    name="kamaji",
    member="kamaji-etcd-{index}",
    domain="kamaji-etcd.kamaji-system.svc.cluster.local",
    peer_url="https://{host}:2380",
    key=RSA,
    login="certificate",
    probe="http://127.0.0.1:2381/livez",
    volume="mkdir -m 777 data",
    mount="data",
    put_in_place=REPLACE_MEMBER,
    flags=TLS_FLAGS
    + """
        --name={name} --data-dir={data} --listen-metrics-urls=http://0.0.0.0:2381
        --listen-client-urls=https://0.0.0.0:2379 --advertise-client-urls=https://{host}:2379
        --listen-peer-urls=https://0.0.0.0:2380 --initial-advertise-peer-urls={peer_url}
        --initial-cluster={cluster} --initial-cluster-state={state} --initial-cluster-token=kamaji
        --auto-compaction-mode=periodic --auto-compaction-retention=5m
        --snapshot-count=10000 --quota-backend-bytes=8589934592
    """,
)

PIGSTY = Setup(
    name="pigsty",
    member="etcd-{number}",
    key=RSA,
    login="password",
    user="990:990",
    volume="install -d -m 700 -o 990 -g 990 data log",
    config="""
        name: {name}
        data-dir: {data}
        listen-client-urls: "https://{address}:2379,https://127.0.0.1:2379"
        advertise-client-urls: "https://{address}:2379"
        listen-peer-urls: "{peer_url}"
        initial-advertise-peer-urls: "{peer_url}"
        initial-cluster: "{cluster}"
        initial-cluster-state: "{state}"
        initial-cluster-token: "etcd"
        election-timeout: 1000
        heartbeat-interval: 100
        quota-backend-bytes: 17179869184
        auto-compaction-mode: periodic
        auto-compaction-retention: "24h"
        client-transport-security:
          trusted-ca-file: "{pki}/ca.crt"
          cert-file: "{dir}/server.crt"
          key-file: "{dir}/server.key"
        peer-transport-security:
          trusted-ca-file: "{pki}/ca.crt"
          cert-file: "{dir}/server.crt"
          key-file: "{dir}/server.key"
        logger: zap
        log-level: info
        log-format: json
        log-outputs:
          - "{dir}/log/etcd.log"
        enable-log-rotation: true
        log-rotation-config-json: '{{"maxsize": 100, "maxage": 14, "compress": true}}'
    """,
)

# One member with etcd's default peer URL.
ALONE = {"size": 1, "initial_size": 1, "peer_url": "http://localhost:2380", "endpoint": "http://127.0.0.1:2379"}

DEBIAN = Setup(
    name="debian",
    **ALONE,
    notifies=True,
    user="990:990",
    data="etcd/default",
    volume="install -d -m 700 -o 990 -g 990 etcd",
    variables="ETCD_NAME={name} ETCD_DATA_DIR={data}",
)

MILVUS_VARIABLES = """
    ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000 ETCD_QUOTA_BACKEND_BYTES=4294967296
"""

MILVUS_COMPOSE = Setup(
    name="milvus-compose",
    **ALONE,
    member="default",
    volume="mkdir -m 755 data",
    mount="data",
    put_in_place=REPLACE_MEMBER,
    variables=MILVUS_VARIABLES + "ETCD_SNAPSHOT_COUNT=50000",
    flags="-advertise-client-urls=http://etcd:2379 -listen-client-urls http://0.0.0.0:2379 --data-dir {data}",
)

# The scripts in Bitnami's image use additional ETCD_ variables, which the server inherits.
BITNAMI_IMAGE = """
    ETCD_DATA_DIR={data} ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 ETCD_LOG_LEVEL=info
    ETCD_AUTO_TLS=false ETCD_PEER_AUTO_TLS=false ETCD_CLIENT_CERT_AUTH=false
    ETCD_DAEMON_USER=etcd ETCD_DAEMON_GROUP=etcd ETCD_VOLUME_DIR={dir}/volume
    ETCD_NEW_MEMBERS_ENV_FILE={data}/new_member_envs ETCD_START_FROM_SNAPSHOT=no ETCD_DISASTER_RECOVERY=no
"""

BITNAMI_POD = (
    BITNAMI_IMAGE
    + """
    ETCD_ON_K8S=yes ETCD_NAME={name} ETCD_ADVERTISE_CLIENT_URLS=http://{host}:2379,http://etcd.default.svc:2379
    ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380 ETCD_INITIAL_ADVERTISE_PEER_URLS={peer_url}
    ETCD_INITIAL_CLUSTER={cluster} ETCD_INITIAL_CLUSTER_STATE={state} ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster-k8s
"""
)

# The kubelet applies fsGroup to all files at each start. The image's script then resets the data directory to mode 700.
BITNAMI_VOLUME = {
    "data": "volume/data",
    "mount": "volume",
    "join_file": "new_member_envs",
    "volume": "mkdir -p volume/lost+found && install -d -o 1001 volume/data",
    "before_start": """chgrp -R 1001 volume && chmod -R g+rwX volume && find volume -type d -exec chmod g+s {{}} + &&
                       if test -e volume/data/member; then chmod -R 700 volume/data; fi""",
}

MILVUS_CHART = Setup(
    name="milvus-chart",
    member="milvus-etcd-{index}",
    domain="milvus-etcd-headless.default.svc.cluster.local",
    peer_url="http://{host}:2380",
    endpoint="http://127.0.0.1:2379",
    with_data=as_existing,
    user="1001:0",
    **BITNAMI_VOLUME,
    variables=BITNAMI_POD + MILVUS_VARIABLES + "ETCD_HEARTBEAT_INTERVAL=500 ETCD_ELECTION_TIMEOUT=2500",
)

# The data directory is also the user's home directory, so it contains dotfiles.
AUTOBASE = Setup(
    name="autobase",
    key=RSA,
    put_in_place=MOVE_MEMBER,
    user="990:990",
    volume="mkdir -m 700 data && touch data/.bashrc data/.profile data/.bash_logout && chown -R 990:990 data",
    variables="""
        ETCD_NAME={name} ETCD_DATA_DIR={data} ETCD_AUTO_COMPACTION_RETENTION=1
        ETCD_LISTEN_CLIENT_URLS=https://{address}:2379,https://127.0.0.1:2379
        ETCD_ADVERTISE_CLIENT_URLS=https://{address}:2379
        ETCD_LISTEN_PEER_URLS={peer_url} ETCD_INITIAL_ADVERTISE_PEER_URLS={peer_url}
        ETCD_INITIAL_CLUSTER={cluster} ETCD_INITIAL_CLUSTER_STATE={state} ETCD_INITIAL_CLUSTER_TOKEN=etcd-postgres
        ETCD_ELECTION_TIMEOUT=5000 ETCD_HEARTBEAT_INTERVAL=1000 ETCD_INITIAL_ELECTION_TICK_ADVANCE=false
        ETCD_CLIENT_CERT_AUTH=true ETCD_TRUSTED_CA_FILE={pki}/ca.crt ETCD_TLS_MIN_VERSION=TLS1.2
        ETCD_CERT_FILE={dir}/server.crt ETCD_KEY_FILE={dir}/server.key
        ETCD_PEER_CLIENT_CERT_AUTH=true ETCD_PEER_TRUSTED_CA_FILE={pki}/ca.crt
        ETCD_PEER_CERT_FILE={dir}/server.crt ETCD_PEER_KEY_FILE={dir}/server.key
    """,
)

K0S = Setup(
    name="k0s",
    key=RSA,
    initial_size=1,
    with_data=without_both,
    user="990:0",
    volume="mkdir -m 700 data",
    before_start="chown -R 990:0 data",
    has_data="test -f data/member/snap/db",
    recoveries=("restore one member",),
    flags=TLS_FLAGS
    + f"--tls-min-version=TLS1.2 --cipher-suites={CIPHER_SUITES}"
    + """
        --name={name} --data-dir={data} --log-level=info --enable-pprof=false
        --listen-client-urls=https://127.0.0.1:2379 --advertise-client-urls=https://127.0.0.1:2379
        --listen-peer-urls={peer_url} --initial-advertise-peer-urls={peer_url}
        --initial-cluster={cluster} --initial-cluster-state={state}
        --auth-token=jwt,pub-key={pki}/jwt.pub,priv-key={pki}/jwt.key,sign-method=RS512,ttl=10m
    """,
)

# RKE2 with the CIS profile, which runs the server as a dedicated user.
RKE2 = Setup(
    name="rke2",
    member="node{number}-5f3a9c1e",
    key=P256,
    peer_ca="peer-ca",
    initial_size=1,
    joins_as_learner=True,
    user="990:990",
    volume="mkdir -m 700 data",
    mount="data",
    before_start="printf {name} >data/name && chmod 700 data && chown -R 990:990 data",
    has_data="test -d data/member/wal",
    probe="http://127.0.0.1:2381/health?serializable=true",
    recoveries=("reset the survivor", "restore one member and reset it"),
    config_file="data/config",
    config="""
        name: {name}
        data-dir: {data}
        listen-client-urls: https://127.0.0.1:2379,https://{address}:2379
        listen-client-http-urls: https://127.0.0.1:2382
        listen-metrics-urls: http://127.0.0.1:2381
        advertise-client-urls: https://{address}:2379
        listen-peer-urls: https://127.0.0.1:2380,{peer_url}
        initial-advertise-peer-urls: {peer_url}
        initial-cluster: {cluster}
        initial-cluster-state: {state}
        force-new-cluster: {force}
        election-timeout: 5000
        heartbeat-interval: 500
        snapshot-count: 10000
        experimental-initial-corrupt-check: true
        experimental-watch-progress-notify-interval: 5000000000
        socket-options:
          reuse-address: true
          reuse-port: true
        client-transport-security:
          client-cert-auth: true
          trusted-ca-file: {pki}/ca.crt
          cert-file: {dir}/server.crt
          key-file: {dir}/server.key
        peer-transport-security:
          client-cert-auth: true
          trusted-ca-file: {pki}/peer-ca.crt
          cert-file: {dir}/peer.crt
          key-file: {dir}/peer.key
        logger: zap
        log-outputs:
        - stderr
    """,
)

# The service is named etcd, so Kubernetes injects variables such as ETCD_SERVICE_HOST.
BITNAMI_CHART = Setup(
    name="bitnami-chart",
    member="etcd-{index}",
    domain="etcd-headless.default.svc.cluster.local",
    peer_url="http://{host}:2380",
    endpoint="http://127.0.0.1:2379",
    login="password",
    with_data=as_existing,
    user="1001:1001",
    **BITNAMI_VOLUME,
    reads_log=True,
    probe="http://127.0.0.1:2379/livez",
    variables=BITNAMI_POD
    + """
        ETCD_AUTH_TOKEN=jwt,priv-key={pki}/jwt.key,sign-method=RS256,ttl=10m
        ETCD_SERVICE_HOST=10.96.0.7 ETCD_SERVICE_PORT=2379 ETCD_PORT=tcp://10.96.0.7:2379
    """,
)

# This setup uses Bitnami's image, whose directories are owned by root and group-writable.
APISIX_COMPOSE = Setup(
    name="apisix-compose",
    **ALONE,
    member="default",
    user="1001:0",
    data="volume/data",
    volume="mkdir -m 775 volume volume/data",
    mount="volume",
    put_in_place=REPLACE_MEMBER,
    variables=BITNAMI_IMAGE + "ETCD_ON_K8S=no ETCD_ENABLE_V2=true ETCD_ADVERTISE_CLIENT_URLS=http://etcd:2379",
)

SETUPS = [
    KUBESPRAY,
    TALOS,
    KOPS,
    OPERATOR,
    KAMAJI,
    PIGSTY,
    DEBIAN,
    MILVUS_COMPOSE,
    MILVUS_CHART,
    AUTOBASE,
    K0S,
    RKE2,
    BITNAMI_CHART,
    APISIX_COMPOSE,
]
