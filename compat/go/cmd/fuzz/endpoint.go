package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net/http"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// An endpoint sends calls to one member, as gRPC or JSON. Its send methods return the name of the
// status code, or an error if the server sent no status.
type endpoint struct {
	url          string
	grpc         *clientv3.Client
	http1, http2 *http.Transport
}

func newEndpoint(config clientv3.Config) (*endpoint, error) {
	config.DialOptions = append(config.DialOptions, grpc.WithStatsHandler(statusSpy{}))
	client, err := clientv3.New(config)
	return &endpoint{
		url:   config.Endpoints[0],
		grpc:  client,
		http1: &http.Transport{TLSClientConfig: config.TLS.Clone(), DisableKeepAlives: true},
		http2: &http.Transport{TLSClientConfig: config.TLS.Clone(), ForceAttemptHTTP2: true},
	}, err
}

func (e *endpoint) close() {
	e.grpc.Close()
	e.http2.CloseIdleConnections()
}

func (e *endpoint) sendGRPC(ctx context.Context, call call) (string, error) {
	var hasStatus atomic.Bool
	ctx, cancel := context.WithCancel(context.WithValue(ctx, statusSpy{}, &hasStatus))
	defer cancel()
	kind := &grpc.StreamDesc{ServerStreams: call.method.IsStreamingServer(), ClientStreams: call.method.IsStreamingClient()}
	path := fmt.Sprintf("/%s/%s", call.method.Parent().FullName(), call.method.Name())
	stream, err := e.grpc.ActiveConnection().NewStream(ctx, kind, path, grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		return "", err
	}
	// Send in the background, because a server may stop reading requests until the client reads its
	// responses.
	go func() {
		for _, request := range call.requests {
			// Ignore the error, because RecvMsg returns the status of a failed stream.
			_ = stream.SendMsg(request)
		}
		_ = stream.CloseSend()
	}()
	err = call.readAll(ctx, cancel, func() error { return stream.RecvMsg(newMessage(call.method.Output())) })
	if err != nil && !hasStatus.Load() {
		return "", err
	}
	return status.Code(err).String(), nil
}

// readAll reads responses until the call finishes. It cancels an endless call shortly after the
// first response.
func (c call) readAll(ctx context.Context, cancel func(), read func() error) error {
	err := read()
	listens := err == nil && c.isEndless()
	if listens {
		defer time.AfterFunc(listenTime, cancel).Stop()
	}
	for err == nil {
		err = read()
	}
	if err == io.EOF || listens && ctx.Err() != nil {
		return nil
	}
	return err
}

// statusSpy records whether a call's status came from the server. The gRPC client generates a
// status itself when a stream or connection breaks.
type statusSpy struct{}

func (statusSpy) HandleRPC(ctx context.Context, event stats.RPCStats) {
	if _, ok := event.(*stats.InTrailer); ok {
		ctx.Value(statusSpy{}).(*atomic.Bool).Store(true)
	}
}
func (statusSpy) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (statusSpy) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (statusSpy) HandleConn(context.Context, stats.ConnStats)                       {}

// jsonPath returns the path of the call in etcd's JSON gateway, if it has one.
func (c call) jsonPath() string {
	return proto.GetExtension(c.method.Options(), annotations.E_Http).(*annotations.HttpRule).GetPost()
}

func (e *endpoint) sendJSON(ctx context.Context, call call) (string, error) {
	var body []byte
	for _, request := range call.requests {
		text, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(request)
		if err != nil {
			return "", err
		}
		body = append(append(body, text...), '\n')
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, e.url+call.jsonPath(), bytes.NewReader(body))
	if err != nil {
		return "", err
	}
	// Use HTTP/2 for large requests. With HTTP/1.1, an early rejection can be lost when the server
	// closes the connection.
	transport := e.http2
	if len(body) < 2000 {
		transport = e.http1
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	values, code := json.NewDecoder(response.Body), codes.OK
	err = call.readAll(ctx, cancel, func() (err error) {
		if code, err = readCode(values); code != codes.OK {
			return io.EOF
		}
		return err
	})
	if err != nil || code == codes.OK && response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("HTTP %d without a gRPC status: %v", response.StatusCode, err)
	}
	return code.String(), nil
}

// readCode reads one response and returns its status code. In a stream, the status is nested in the
// "error" field.
func readCode(values *json.Decoder) (codes.Code, error) {
	var response struct {
		Code  codes.Code
		Error json.RawMessage
	}
	err := values.Decode(&response)
	if err == nil && bytes.HasPrefix(response.Error, []byte("{")) {
		return readCode(json.NewDecoder(bytes.NewReader(response.Error)))
	}
	return response.Code, err
}
