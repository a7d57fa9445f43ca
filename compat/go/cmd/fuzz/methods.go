// This file selects the gRPC methods that the fuzzer calls.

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

// weights is the relative frequency of each method. Unlisted methods have the weight 1.
var weights = map[protoreflect.FullName]int{
	"etcdserverpb.KV.Put": 30, "etcdserverpb.KV.Txn": 30, "etcdserverpb.KV.Range": 15, "etcdserverpb.KV.DeleteRange": 4,
	"etcdserverpb.Watch.Watch": 8, "etcdserverpb.Lease.LeaseGrant": 5,
}

// listMethods returns the methods of all services. Each method is repeated according to its weight.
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

// waitsForOthers reports whether a correct server may block a call indefinitely without responding.
func waitsForOthers(method protoreflect.MethodDescriptor) bool {
	return slices.Contains([]protoreflect.Name{"Lock", "Campaign", "Observe"}, method.Name())
}

// isDestructive reports whether executing the request would break the cluster or lock the fuzzer
// out, even on a correct server.
func (w *world) isDestructive(request proto.Message) bool {
	switch request := request.(type) {
	case *pb.MemberRemoveRequest:
		return slices.Contains(w.members, request.ID)
	case *pb.MemberUpdateRequest:
		return slices.Contains(w.members, request.ID)
	case *pb.AuthRoleDeleteRequest:
		return request.Role == "root"
	case *pb.MemberAddRequest, *pb.AuthEnableRequest, *pb.DowngradeRequest:
		// Skip these only for etcd, where a new member is a voter immediately and the fuzzer has no
		// user account.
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
