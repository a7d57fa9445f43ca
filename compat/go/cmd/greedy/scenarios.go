package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A kind decides how a scenario runs, and which targets apply.
type kind string

const (
	heavy     kind = "heavy"     // a legitimate load, which must finish without errors
	frozen    kind = "frozen"    // a load whose process is stopped once it has connected
	cost      kind = "cost"      // a measurement on an otherwise idle cluster
	user      kind = "user"      // a hostile load with credentials
	anonymous kind = "anonymous" // a hostile load without credentials
)

type scenario struct {
	kind    kind
	name    string
	keys    int           // the number of keys of 2 KB that exist at the start
	load    func(*greedy) // runs in the child process; a hostile load only starts goroutines
	measure func(*trial, context.Context) error
	isSmall bool // each server has 256 MiB instead of 1 GiB
}

func (s scenario) isHostile() bool {
	return s.kind == user || s.kind == anonymous
}

func scenarios() []scenario {
	all := slices.Concat([]scenario{
		{kind: heavy, name: "lists", keys: 150, load: listsBesideStreams},
		{kind: heavy, name: "puts", load: burstOfPuts},
		{kind: heavy, name: "streams", load: callsBesideStreams},
		{kind: heavy, name: "connections", load: manyConnections},
		{kind: frozen, name: "watchers", keys: 50, load: func(g *greedy) { g.watch(250, g.connect) }},
		{kind: frozen, name: "uploads", keys: 50, load: beginUploads},
		{kind: frozen, name: "idle", keys: 50, load: idleConnections},
		{kind: cost, name: "distant-put", measure: (*trial).distantPuts},
		{kind: cost, name: "renewals", measure: (*trial).renewals},
	}, hostile(user, []scenario{
		{name: "puts", load: together(flood(1000, smallPut), flood(200, largePut))},
		{name: "reads", keys: 20_000, load: together(flood(1000, get), flood(30, list))},
		{name: "unread-lists", keys: 20_000, load: leaveListsUnread},
		{name: "watchers", keys: 20_000, load: floodStreams(30, 100, watchHistory)},
		{name: "compares", keys: 20_000, load: together(flood(16, compares()), flood(16, compares(putOperation)))},
		{name: "renewals", load: together(grantLease, floodStreams(100, 1<<30, renew))},
		{name: "cancelled", keys: 20_000, load: cancelAtOnce},
		{name: "uploads", load: almostFinishUploads},
	}), hostile(anonymous, []scenario{
		{name: "calls", load: together(flood(200, wrongLogin), flood(200, largePut), floodStreams(1000, 100, watchKey))},
		{name: "uploads", load: almostFinishUploads},
		{name: "connections", load: holdConnections},
	}))
	for at, s := range all {
		all[at].name = string(s.kind) + "/" + s.name
	}
	return all
}

// hostile runs each load alone at 256 MiB, and then all of them at once at 1 GiB.
func hostile(k kind, parts []scenario) []scenario {
	all := scenario{kind: k, name: "all", load: together()}
	for at, part := range parts {
		parts[at].kind, parts[at].isSmall = k, true
		all.keys, all.load = max(all.keys, part.keys), together(all.load, part.load)
	}
	return append(parts, all)
}

const dataPrefix, watchedKey = "data/", "config"

var (
	// noise provides values that do not compress.
	noise      = string(must(io.ReadAll(io.LimitReader(rand.Reader, 1_400_000))))
	first, end = []byte(dataPrefix), []byte(clientv3.GetPrefixRangeEnd(dataPrefix))

	smallPut     = put("greedy", 100)
	largePut     = put("greedy", len(noise))
	putOperation = &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("greedy")}}}
	get          = encode(pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: []byte(dataPrefix + "0")})
	list         = encode(pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: first, RangeEnd: end})
	grant        = encode(pb.Lease_LeaseGrant_FullMethodName, &pb.LeaseGrantRequest{ID: 7, TTL: 3600})
	renew        = encode(pb.Lease_LeaseKeepAlive_FullMethodName, &pb.LeaseKeepAliveRequest{ID: 7})
	wrongLogin   = encode(pb.Auth_Authenticate_FullMethodName, &pb.AuthenticateRequest{Name: "root", Password: "wrong"})
	watchKey     = watch(&pb.WatchCreateRequest{Key: []byte(watchedKey)})
	watchHistory = watch(&pb.WatchCreateRequest{Key: first, RangeEnd: end, StartRevision: 2})
	progress     = encode(pb.Watch_Watch_FullMethodName, &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{}})
)

func put(key string, size int) request {
	return encode(pb.KV_Put_FullMethodName, &pb.PutRequest{Key: []byte(key), Value: []byte(noise[:size])})
}

func watch(create *pb.WatchCreateRequest) request {
	return encode(pb.Watch_Watch_FullMethodName, &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
}

// compares returns a transaction with the maximum number of comparisons that etcd allows. Each
// comparison covers all keys, and succeeds.
func compares(success ...*pb.RequestOp) request {
	exists := &pb.Compare{Key: first, RangeEnd: end, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{}}
	return encode(pb.KV_Txn_FullMethodName, &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{exists}, 128), Success: success})
}

func fill(ctx context.Context, client *clientv3.Client, keys int) error {
	puts := make([]clientv3.Op, keys)
	for n := range puts {
		puts[n] = clientv3.OpPut(fmt.Sprint(dataPrefix, n), noise[n*2000%len(noise):][:2000])
	}
	for batch := range slices.Chunk(puts, 128) {
		if _, err := client.Txn(ctx).Then(batch...).Commit(); err != nil {
			return err
		}
	}
	return nil
}

func grantLease(g *greedy) {
	g.count(g.connect().call(grant))
}

// listsBesideStreams starts 1,500 lists at once, on a connection that keeps using a watch stream
// and a renewal stream. Both streams must still respond after the last list.
func listsBesideStreams(g *greedy) {
	grantLease(g)
	c := g.connect()
	listing, finish := context.WithCancel(g.ctx)
	start := make(chan struct{})
	go func() {
		defer finish()
		_, _ = <-start, <-start
		g.each(1500, 1500, func(int) error { return c.call(list) })
	}()
	openings, repeated := []request{watchKey, renew}, []request{progress, renew}
	g.each(2, 2, func(n int) error {
		stream, err := c.open(openings[n])
		if err == nil {
			err = stream.RecvMsg(nil)
		}
		start <- struct{}{}
		for isLast := false; err == nil && !isLast; time.Sleep(100 * time.Millisecond) {
			isLast = listing.Err() != nil
			// If the stream has ended, RecvMsg returns the reason.
			stream.SendMsg(repeated[n])
			err = stream.RecvMsg(nil)
		}
		return err
	})
	<-listing.Done()
}

func burstOfPuts(g *greedy) {
	c := g.connect()
	g.each(1600, 1600, func(n int) error { return c.call(put(fmt.Sprint("import/", n), 100_000)) })
}

// callsBesideStreams fails if long-lived streams use up the stream limit of a connection.
func callsBesideStreams(g *greedy) {
	c := g.connect()
	streams := g.watch(5000, func() connection { return c })
	g.each(1000, 100, func(n int) error { return c.call([]request{smallPut, get}[n%2]) })
	g.notify(c, streams)
}

func manyConnections(g *greedy) {
	g.notify(g.connect(), g.watch(*connections, g.connect))
}

func beginUploads(g *greedy) {
	g.each(12, 12, func(int) error { return g.stall(1000) })
}

func idleConnections(g *greedy) {
	g.each(4000, 1, func(int) error {
		socket, err := net.Dial("tcp", g.Address)
		if err == nil {
			// Keep a reference, or the garbage collector would close the socket.
			context.AfterFunc(g.ctx, func() { socket.Close() })
		}
		return err
	})
}

func together(loads ...func(*greedy)) func(*greedy) {
	return func(g *greedy) {
		for _, load := range loads {
			go load(g)
		}
	}
}

// flood keeps `parallel` calls in progress on one connection.
func flood(parallel int, r request) func(*greedy) {
	return func(g *greedy) {
		c := g.connect()
		g.repeat(parallel, func() error { return c.call(r) })
	}
}

// floodStreams keeps `parallel` streams open, and sends the request `times` times on each.
func floodStreams(parallel, times int, r request) func(*greedy) {
	return func(g *greedy) {
		c := g.connect()
		g.repeat(parallel, func() error {
			stream, err := c.open(r)
			if err != nil {
				return err
			}
			go func() {
				for sent := 1; sent < times && stream.SendMsg(r) == nil; sent++ {
				}
			}()
			for ; err == nil; err = stream.RecvMsg(nil) {
				g.count(nil)
			}
			return err
		})
	}
}

func leaveListsUnread(g *greedy) {
	for range 20 {
		c := g.connect()
		go g.each(100, 1, func(int) error {
			_, err := c.open(list)
			return err
		})
	}
}

func cancelAtOnce(g *greedy) {
	c := g.connect()
	for _, r := range []request{smallPut, list} {
		g.repeat(50, func() error {
			ctx, cancel := context.WithCancel(c.ctx)
			defer cancel()
			_, err := connection{c.ClientConn, ctx}.open(r)
			// Wait before canceling, or gRPC would drop the request before it is sent.
			time.Sleep(time.Millisecond)
			return err
		})
	}
}

// almostFinishUploads offers 1.1 GB of requests that each lack their last byte.
func almostFinishUploads(g *greedy) {
	go g.each(800, 800, func(int) error { return g.stall(len(largePut.body) - 1) })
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
