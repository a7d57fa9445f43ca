//! The table of all gRPC methods: their service, their call type, who may call them, how fresh the
//! users must be for that, their request, and their paths in the JSON gateway. Other per-method rules are methods of [`Method`].

use std::fmt;

use bytes::Bytes;
use prost::Message;
use raftwright_handlers::{Status, messages};

/// A gRPC service. `Console` and `Admin` are specific to this server; all others exist in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    Kv,
    Watch,
    Lease,
    Cluster,
    Maintenance,
    Auth,
    Lock,
    Election,
    Health,
    Console,
    Admin,
}

/// The call type of a method: how many messages are sent in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// One request and one response.
    Unary,
    /// One request and one logical response, which is sent as several messages.
    Pieces,
    /// One request and a stream of responses.
    Stream,
    /// A stream in each direction.
    Bidi,
}

/// Who may call a method while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Callers {
    /// Anyone, because clients call the method before they authenticate. For example, Patroni
    /// before version 4.1 lists the members first.
    Everybody,
    /// Any authenticated user. The handler checks the permissions that the request needs.
    Users,
    /// Users with the role `root`.
    Administrators,
}

/// How recent this member's copy of the users must be before it authenticates a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// The member must have applied everything that was committed before it started.
    Current,
    /// Without that, a trusted connection may still call the method. It only reports on the cluster,
    /// reveals no stored data, and operators need it while there is no leader.
    Optional,
    /// A voter without a leader relies on the users on its disk, so that an operator can find out why
    /// there is none.
    Stored,
    /// After quorum loss, an operator logs in to rescue the data of a survivor. `etcdctl` times out too
    /// soon to wait for a leader first.
    StoredFirst,
    /// The rescue itself uses the stored users only after it has waited for a leader.
    StoredLast,
    /// The method has no user.
    Unused,
}

/// The properties of one method: a row of the method table below.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) service: Service,
    pub(crate) shape: Shape,
    pub(crate) callers: Callers,
    pub(crate) freshness: Freshness,
    /// The method's paths in the JSON gateway, relative to `/v3/`.
    json_paths: &'static [&'static str],
}

macro_rules! methods {
    ($($name:ident $(($on_wire:literal))? $service:ident $shape:ident $callers:ident
       $freshness:ident $request:ident $json_paths:tt)*) => {
        /// The decoded request of each method.
        #[expect(dead_code, reason = "some requests have no fields, and streams decode their own")]
        #[derive(Clone)]
        pub(crate) enum Decoded {
            $($name(messages::$request),)*
        }

        /// A gRPC method. Each variant has the method's name from `proto/`, except where two
        /// services use the same name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "`proto/` describes them")]
        pub enum Method {
            $($name,)*
        }

        impl Method {
            pub(crate) const ALL: &[Self] = &[$(Self::$name,)*];

            pub(crate) fn decode(self, request: Bytes) -> Result<Decoded, Status> {
                let decoded = match self {
                    $(Self::$name => Message::decode(request).map(Decoded::$name),)*
                };
                decoded.map_err(Status::malformed)
            }

            pub(crate) const fn row(self) -> &'static Row {
                match self {
                    $(Self::$name => &Row {
                        name: [$($on_wire,)? stringify!($name)][0],
                        service: Service::$service,
                        shape: Shape::$shape,
                        callers: Callers::$callers,
                        freshness: Freshness::$freshness,
                        json_paths: &$json_paths,
                    },)*
                }
            }
        }
    };
}

methods! {
    Range                Kv          Unary  Users          Current     RangeRequest ["kv/range"]
    Put                  Kv          Unary  Users          Current     PutRequest ["kv/put"]
    DeleteRange          Kv          Unary  Users          Current     DeleteRangeRequest ["kv/deleterange"]
    Txn                  Kv          Unary  Users          Current     TxnRequest ["kv/txn"]
    Compact              Kv          Unary  Administrators Current     CompactionRequest ["kv/compaction"]
    RangeStream          Kv          Pieces Users          Current     RangeRequest []
    Watch                Watch       Bidi   Users          Current     WatchRequest ["watch"]
    LeaseGrant           Lease       Unary  Users          Current     LeaseGrantRequest ["lease/grant"]
    LeaseRevoke          Lease       Unary  Users          Current     LeaseRevokeRequest ["lease/revoke", "kv/lease/revoke"]
    LeaseKeepAlive       Lease       Bidi   Users          Current     LeaseKeepAliveRequest ["lease/keepalive"]
    LeaseTimeToLive      Lease       Unary  Users          Current     LeaseTimeToLiveRequest ["lease/timetolive", "kv/lease/timetolive"]
    LeaseLeases          Lease       Unary  Users          Current     LeaseLeasesRequest ["lease/leases", "kv/lease/leases"]
    MemberAdd            Cluster     Unary  Administrators Current     MemberAddRequest ["cluster/member/add"]
    MemberRemove         Cluster     Unary  Administrators Current     MemberRemoveRequest ["cluster/member/remove"]
    MemberUpdate         Cluster     Unary  Administrators Current     MemberUpdateRequest ["cluster/member/update"]
    MemberList           Cluster     Unary  Everybody      Optional    MemberListRequest ["cluster/member/list"]
    MemberPromote        Cluster     Unary  Administrators Current     MemberPromoteRequest ["cluster/member/promote"]
    Alarm                Maintenance Unary  Users          Current     AlarmRequest ["maintenance/alarm"]
    Status               Maintenance Unary  Users          Optional    StatusRequest ["maintenance/status"]
    Defragment           Maintenance Unary  Administrators Current     DefragmentRequest ["maintenance/defragment"]
    Hash                 Maintenance Unary  Administrators Current     HashRequest ["maintenance/hash"]
    HashKV               Maintenance Unary  Administrators Current     HashKvRequest ["maintenance/hashkv"]
    MoveLeader           Maintenance Unary  Administrators Current     MoveLeaderRequest ["maintenance/transfer-leadership"]
    Snapshot             Maintenance Stream Administrators StoredLast  SnapshotRequest ["maintenance/snapshot"]
    AuthEnable           Auth        Unary  Administrators Current     AuthRequest ["auth/enable"]
    AuthDisable          Auth        Unary  Administrators Current     AuthRequest ["auth/disable"]
    AuthStatus           Auth        Unary  Everybody      Current     AuthRequest ["auth/status"]
    Authenticate         Auth        Unary  Everybody      StoredFirst AuthPasswordRequest ["auth/authenticate"]
    UserAdd              Auth        Unary  Administrators Current     AuthUserAddRequest ["auth/user/add"]
    UserGet              Auth        Unary  Users          Current     AuthNameRequest ["auth/user/get"]
    UserList             Auth        Unary  Administrators Current     AuthRequest ["auth/user/list"]
    UserDelete           Auth        Unary  Administrators Current     AuthNameRequest ["auth/user/delete"]
    UserChangePassword   Auth        Unary  Administrators Current     AuthPasswordRequest ["auth/user/changepw"]
    UserGrantRole        Auth        Unary  Administrators Current     AuthUserGrantRoleRequest ["auth/user/grant"]
    UserRevokeRole       Auth        Unary  Administrators Current     AuthUserRevokeRoleRequest ["auth/user/revoke"]
    RoleAdd              Auth        Unary  Administrators Current     AuthNameRequest ["auth/role/add"]
    RoleGet              Auth        Unary  Users          Current     AuthRoleRequest ["auth/role/get"]
    RoleList             Auth        Unary  Administrators Current     AuthRequest ["auth/role/list"]
    RoleDelete           Auth        Unary  Administrators Current     AuthRoleRequest ["auth/role/delete"]
    RoleGrantPermission  Auth        Unary  Administrators Current     AuthRoleGrantPermissionRequest ["auth/role/grant"]
    RoleRevokePermission Auth        Unary  Administrators Current     AuthRoleRevokePermissionRequest ["auth/role/revoke"]
    Lock                 Lock        Unary  Users          Current     LockRequest ["lock/lock"]
    Unlock               Lock        Unary  Users          Current     UnlockRequest ["lock/unlock"]
    Campaign             Election    Unary  Users          Current     CampaignRequest ["election/campaign"]
    Proclaim             Election    Unary  Users          Current     ProclaimRequest ["election/proclaim"]
    Leader               Election    Unary  Users          Current     LeaderRequest ["election/leader"]
    Resign               Election    Unary  Users          Current     ResignRequest ["election/resign"]
    Observe              Election    Stream Users          Current     LeaderRequest ["election/observe"]
    Check                Health      Unary  Everybody      Unused      HealthCheckRequest []
    HealthWatch("Watch") Health      Stream Everybody      Unused      HealthCheckRequest []
    KeyList              Console     Unary  Users          Current     KeyListRequest ["console/keys"]
    KeyHistory           Console     Unary  Users          Current     KeyHistoryRequest ["console/history"]
    KeyChange            Console     Unary  Users          Current     KeyChangeRequest ["console/change"]
    DeletedKeyList       Console     Unary  Users          Current     DeletedKeyListRequest ["console/deleted"]
    Undo                 Console     Unary  Users          Current     UndoRequest ["console/undo"]
    LeaseList            Console     Unary  Users          Current     LeaseListRequest ["console/leases"]
    Connect              Admin       Unary  Administrators Stored      ConnectRequest []
    Send                 Admin       Unary  Administrators Stored      SendRequest []
    MemberStatus         Admin       Unary  Administrators Current     MemberStatusRequest []
}

impl Service {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Kv => "KV",
            Self::Watch => "Watch",
            Self::Lease => "Lease",
            Self::Cluster => "Cluster",
            Self::Maintenance => "Maintenance",
            Self::Auth => "Auth",
            Self::Lock => "Lock",
            Self::Election => "Election",
            Self::Health => "Health",
            Self::Console => "Console",
            Self::Admin => "Admin",
        }
    }

    pub(crate) const fn package(self) -> &'static str {
        match self {
            Self::Lock => "v3lockpb",
            Self::Election => "v3electionpb",
            Self::Health => "grpc.health.v1",
            _ => "etcdserverpb",
        }
    }
}

impl Method {
    /// Looks up the method for a path of the JSON gateway, such as `kv/put`.
    pub(crate) fn of_json_path(path: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|method| method.row().json_paths.contains(&path))
    }

    /// Returns `true` if the handler keeps producing responses until the call is closed.
    pub(crate) const fn is_stream(self) -> bool {
        matches!(self.row().shape, Shape::Stream | Shape::Bidi)
    }

    /// Returns `true` if no call of this method changes anything or needs an administrator's attention.
    pub(crate) const fn only_reads(self) -> bool {
        use Method::{
            AuthStatus, Leader, LeaseKeepAlive, LeaseLeases, LeaseTimeToLive, MemberList,
        };
        use Method::{MemberStatus, Observe, Range, RangeStream, Status, Undo, Watch};
        match self {
            Range | RangeStream | Watch | LeaseKeepAlive | LeaseTimeToLive | LeaseLeases => true,
            MemberList | MemberStatus | Status | AuthStatus | Leader | Observe => true,
            Undo => false,
            _ => matches!(self.row().service, Service::Health | Service::Console),
        }
    }

    /// Returns `true` if the server runs the call as root, regardless of who the caller is.
    ///
    /// The call could otherwise fail for two reasons. A new leader rejects all users except root
    /// until it has committed an entry, and authentication may already be enabled on another
    /// member.
    pub(crate) fn runs_as_root(self) -> bool {
        self.row().freshness == Freshness::Optional || self.row().callers == Callers::Everybody
    }

    /// Returns `true` if a learner serves the method, as in etcd. A learner serves `Range` only if
    /// the request is serializable.
    pub(crate) fn is_served_by_learners(self) -> bool {
        matches!(self, Self::Range | Self::Status | Self::Snapshot)
            || matches!(self.row().service, Service::Admin | Service::Health)
    }

    /// Returns `true` if the call blocks by design, so its duration says nothing about the server's
    /// performance.
    pub(crate) const fn waits(self) -> bool {
        matches!(self, Self::Lock | Self::Campaign | Self::Send)
    }

    /// Returns `true` if calls of this method can be slow in a healthy cluster, because they wait
    /// for other clients or members, hash a password, or process the whole store.
    pub(crate) const fn is_slow_by_design(self) -> bool {
        self.waits()
            || matches!(
                self,
                Self::Authenticate
                    | Self::UserAdd
                    | Self::UserChangePassword
                    | Self::Compact
                    | Self::Defragment
                    | Self::Hash
                    | Self::HashKV
                    | Self::MoveLeader
                    | Self::MemberAdd
                    | Self::MemberRemove
                    | Self::MemberUpdate
                    | Self::MemberPromote
                    | Self::MemberStatus
            )
    }
}

/// Formats the method as `Service/Method`, for example `KV/Put`.
impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.row().service.name(), self.row().name)
    }
}
