// This file runs the concurrent callers, and counts the status codes of their calls.

package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"raft/compat/internal/cluster"
)

const (
	callers = 12
	// answerTimeout is much longer than the server's own request timeout.
	answerTimeout = time.Minute
	// listenTime is how long the fuzzer waits before it cancels a call that may legitimately never
	// finish, such as a watch.
	listenTime = 50 * time.Millisecond
)

// A world is the state that all callers share.
type world struct {
	isEtcd    bool
	methods   []protoreflect.MethodDescriptor
	members   []uint64
	endpoints []*endpoint
	revision  atomic.Int64 // a recent revision of the store

	lock     sync.Mutex
	outcomes map[string]map[string]int // the count of each outcome, by method
}

// A call is a method and its requests. It can be sent as gRPC or as JSON.
type call struct {
	method   protoreflect.MethodDescriptor
	requests []proto.Message
}

// isEndless reports whether the server keeps the stream open after the last request.
func (c call) isEndless() bool {
	return c.method.Name() == "Watch"
}

// sendCalls runs all callers until the duration has passed or one of them finds an error.
func sendCalls(c *cluster.Cluster, isEtcd bool, seed uint64, duration time.Duration) (err error) {
	w := &world{isEtcd: isEtcd, outcomes: map[string]map[string]int{}}
	defer w.close()
	if err := w.connect(c); err != nil {
		return err
	}
	running, stop := context.WithTimeout(context.Background(), duration)
	defer stop()
	var group sync.WaitGroup
	errs := make([]error, callers)
	for at := range errs {
		g := &generator{Rand: rand.New(rand.NewPCG(seed, uint64(at))), world: w}
		group.Go(func() {
			defer stop()
			for running.Err() == nil && errs[at] == nil {
				errs[at] = w.sendOne(g)
			}
		})
	}
	w.tend(running, c.Members[0].Probe())
	group.Wait()
	w.printOutcomes()
	if err := errors.Join(errs...); err != nil {
		return err
	}
	if w.outcomes["KV/Put"]["OK"] == 0 || w.outcomes["KV/Txn"]["OK"] == 0 {
		return errors.New("no put or no transaction has succeeded, so this run proves nothing")
	}
	return nil
}

func (w *world) connect(c *cluster.Cluster) (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), cluster.Timeout)
	defer cancel()
	for _, m := range c.Members {
		id, err := m.ID(ctx)
		if err != nil {
			return err
		}
		endpoint, err := newEndpoint(c.Config(m))
		if err != nil {
			return err
		}
		w.members, w.endpoints = append(w.members, id), append(w.endpoints, endpoint)
	}
	w.methods, err = listMethods()
	return err
}

func (w *world) close() {
	for _, endpoint := range w.endpoints {
		endpoint.close()
	}
}

// tend tracks the current revision. It also disarms the alarms that callers raise, which would
// otherwise block all writes.
func (w *world) tend(running context.Context, client *clientv3.Client) {
	for ; running.Err() == nil; time.Sleep(100 * time.Millisecond) {
		// Errors are harmless: the fuzzing is only less effective until the next iteration.
		_, _ = client.AlarmDisarm(running, &clientv3.AlarmMember{})
		if response, err := client.Get(running, "revision"); err == nil {
			w.revision.Store(response.Header.Revision)
		}
	}
}

// sendOne makes a random call. It returns an error if the server did not respond with a status.
func (w *world) sendOne(g *generator) error {
	method, endpoint := pick(g, w.methods...), pick(g, w.endpoints...)
	call := call{method, g.requests(method)}
	protocol, send := "gRPC", endpoint.sendGRPC
	if g.IntN(4) == 0 && call.jsonPath() != "" {
		protocol, send = "JSON", endpoint.sendJSON
	}
	timeLimit := answerTimeout
	if g.IntN(10) == 0 {
		timeLimit = time.Duration(g.Int64N(int64(5 * time.Millisecond)))
	} else if waitsForOthers(method) {
		timeLimit = listenTime
	}
	if w.isDestructive(call.requests[0]) {
		return nil
	}
	// Cancel with a timer instead of a deadline. gRPC sends a deadline to the server, which could
	// then hide a hung call by failing it just in time.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer time.AfterFunc(timeLimit, cancel).Stop()
	outcome, err := send(ctx, call)
	name := fmt.Sprint(method.Parent().Name(), "/", method.Name())
	if ctx.Err() != nil && timeLimit < answerTimeout {
		outcome, err = "cancelled", nil
	} else if ctx.Err() != nil {
		err = fmt.Errorf("no answer in %v", answerTimeout)
	}
	if err != nil {
		return fmt.Errorf("%s as %s at %s: %w\n    request 1 of %d, with %d bytes: %.500v",
			name, protocol, endpoint.url, err, len(call.requests), proto.Size(call.requests[0]), call.requests[0])
	}
	w.count(name, outcome)
	return nil
}

func (w *world) count(method, outcome string) {
	w.lock.Lock()
	defer w.lock.Unlock()
	if w.outcomes[method] == nil {
		w.outcomes[method] = map[string]int{}
	}
	w.outcomes[method][outcome]++
}

func (w *world) printOutcomes() {
	for _, method := range slices.Sorted(maps.Keys(w.outcomes)) {
		fmt.Printf("%-27s", method)
		for _, outcome := range slices.Sorted(maps.Keys(w.outcomes[method])) {
			fmt.Printf(" %s:%d", outcome, w.outcomes[method][outcome])
		}
		fmt.Println()
	}
}
