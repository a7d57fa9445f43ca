package main

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// A generator creates random requests from their protobuf descriptors. Most values are ordinary,
// because a request with only extreme values would never pass the server's first validation.
type generator struct {
	*rand.Rand
	world *world
	// These two fields are chosen anew for each call.
	extremeShare float64
	room         int // approximate remaining size budget, in bytes
}

// requests returns the messages of one call.
func (g *generator) requests(method protoreflect.MethodDescriptor) (requests []proto.Message) {
	g.extremeShare, g.room = pick(g, 0, 0.03, 0.1, 0.5), pick(g, 8<<10, 8<<10, 8<<10, 8<<10, 128<<10, 128<<10, 128<<10, 5<<20)
	count := 1
	if method.IsStreamingClient() {
		count = pick(g, 1, 1, 2, 5, 20, 20, 3000)
	}
	for range count {
		request := newMessage(method.Input())
		g.fill(request.ProtoReflect(), 0)
		if txn, ok := request.(*pb.TxnRequest); ok && g.isExtreme() {
			request = g.nest(txn)
		}
		requests = append(requests, request)
	}
	if method.FullName() == "etcdserverpb.Watch.Watch" {
		// End with a valid request, so that the server must respond whatever the other requests
		// are.
		create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("a")}}
		requests = append(requests, &pb.WatchRequest{RequestUnion: create})
	}
	return requests
}

func (g *generator) nest(txn *pb.TxnRequest) *pb.TxnRequest {
	for range pick(g, 1, 14, 15, 16, 17, 50, 127, 128, 3000) {
		inner := []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn}}}
		txn = pick(g, &pb.TxnRequest{Success: inner}, &pb.TxnRequest{Success: inner}, &pb.TxnRequest{Failure: inner})
	}
	return txn
}

func (g *generator) fill(message protoreflect.Message, depth int) {
	fields := message.Descriptor().Fields()
	// Visit the fields in random order, so that each field of a oneof is equally likely to be set.
	for _, at := range g.Perm(fields.Len()) {
		field := fields.Get(at)
		g.room -= 100
		if oneof := field.ContainingOneof(); oneof != nil && message.WhichOneof(oneof) != nil || !g.isSet(field) {
			continue
		}
		if !field.IsList() {
			message.Set(field, g.value(field, message.NewField(field), depth))
			continue
		}
		list := message.Mutable(field).List()
		for count := g.length(depth); count > 0 && g.room > 0; count-- {
			list.Append(g.value(field, list.NewElement(), depth))
		}
	}
}

func (g *generator) isSet(field protoreflect.FieldDescriptor) bool {
	switch field.Name() {
	case "key", "value", "name", "user", "role", "password", "ID", "TTL", "success", "peerURLs", "perm", "leader":
		return !g.isExtreme()
	case "ignore_value", "ignore_lease", "hashedPassword":
		return g.IntN(20) == 0
	}
	if field.ContainingOneof() != nil {
		return !g.isExtreme()
	}
	return g.IntN(3) == 0
}

func (g *generator) length(depth int) int {
	if g.isExtreme() {
		return pick(g, 0, 20, 127, 128, 129, 4097)
	}
	if depth > 4 {
		return 0
	}
	return pick(g, 1, 1, 2, 3)
}

func (g *generator) value(field protoreflect.FieldDescriptor, empty protoreflect.Value, depth int) protoreflect.Value {
	name := string(field.Name())
	switch field.Kind() {
	case protoreflect.MessageKind:
		g.fill(empty.Message(), depth+1)
		return empty
	case protoreflect.BoolKind:
		return protoreflect.ValueOf(true)
	case protoreflect.EnumKind:
		return protoreflect.ValueOfEnum(g.enum(field.Enum().Values()))
	case protoreflect.Int64Kind:
		return protoreflect.ValueOf(g.number(name))
	case protoreflect.Uint64Kind:
		return protoreflect.ValueOf(pick(g, pick(g, g.world.members...), uint64(g.number(name))))
	case protoreflect.BytesKind:
		return protoreflect.ValueOf([]byte(g.bytes(name)))
	case protoreflect.StringKind:
		return protoreflect.ValueOf(g.text(name))
	}
	panic(fmt.Sprintf("the fuzzer has no values for %s, of kind %v", field.FullName(), field.Kind()))
}

func (g *generator) enum(values protoreflect.EnumValueDescriptors) protoreflect.EnumNumber {
	if g.isExtreme() {
		return pick(g, protoreflect.EnumNumber(values.Len()), -1, 256, math.MaxInt32, math.MinInt32)
	}
	return values.Get(g.IntN(values.Len())).Number()
}

func (g *generator) number(name string) int64 {
	switch {
	case g.isExtreme():
		// Probe for overflows. etcd's maximum TTL is 9e9 seconds, and servers multiply seconds by
		// 1e3 or 1e9.
		limit := pick[int64](g, 0, math.MaxInt64, math.MinInt64, 1<<31, 1<<32, 1<<53, 9e9, math.MaxInt64/1000, math.MaxInt64/1_000_000_000)
		return limit + pick[int64](g, -1, 0, 0, 1)
	case strings.Contains(name, "rev"):
		return g.world.revision.Load() - pick[int64](g, -1, 0, 1, 2, 10, 100, 1000)
	case name == "TTL":
		return pick[int64](g, 1, 2, 5, 60)
	}
	return 1 + g.Int64N(5)
}

func (g *generator) bytes(name string) string {
	switch {
	case g.isExtreme():
		return g.long(pick(g, "a", "\x00", "\xff"))
	case g.isExtreme():
		return pick(g, "", "\x00", "\x00\x00", "\xff", "\xff\xff", "a\x00", "a\xff", "/")
	case name == "range_end":
		return pick(g, "\x00", "a", "a0", "b", "b/5", "c0")
	}
	return pick(g, "a", "b", "c") + pick(g, "", fmt.Sprint("/", g.IntN(10)), fmt.Sprint("/", g.IntN(1000)))
}

// text returns a value for a string field. It never returns the fuzzer's own user name or a
// member's address.
func (g *generator) text(name string) string {
	switch {
	case g.isExtreme():
		return g.long("a")
	case g.isExtreme():
		return pick(g, "", " ", "\x00", "a\r\nb", "../..", "%s{}\"\\", "ü🍺\u202e", "http://", "http://[::]:0", "http://a:99999")
	case name == "peerURLs":
		return fmt.Sprint("https://127.0.0.1:", 1+g.IntN(5))
	}
	return pick(g, "root", "alice", "bob", "")
}

// long repeats a byte until the length is close to one of the servers' size limits.
func (g *generator) long(one string) string {
	size := pick(g, 128, 256, 4096, 4096, 64<<10, 1<<20, 3<<19-100, 3<<19, 2<<20, 4<<20) + g.IntN(3) - 1
	size = max(0, min(size, g.room))
	g.room -= size
	return strings.Repeat(one, size)
}

func (g *generator) isExtreme() bool {
	return g.Float64() < g.extremeShare
}

func pick[T any](g *generator, choices ...T) T {
	return choices[g.IntN(len(choices))]
}
