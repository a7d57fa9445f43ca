package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/emptypb"
)

// responseTimeout is how long the client waits for a response. It is longer than the request
// timeouts of both servers.
const responseTimeout = 20 * time.Second

// A client sends calls to one member, as either gRPC or JSON. It is closed when the context that it
// was created with is canceled.
type client interface {
	send(ctx context.Context, call call) stream
}

// A stream returns the next response to a call as JSON, or the error that terminated the call.
type stream func() (string, error)

func failed(err error) stream {
	return func() (string, error) { return "", err }
}

// withTimeout runs wait, and cancels the call if wait does not return within responseTimeout.
func withTimeout[T any](cancel context.CancelFunc, wait func() (T, error)) (T, error) {
	timer := time.AfterFunc(responseTimeout, cancel)
	result, err := wait()
	if !timer.Stop() {
		err = errors.New("no response")
	}
	return result, err
}

func compact(text []byte) (string, error) {
	var compacted bytes.Buffer
	err := json.Compact(&compacted, text)
	return compacted.String(), err
}

// A grpcClient uses the connection of etcd's Go client, so that client's retry policy applies.
type grpcClient struct{ *clientv3.Client }

// sendsKey is the context key of a counter of how many times a call was sent.
type sendsKey struct{}

func newGRPCClient(ctx context.Context, url string, config *tls.Config) (client, error) {
	// This interceptor runs inside the etcd client's retry interceptor, so it runs once per
	// attempt.
	count := func(ctx context.Context, method string, request, response any, connection *grpc.ClientConn,
		invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if sends, ok := ctx.Value(sendsKey{}).(*int); ok {
			*sends++
		}
		return invoke(ctx, method, request, response, connection, options...)
	}
	etcdClient, err := clientv3.New(clientv3.Config{
		Endpoints: []string{url}, TLS: config, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{
			grpc.WithChainUnaryInterceptor(count), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1 << 30)),
		},
	})
	if err == nil {
		context.AfterFunc(ctx, func() { etcdClient.Close() })
	}
	return grpcClient{etcdClient}, err
}

func (c grpcClient) send(ctx context.Context, call call) stream {
	requests, response := messagesOf(call)
	ctx = metadata.AppendToOutgoingContext(ctx, call.headers...)
	if call.token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", call.token)
	}
	sends := 0
	ctx, cancel := context.WithCancel(context.WithValue(ctx, sendsKey{}, &sends))
	receive := func() error { return c.ActiveConnection().Invoke(ctx, call.path, requests[0], response) }
	if call.isStream() {
		receive = c.open(ctx, call, requests, response)
	}
	return func() (string, error) {
		text, err := withTimeout(cancel, func() (string, error) { return textOf(response, receive()) })
		if sends > 1 {
			return "", fmt.Errorf("sent %d times: %s %v", sends, text, err)
		}
		return text, err
	}
}

// open starts a stream, and returns the function that reads the next response.
func (c grpcClient) open(ctx context.Context, call call, requests []proto.Message, response proto.Message) func() error {
	kind := &grpc.StreamDesc{ServerStreams: true, ClientStreams: call.method.IsStreamingClient()}
	stream, err := c.ActiveConnection().NewStream(ctx, kind, call.path)
	if err != nil {
		return func() error { return err }
	}
	for _, request := range requests {
		// Ignore the error, because RecvMsg returns the status of a failed stream.
		_ = stream.SendMsg(request)
	}
	return func() error { return stream.RecvMsg(response) }
}

// messagesOf returns the requests of a call, and an empty response.
func messagesOf(call call) (requests []proto.Message, response proto.Message) {
	if call.method == nil {
		request := &emptypb.Empty{}
		request.ProtoReflect().SetUnknown([]byte(call.body))
		return []proto.Message{request}, &emptypb.Empty{}
	}
	for values := json.NewDecoder(strings.NewReader(call.body)); len(requests) == 0 || values.More(); {
		var value json.RawMessage
		request := dynamicpb.NewMessage(call.method.Input())
		if err := cmp.Or(values.Decode(&value), protojson.Unmarshal(value, request)); err != nil {
			// Panic, because a returned error would be identical for both servers, and the step
			// would pass.
			panic(fmt.Sprintf("a script has an invalid request for %s: %v", call.path, err))
		}
		requests = append(requests, request)
	}
	return requests, dynamicpb.NewMessage(call.method.Output())
}

func textOf(response proto.Message, err error) (string, error) {
	if err != nil {
		return "", fmt.Errorf("%s: %s", status.Code(err), status.Convert(err).Message())
	}
	text, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(response)
	if err != nil {
		return "", err
	}
	return compact(text)
}

// A jsonClient uses the JSON gateway, over HTTP/1.1 or HTTP/2.
type jsonClient struct {
	url       string
	transport *http.Transport
}

func newJSONClient(url string, config *tls.Config, isHTTP2 bool) client {
	var protocols http.Protocols
	protocols.SetHTTP1(!isHTTP2)
	protocols.SetHTTP2(isHTTP2)
	return jsonClient{url, &http.Transport{TLSClientConfig: config, DisableKeepAlives: true, Protocols: &protocols}}
}

func (c jsonClient) send(ctx context.Context, call call) stream {
	method := http.MethodPost
	if call.body == "" {
		method = http.MethodGet
	}
	request, err := http.NewRequest(method, c.url+call.jsonPath(), strings.NewReader(call.body))
	if err != nil {
		return failed(err)
	}
	for at := 0; at < len(call.headers); at += 2 {
		if name, value := call.headers[at], call.headers[at+1]; name == ":method" {
			request.Method = value
		} else {
			request.Header.Set(name, value)
		}
	}
	if call.token != "" {
		request.Header.Set("Authorization", call.token)
	}
	ctx, cancel := context.WithCancel(ctx)
	response, err := withTimeout(cancel, func() (*http.Response, error) {
		return c.transport.RoundTrip(request.WithContext(ctx))
	})
	if err != nil {
		return failed(err)
	}
	values := json.NewDecoder(response.Body)
	return func() (string, error) {
		return withTimeout(cancel, func() (string, error) { return readJSON(values, response.StatusCode) })
	}
}

// A jsonError is an error response from the JSON gateway. In a stream, it is nested in the "error"
// field.
type jsonError struct {
	Code    codes.Code
	Message string
}

func readJSON(values *json.Decoder, httpStatus int) (string, error) {
	var value json.RawMessage
	if err := values.Decode(&value); err != nil {
		text, _ := io.ReadAll(values.Buffered())
		return "", fmt.Errorf("HTTP %d, no JSON: %s", httpStatus, bytes.TrimSpace(text))
	}
	var ofCall jsonError
	var ofStream struct{ Error jsonError }
	switch {
	case json.Unmarshal(value, &ofCall) == nil && ofCall.Message != "":
		return "", fmt.Errorf("HTTP %d, %s: %s", httpStatus, ofCall.Code, ofCall.Message)
	case json.Unmarshal(value, &ofStream) == nil && ofStream.Error.Message != "":
		return "", fmt.Errorf("HTTP %d, in the stream, %s: %s", httpStatus, ofStream.Error.Code, ofStream.Error.Message)
	}
	text, err := compact(value)
	if err == nil && httpStatus != http.StatusOK {
		return "", fmt.Errorf("HTTP %d, %s", httpStatus, text)
	}
	return text, err
}
