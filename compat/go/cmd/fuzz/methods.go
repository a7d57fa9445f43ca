package main

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	_ "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

var services = []protoreflect.FullName{
	"etcdserverpb.KV", "etcdserverpb.Watch", "etcdserverpb.Lease", "etcdserverpb.Cluster", "etcdserverpb.Maintenance",
	"etcdserverpb.Auth", "v3lockpb.Lock", "v3electionpb.Election", "grpc.health.v1.Health",
}

// weights says how much more often than the others a method is called.
var weights = map[protoreflect.FullName]int{
	"etcdserverpb.KV.Put": 30, "etcdserverpb.KV.Txn": 30, "etcdserverpb.KV.Range": 15, "etcdserverpb.KV.DeleteRange": 4,
	"etcdserverpb.Watch.Watch": 8, "etcdserverpb.Lease.LeaseGrant": 5,
}

// listMethods returns the methods of all services, each as often as its weight says.
func listMethods() (methods []protoreflect.MethodDescriptor, err error) {
	for _, name := range services {
		service, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
		if err != nil {
			return nil, err
		}
		all := service.(protoreflect.ServiceDescriptor).Methods()
		for at := range all.Len() {
			for range max(1, weights[all.Get(at).FullName()]) {
				methods = append(methods, all.Get(at))
			}
		}
	}
	return methods, nil
}

// waitsForOthers tells whether a correct server may leave a call without any response.
func waitsForOthers(method protoreflect.MethodDescriptor) bool {
	return slices.Contains([]protoreflect.Name{"Lock", "Campaign", "Observe"}, method.Name())
}

// isDestructive tells whether a correct server would break up the cluster, or lock the fuzzer out.
func (w *world) isDestructive(request proto.Message) bool {
	switch request := request.(type) {
	case *pb.MemberRemoveRequest:
		return slices.Contains(w.members, request.ID)
	case *pb.MemberUpdateRequest:
		return slices.Contains(w.members, request.ID)
	case *pb.AuthRoleDeleteRequest:
		return request.Role == "root"
	case *pb.MemberAddRequest, *pb.AuthEnableRequest, *pb.DowngradeRequest:
		// In etcd, a new member has a vote at once, and the fuzzer has no user.
		return w.isEtcd
	}
	return false
}

func newMessage(descriptor protoreflect.MessageDescriptor) proto.Message {
	kind, err := protoregistry.GlobalTypes.FindMessageByName(descriptor.FullName())
	if err != nil {
		panic(err)
	}
	return kind.New().Interface()
}
