package main

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// greedy creates a load. It uses gRPC directly, because etcd's client hides errors by retrying.
type greedy struct {
	job
	counter
	ctx context.Context
}

// A connection is a gRPC connection, with the context of its calls.
type connection struct {
	*grpc.ClientConn
	ctx context.Context
}

func (g *greedy) connect() connection {
	security, ctx := insecure.NewCredentials(), g.ctx
	if g.HasTLS {
		security = credentials.NewTLS(&tls.Config{InsecureSkipVerify: true})
	}
	if g.Token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", g.Token)
	}
	// Only hostile loads use TLS. They wait for a closed connection to return, instead of spinning.
	options := grpc.WithDefaultCallOptions(grpc.WaitForReady(g.HasTLS), grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.ForceCodecV2(cheapCodec{}))
	return connection{must(grpc.NewClient(g.Address, grpc.WithTransportCredentials(security), grpc.WithNoProxy(), options)), ctx}
}

// A request is an encoded message for a method.
type request struct {
	method string
	body   []byte
}

func encode(method string, message proto.Message) request {
	return request{method, must(proto.Marshal(message))}
}

func (c connection) call(r request) error {
	return c.Invoke(c.ctx, r.method, r, nil)
}

// open starts a call, and sends its first request.
func (c connection) open(r request) (grpc.ClientStream, error) {
	isStream := r.method == pb.Watch_Watch_FullMethodName || r.method == pb.Lease_LeaseKeepAlive_FullMethodName
	stream, err := c.NewStream(c.ctx, &grpc.StreamDesc{ClientStreams: isStream, ServerStreams: isStream}, r.method)
	if err != nil {
		return nil, err
	}
	return stream, stream.SendMsg(r)
}

// watch opens `count` streams with one watcher each, and returns those that the server accepted.
func (g *greedy) watch(count int, connect func() connection) chan grpc.ClientStream {
	streams := make(chan grpc.ClientStream, count)
	g.each(count, 100, func(int) error {
		stream, err := connect().open(watchKey)
		if err == nil {
			err = receiveEvents(stream, 0)
		}
		if err == nil {
			streams <- stream
		}
		return err
	})
	return streams
}

// notify changes the watched key, and waits until each stream has received the event.
func (g *greedy) notify(c connection, streams chan grpc.ClientStream) {
	err := c.call(put(watchedKey, 100))
	if g.count(err); err == nil {
		g.each(len(streams), 1, func(int) error { return receiveEvents(<-streams, 1) })
	}
}

func receiveEvents(stream grpc.ClientStream, count int) error {
	var response pb.WatchResponse
	err := stream.RecvMsg(&response)
	if err == nil && (response.Canceled || len(response.Events) != count) {
		return fmt.Errorf("a watcher expected %d events, and got: %v", count, &response)
	}
	return err
}

// stall starts a put of 1.4 MB on a new connection, and sends only `sent` bytes of it.
func (g *greedy) stall(sent int) error {
	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, Protocols: new(http.Protocols)}
	transport.Protocols.SetHTTP2(true)
	transport.Protocols.SetUnencryptedHTTP2(true)
	scheme := "http://"
	if g.HasTLS {
		scheme = "https://"
	}
	body, upload := io.Pipe()
	put := must(http.NewRequestWithContext(g.ctx, http.MethodPost, scheme+g.Address+pb.KV_Put_FullMethodName, body))
	put.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}}
	if g.Token != "" {
		put.Header.Set("Token", g.Token)
	}
	// If the call fails, the transport closes the pipe, which fails the writes.
	go transport.RoundTrip(put)
	_, lengthError := upload.Write(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(largePut.body))))
	_, err := upload.Write(largePut.body[:sent])
	return errors.Join(lengthError, err)
}

// hold opens a connection, sends text over TLS, and waits until the server closes the connection.
// If protocol is empty, it sends nothing, not even a TLS handshake.
func (g *greedy) hold(protocol, text string) error {
	defer time.Sleep(100 * time.Millisecond)
	socket, err := net.Dial("tcp", g.Address)
	if err != nil {
		return err
	}
	defer socket.Close()
	g.count(nil)
	if protocol != "" {
		socket = tls.Client(socket, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{protocol}})
		if _, err := io.WriteString(socket, text); err != nil {
			return err
		}
	}
	_, err = io.Copy(io.Discard, socket)
	return errors.Join(errors.New("the server closed the connection"), err)
}

// cheapCodec sends encoded requests, and decodes a response only if the caller wants it. This
// leaves most of the CPU time to the servers.
type cheapCodec struct{}

func (cheapCodec) Name() string { return "proto" }

func (cheapCodec) Marshal(r any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(r.(request).body)}, nil
}

func (cheapCodec) Unmarshal(data mem.BufferSlice, response any) error {
	if response == nil {
		return nil
	}
	return proto.Unmarshal(data.Materialize(), response.(proto.Message))
}

// must is for calls that fail only if this program passes invalid arguments.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
