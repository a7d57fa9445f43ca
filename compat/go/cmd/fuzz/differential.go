// This file runs the differential test: it sends the same requests, one at a time, to the cluster
// and to the reference etcd, and compares the responses. The requests are in steps.go.

package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"raft/compat/internal/cluster"
)

// largeTransactions are the flags that both systems get.
var largeTransactions = []string{"--max-txn-ops", "10000"}

// A pair is the cluster under test and the reference etcd, which always have the same data.
type pair struct {
	*generator
	cluster *cluster.Cluster
	down    *cluster.Member // the member that is stopped, if any
	// The client of the reference, and a client that may use any member of the cluster.
	reference, balanced *clientv3.Client

	revision, compacted int64
	marked              int64 // the revision of the last marks, see resumeWatchers
	writes              int64 // number of transactions so far
	lease               clientv3.LeaseID
	firstJob, nextJob   int
	watchers            []*watcher
	events              int // number of events that were compared
}

// compareWithEtcd runs rounds of all steps until the duration has passed.
func compareWithEtcd(options cluster.Options, seed uint64, duration time.Duration) error {
	// With these settings, a large revision fills many memtables, most reads access the disk, and a
	// member that was down often needs a snapshot.
	options.Flags = largeTransactions
	options.Variables = []string{cluster.SmallCache, "RAFT_SNAPSHOT_ENTRIES=50"}
	return cluster.With(options, func(c *cluster.Cluster) (err error) {
		p := &pair{generator: &generator{Rand: rand.New(rand.NewPCG(seed, 0))}, cluster: c, revision: 1}
		stop, err := p.startReference(filepath.Dir(c.Members[0].DataDir()))
		if err != nil {
			return err
		}
		defer stop()
		if p.balanced, err = c.Client(c.Members...); err != nil {
			return err
		}
		defer p.balanced.Close()
		err = p.runRounds(duration)
		for _, m := range c.Members {
			err = errors.Join(err, m.CheckNoPanic())
		}
		return err
	})
}

func (p *pair) startReference(dir string) (stop func(), err error) {
	program, err := cluster.Reference()
	if err != nil {
		return nil, err
	}
	const client, peer = "http://127.0.0.1:2379", "http://127.0.0.1:2380"
	line := cluster.Server{
		Program: program, IsEtcd: true, Name: "reference", DataDir: filepath.Join(dir, "reference"),
		ClientURL: client, PeerURL: peer, InitialCluster: []string{"reference=" + peer},
		Flags: append([]string{"--unsafe-no-fsync"}, largeTransactions...),
	}.Command()
	if p.reference, err = clientv3.New(clientv3.Config{Endpoints: []string{client}, Logger: zap.NewNop()}); err != nil {
		return nil, err
	}
	server := exec.Command(line[0], line[1:]...)
	if server.Stderr, err = os.Create(filepath.Join(dir, "reference.log")); err != nil {
		return nil, err
	}
	return func() {
		p.reference.Close()
		server.Process.Kill()
		server.Wait()
	}, server.Start()
}

func (p *pair) runRounds(duration time.Duration) error {
	var round []step
	for _, s := range steps {
		round = append(round, slices.Repeat([]step{s}, s.count)...)
	}
	if err := p.grantLease(); err != nil {
		return err
	}
	done := 0
	// Only whole rounds run, so that a slow machine also covers each kind of step.
	for begun := time.Now(); time.Since(begun) < duration; {
		p.Shuffle(len(round), func(a, b int) { round[a], round[b] = round[b], round[a] })
		for _, s := range round {
			done++
			if err := errors.Join(s.run(p), p.cluster.CheckAlive()); err != nil {
				return fmt.Errorf("step %d (%s), at revision %d, compacted at %d: %w", done, s.name, p.revision, p.compacted, err)
			}
		}
	}
	if err := errors.Join(p.resumeWatchers(), p.restartAll()); err != nil {
		return err
	}
	if _, err := p.cluster.CommonHash(0); err != nil {
		return err
	}
	fmt.Printf("ok: %d steps, %d revisions and %d watch events were the same as etcd's\n", done, p.revision, p.events)
	return nil
}

// running returns the members that are not stopped.
func (p *pair) running() []*cluster.Member {
	return cluster.Without(p.cluster.Members, p.down)
}

// retry repeats a request while the server is unavailable, for example during an election. It
// reports whether it sent the request more than once.
func retry(client *clientv3.Client, send request) (isRepeated bool, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), cluster.Timeout)
	defer cancel()
	for ; ; isRepeated = true {
		err := send(ctx, client)
		code := status.Code(err)
		if known := (rpctypes.EtcdError{}); errors.As(err, &known) {
			code = known.Code()
		}
		if code != codes.Unavailable && code != codes.DeadlineExceeded || ctx.Err() != nil {
			return isRepeated, err
		}
		time.Sleep(50 * time.Millisecond)
	}
}

type request func(context.Context, *clientv3.Client) error

// change sends a request to both systems. A repeated request may fail with the error `again`, which
// shows that an earlier attempt was applied.
func (p *pair) change(again error, send request) error {
	for _, client := range []*clientv3.Client{p.reference, pick(p.generator, p.running()...).Probe()} {
		if isRepeated, err := retry(client, send); err != nil && !(isRepeated && errors.Is(err, again)) {
			return fmt.Errorf("%s: %w", client.Endpoints()[0], err)
		}
	}
	return nil
}

// write runs a transaction on both systems, and compares the responses.
func (p *pair) write(ops ...clientv3.Op) error {
	// The version of this key counts the transactions, so a repeated one is applied only once.
	const counter = "/writes"
	isNext := clientv3.Compare(clientv3.Version(counter), "=", p.writes)
	p.writes++
	var responses [2]*clientv3.TxnResponse
	hasBoth := true
	for at, client := range []*clientv3.Client{p.reference, pick(p.generator, p.running()...).Probe()} {
		isRepeated, err := retry(client, func(ctx context.Context, client *clientv3.Client) (err error) {
			responses[at], err = client.Txn(ctx).If(isNext).Then(append(ops, clientv3.OpPut(counter, ""))...).Commit()
			return err
		})
		if err != nil {
			return fmt.Errorf("%s: %w", client.Endpoints()[0], err)
		}
		hasBoth = hasBoth && (responses[at].Succeeded || !isRepeated)
	}
	expected, actual := responses[0], responses[1]
	p.revision = expected.Header.Revision
	if actual.Header.Revision != p.revision {
		return fmt.Errorf("the revision is %d, and etcd's is %d", actual.Header.Revision, p.revision)
	}
	if !hasBoth {
		return nil
	}
	return compare("response", expected.Responses, actual.Responses)
}

// read sends a range request to the reference and to one member, and compares the responses.
func (p *pair) read(m *cluster.Member, query *pb.RangeRequest) error {
	var responses [2]*pb.RangeResponse
	var errs [2]error
	for at, client := range []*clientv3.Client{p.reference, m.Probe()} {
		_, errs[at] = retry(client, func(ctx context.Context, client *clientv3.Client) (err error) {
			responses[at], err = pb.NewKVClient(client.ActiveConnection()).Range(ctx, query, grpc.MaxCallRecvMsgSize(math.MaxInt32))
			return rpctypes.Error(err)
		})
	}
	if query.KeysOnly {
		// etcd 3.7 omits the leases here, unlike its earlier versions. See docs/etcd/differences.md.
		for _, found := range responses[1].GetKvs() {
			found.Lease = 0
		}
	}
	err := compareRanges(responses[0], responses[1])
	if errs[0] != errs[1] { // etcd's own errors are comparable values
		err = fmt.Errorf("the error is %v, and etcd's is %v", errs[1], errs[0])
	}
	if err != nil {
		return fmt.Errorf("range {%v} at %s: %w", query, m.Name, err)
	}
	return nil
}

func compareRanges(expected, actual *pb.RangeResponse) error {
	summary := func(r *pb.RangeResponse) string {
		return fmt.Sprintf("revision %d, count %d, more %v", r.GetHeader().GetRevision(), r.GetCount(), r.GetMore())
	}
	if summary(actual) != summary(expected) {
		return fmt.Errorf("the response has %s, and etcd's has %s", summary(actual), summary(expected))
	}
	return compare("key", expected.GetKvs(), actual.GetKvs())
}

// compare returns an error that shows the first difference between two lists.
func compare[M proto.Message](what string, expected, actual []M) error {
	for at := range min(len(expected), len(actual)) {
		if !proto.Equal(expected[at], actual[at]) {
			return fmt.Errorf("%s %d differs\n    etcd:    %.500v\n    cluster: %.500v", what, at, expected[at], actual[at])
		}
	}
	if len(actual) != len(expected) {
		return fmt.Errorf("there are %d %ss, and etcd has %d", len(actual), what, len(expected))
	}
	return nil
}
