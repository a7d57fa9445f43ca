package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"
)

// A scenario describes one kind of greedy client, and the data that it needs.
type scenario struct {
	name       string
	prepare    func(context.Context, *clientv3.Client) error
	start      func(*greedy) // runs in the greedy client's process, and must not block
	isStranger bool          // authentication is enabled, and the greedy client has no credentials
	hasLeases  bool          // lease renewal and expiry are also checked
}

const (
	methodPut   = pb.KV_Put_FullMethodName
	methodRange = pb.KV_Range_FullMethodName
	methodTxn   = pb.KV_Txn_FullMethodName
	floodLease  = 7
)

var (
	// The range of all prepared keys.
	first, end = []byte("data/"), []byte("data0")
	list       = &pb.RangeRequest{Key: first, RangeEnd: end}

	smallPuts = calls(1000, methodPut, putOf(100))
	largePuts = calls(64, methodPut, putOf(1_000_000))

	fortyMegabytes = fill(40, 100, 10_000)
	manyKeys       = fill(200, 100, 10)
)

var scenarios = []scenario{
	{name: "puts", start: smallPuts},
	{name: "large-puts", start: largePuts},
	{name: "gets", prepare: fill(1, 1, 1000), start: calls(1000, methodRange, &pb.RangeRequest{Key: []byte("data/0/0")})},
	{name: "lists", prepare: fortyMegabytes, start: calls(30, methodRange, list)},
	{name: "unread-lists", prepare: fortyMegabytes, start: leaveListsUnread},
	{name: "watchers", prepare: fill(20_000, 1, 200), start: watchHistory},
	{name: "reading-compares", prepare: manyKeys, start: calls(16, methodTxn, compares())},
	{name: "writing-compares", prepare: manyKeys, start: calls(16, methodTxn, compares(putOf(100)))},
	{name: "keep-alives", prepare: grantFloodLease, start: floodKeepAlives},
	{name: "cancelled", prepare: manyKeys, start: cancelAtOnce},
	{name: "stranger", start: holdConnections, isStranger: true},
	{name: "leases-puts", start: smallPuts, hasLeases: true},
	{name: "leases-large-puts", start: largePuts, hasLeases: true},
}

func putOf(size int) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte("greedy"), Value: make([]byte, size)}
}

// compares returns a transaction with the maximum number of comparisons that etcd allows. Each
// comparison covers all keys, and succeeds.
func compares(puts ...*pb.PutRequest) *pb.TxnRequest {
	exists := &pb.Compare{Key: first, RangeEnd: end, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{}}
	txn := &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{exists}, 128)}
	for _, put := range puts {
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
	}
	return txn
}

// fill returns a function that writes `revisions` transactions, each with `keys` new keys whose
// values have `size` bytes.
func fill(revisions, keys, size int) func(context.Context, *clientv3.Client) error {
	return func(ctx context.Context, client *clientv3.Client) error {
		// Limit the concurrency of large writes. They would leave freed memory in the servers,
		// which would hide later growth.
		errs, value := make([]error, max(1, 32/keys)), strings.Repeat("v", size)
		var group sync.WaitGroup
		for writer := range errs {
			group.Go(func() {
				for revision := writer; revision < revisions && errs[writer] == nil; revision += len(errs) {
					puts := make([]clientv3.Op, keys)
					for key := range puts {
						puts[key] = clientv3.OpPut(fmt.Sprintf("data/%d/%d", revision, key), value)
					}
					_, errs[writer] = client.Txn(ctx).Then(puts...).Commit()
				}
			})
		}
		group.Wait()
		return errors.Join(errs...)
	}
}

func calls(parallel int, method string, request proto.Message) func(*greedy) {
	return func(g *greedy) {
		encoded := encode(request)
		g.repeat(parallel, func() error { return g.connection.Invoke(context.Background(), method, encoded, nil) })
	}
}

func leaveListsUnread(g *greedy) {
	for range 100 {
		go func() {
			_, err := g.open(context.Background(), methodRange, false, encode(list))
			g.count(err)
		}()
	}
}

func cancelAtOnce(g *greedy) {
	for method, request := range map[string][]byte{methodPut: encode(putOf(1000)), methodRange: encode(list)} {
		g.repeat(50, func() error {
			ctx, cancel := context.WithCancel(context.Background())
			defer cancel()
			_, err := g.open(ctx, method, false, request)
			// Wait before canceling, or gRPC would drop the request before it is sent.
			time.Sleep(time.Millisecond)
			return err
		})
	}
}

// streams keeps `parallel` streams open, sends the request `times` times on each, and counts the
// responses.
func (g *greedy) streams(parallel int, method string, request []byte, times int) {
	g.repeat(parallel, func() error {
		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()
		stream, err := g.open(ctx, method, true, request)
		if err != nil {
			return err
		}
		go func() {
			for sent := 1; sent < times && stream.SendMsg(request) == nil; sent++ {
			}
		}()
		for err == nil {
			if err = stream.RecvMsg(nil); err == nil {
				g.done.Add(1)
			}
		}
		return err
	})
}

func watchHistory(g *greedy) {
	create := &pb.WatchCreateRequest{Key: first, RangeEnd: end, StartRevision: 2}
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	g.streams(30, pb.Watch_Watch_FullMethodName, encode(request), 100)
}

func grantFloodLease(ctx context.Context, client *clientv3.Client) error {
	_, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: floodLease, TTL: 3600})
	return err
}

func floodKeepAlives(g *greedy) {
	g.streams(100, pb.Lease_LeaseKeepAlive_FullMethodName, encode(&pb.LeaseKeepAliveRequest{ID: floodLease}), 1<<30)
}

// holdConnections keeps connections open without ever completing a request. It replaces any
// connection that the server closes.
func holdConnections(g *greedy) {
	const (
		http2Start = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + "\x00\x00\x00\x04\x00\x00\x00\x00\x00"
		// A HEADERS frame without END_HEADERS. It contains the first 8 KiB of a 12 KiB header
		// value.
		http2Headers = "\x00\x20\x06\x01\x00\x00\x00\x00\x01" + "\x00\x01x\x7f\x81\x5f"
	)
	padding := strings.Repeat("x", 8<<10)
	g.repeat(300, func() error { return g.hold("http/1.1", "POST /v3/kv/put HTTP/1.1\r\nX: "+padding) })
	g.repeat(300, func() error { return g.hold("h2", http2Start+http2Headers+padding) })
	g.repeat(3000, func() error { return g.hold("", "") })
}

// hold opens a connection, sends text over TLS, and waits until the server closes the connection.
// If protocol is empty, it sends nothing, not even a TLS handshake.
func (g *greedy) hold(protocol, text string) error {
	defer time.Sleep(100 * time.Millisecond)
	connection, err := net.Dial("tcp", g.address)
	if err != nil {
		return err
	}
	defer connection.Close()
	g.done.Add(1)
	if protocol != "" {
		connection = tls.Client(connection, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{protocol}})
		if _, err := io.WriteString(connection, text); err != nil {
			return err
		}
	}
	_, err = io.Copy(io.Discard, connection)
	return cmp.Or(err, io.EOF)
}
