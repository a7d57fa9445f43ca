// This file checks client connections: idle ones, ones with many streams, compressed ones, and
// ones to a removed member.

package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/encoding/gzip"

	"raft/compat/internal/cluster"
)

// A countingClient counts how many connections it has opened to its first member.
type countingClient struct {
	*clientv3.Client
	dials atomic.Int64
}

func newCountingClient(c *cluster.Cluster, members ...*cluster.Member) (client *countingClient, err error) {
	client = &countingClient{}
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		if address == members[0].ClientAddress() {
			client.dials.Add(1)
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	config := c.Config(members...)
	config.DialOptions = append(config.DialOptions, grpc.WithContextDialer(dial))
	client.Client, err = clientv3.New(config)
	return client, err
}

// checkIdle checks that the server keeps an idle connection open. With a password, the client has
// only authenticated. With a certificate, it has sent no request at all, like the spare connections
// of kube-apiserver.
func checkIdle(s settings, c *cluster.Cluster) error {
	ctx, cancel := context.WithTimeout(context.Background(), s.idle+s.timeout)
	defer cancel()
	client, err := newCountingClient(c, c.Members[0])
	if err != nil {
		return err
	}
	defer client.Close()
	connection := client.ActiveConnection()
	connection.Connect()
	for state := connection.GetState(); state != connectivity.Ready; state = connection.GetState() {
		if !connection.WaitForStateChange(ctx, state) {
			return errors.New("the client could not connect")
		}
	}
	before := client.dials.Load()
	time.Sleep(s.idle)
	if _, err := client.Put(ctx, "idle", "over"); err != nil {
		return err
	}
	if dials := client.dials.Load() - before; dials > 0 {
		return fmt.Errorf("the client had to connect again in %v without a call (dials: %d)", s.idle, dials)
	}
	return nil
}

// checkStreams checks that a put and its watch events work on a connection with 1,000 open watch
// streams.
func checkStreams(s settings, c *cluster.Cluster) error {
	ctx, cancel := context.WithTimeout(context.Background(), s.timeout)
	defer cancel()
	client := c.Members[0].Probe()
	streams := make([]pb.Watch_WatchClient, 1000)
	for at := range streams {
		var err error
		if streams[at], err = openWatch(ctx, client, "streams"); err != nil {
			return fmt.Errorf("watch stream %d on one connection: %w", at+1, err)
		}
	}
	if _, err := client.Put(ctx, "streams", "all"); err != nil {
		return fmt.Errorf("a put beside %d streams: %w", len(streams), err)
	}
	for at, stream := range streams {
		if err := expectEvent(stream, "all"); err != nil {
			return fmt.Errorf("watch stream %d: %w", at+1, err)
		}
	}
	return nil
}

// checkGzip checks that the server accepts gzip-compressed requests, in a unary call and in a
// stream.
func checkGzip(s settings, c *cluster.Cluster) error {
	ctx, cancel := context.WithTimeout(context.Background(), s.timeout)
	defer cancel()
	client, compress := c.Members[0].Probe(), grpc.UseCompressor(gzip.Name)
	stream, err := openWatch(ctx, client, "gzip", compress)
	if err != nil {
		return fmt.Errorf("a compressed watch: %w", err)
	}
	value := strings.Repeat("beer", 100_000)
	request := &pb.PutRequest{Key: []byte("gzip"), Value: []byte(value)}
	if _, err := pb.NewKVClient(client.ActiveConnection()).Put(ctx, request, compress); err != nil {
		return fmt.Errorf("a compressed put: %w", err)
	}
	return expectEvent(stream, value)
}

// checkRemoved removes a follower from the cluster without stopping it. The follower must close its
// watches and connections, so that a client that still lists it as an endpoint keeps working.
func checkRemoved(s settings, c *cluster.Cluster) error {
	ctx, cancel := context.WithTimeout(context.Background(), s.timeout)
	defer cancel()
	leader, err := c.Leader()
	if err != nil {
		return err
	}
	members := append(cluster.Without(c.Members, leader), leader)
	client, err := newCountingClient(c, members...)
	if err != nil {
		return err
	}
	defer client.Close()
	id, err := members[0].ID(ctx)
	if err != nil {
		return err
	}
	stream, err := openWatch(ctx, members[0].Probe(), "silent")
	if err != nil {
		return err
	}
	if err := readUntilAnswerOf(ctx, client.Client, id); err != nil {
		return err
	}
	before := client.dials.Load()
	if err := remove(ctx, leader.Probe(), id); err != nil {
		return err
	}
	for err == nil {
		_, err = stream.Recv()
	}
	if deadline, _ := ctx.Deadline(); !time.Now().Before(deadline) {
		return errors.New("a watch at the removed member stays open, and gets no more events")
	}
	if !poll(ctx, func() bool { return client.dials.Load() > before }) {
		return errors.New("the removed member keeps its connections")
	}
	for range 10 * cluster.Size {
		if _, err := client.Put(ctx, "removed", "gone"); err != nil {
			return fmt.Errorf("a put of a client that still names the removed member: %w", err)
		}
	}
	return nil
}

func readUntilAnswerOf(ctx context.Context, client *clientv3.Client, id uint64) error {
	for {
		if response, err := client.Get(ctx, "any"); err != nil || response.Header.MemberId == id {
			return err
		}
	}
}

func remove(ctx context.Context, client *clientv3.Client, id uint64) (err error) {
	// etcd rejects membership changes during its first few seconds.
	poll(ctx, func() bool {
		_, err = client.MemberRemove(ctx, id)
		return !errors.Is(err, rpctypes.ErrUnhealthy)
	})
	return err
}

// openWatch opens a raw watch stream, which etcd's client neither shares between watchers nor
// reopens after a failure.
func openWatch(ctx context.Context, client *clientv3.Client, key string, options ...grpc.CallOption) (pb.Watch_WatchClient, error) {
	stream, err := pb.NewWatchClient(client.ActiveConnection()).Watch(ctx, options...)
	if err != nil {
		return nil, err
	}
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}
	// Ignore the error, because Recv returns the status of a failed stream.
	_ = stream.Send(&pb.WatchRequest{RequestUnion: create})
	response, err := stream.Recv()
	if err == nil && (!response.Created || response.Canceled) {
		err = fmt.Errorf("the watcher was not created: %v", response)
	}
	return stream, err
}

func expectEvent(stream pb.Watch_WatchClient, value string) error {
	response, err := stream.Recv()
	if err == nil && (len(response.Events) != 1 || string(response.Events[0].Kv.Value) != value) {
		err = fmt.Errorf("expected the event of the put, got %.200s", response)
	}
	return err
}

// poll waits until the condition holds. It returns false if the context is done first.
func poll(ctx context.Context, condition func() bool) bool {
	for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
		if condition() {
			return true
		}
	}
	return false
}
