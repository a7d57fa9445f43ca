package main

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"regexp"
	"strings"

	_ "go.etcd.io/etcd/api/v3/etcdserverpb"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/genproto/googleapis/api/annotations"
	_ "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// A call is a request that can be sent as gRPC or as JSON.
type call struct {
	// method is nil if the script specifies a raw path. The body is then sent unchanged.
	method  protoreflect.MethodDescriptor
	path    string
	body    string
	token   string
	headers []string
}

// These patterns match the fields of type bytes. Scripts write them as plain text, but JSON
// requires base64. The "name" field has that type only in the Lock and Election services.
var (
	bytesFields    = regexp.MustCompile(`"(key|range_end|rangeEnd|value)":"[^"]*"`)
	bytesWithNames = regexp.MustCompile(`"(key|name|value)":"[^"]*"`)
)

// parseCall parses a script line of the form `SERVICE/METHOD JSON...` or `/PATH BODY`.
func parseCall(line string) (call, error) {
	name, body, _ := strings.Cut(expand(line), " ")
	if strings.HasPrefix(name, "/") {
		return call{path: name, body: body}, nil
	}
	fields := bytesFields
	if strings.HasPrefix(name, "Lock/") || strings.HasPrefix(name, "Election/") {
		fields = bytesWithNames
	}
	for _, module := range []string{"etcdserverpb.", "v3lockpb.", "v3electionpb.", "grpc.health.v1."} {
		fullName := protoreflect.FullName(module + strings.Replace(name, "/", ".", 1))
		found, _ := protoregistry.GlobalFiles.FindDescriptorByName(fullName)
		if method, ok := found.(protoreflect.MethodDescriptor); ok {
			return call{method: method, path: "/" + module + name, body: fields.ReplaceAllStringFunc(body, encodeField)}, nil
		}
	}
	return call{}, fmt.Errorf("etcd has no method %s", name)
}

func encodeField(field string) string {
	name, value, _ := strings.Cut(field, ":")
	var text string
	if json.Unmarshal([]byte(value), &text) != nil {
		return field
	}
	return name + `:"` + base64.StdEncoding.EncodeToString([]byte(text)) + `"`
}

func (c call) isStream() bool {
	return c.method != nil && c.method.IsStreamingServer()
}

// jsonPath returns the path of the call in etcd's JSON gateway.
func (c call) jsonPath() string {
	if c.method == nil {
		return c.path
	}
	return proto.GetExtension(c.method.Options(), annotations.E_Http).(*annotations.HttpRule).GetPost()
}
