package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/cluster"
	"raft/compat/internal/history"
)

// All clients send their requests in synchronized bursts, so that requests overlap even though the
// load is light.
const (
	burstInterval = 250 * time.Millisecond
	burstCalls    = 2
)

// habit describes how a client behaves: its timeout, and the requests that it sends.
type habit struct {
	deadline    time.Duration
	needsLeader bool // sets etcd's "require leader" option, so a member without a leader rejects the request
	kinds       []history.Kind
}

// There is one client with each habit for each member, and one more that uses all members.
var habits = []habit{
	// These two wait longer than the server's timeout. They never read, so an outage always catches
	// them during a write.
	{deadline: 30 * time.Second, kinds: []history.Kind{history.Put}},
	{deadline: 30 * time.Second, kinds: []history.Kind{history.Swap, history.Move, history.Delete}},
	// This client times out early, which leaves pending writes that may be applied later.
	{deadline: time.Second, kinds: []history.Kind{history.Get, history.Put, history.Swap, history.Move, history.Delete}},
	{deadline: 10 * time.Second, needsLeader: true, kinds: []history.Kind{history.Get, history.Put, history.Swap, history.Move}},
	// This client never blocks on a write, so it keeps reading from a partitioned member.
	{deadline: 500 * time.Millisecond, kinds: []history.Kind{history.Get}},
}

// clock measures the time since the start of a history.
type clock struct{ start time.Time }

func (c clock) now() time.Duration        { return time.Since(c.start) }
func (c clock) untilBurst() time.Duration { return burstInterval - c.now()%burstInterval }

// workload holds the clients of a round, and the history that they record.
type workload struct {
	clock clock
	// routes has one etcd client for each member, followed by one that uses all members.
	routes []*clientv3.Client

	calling, watching context.Context
	endCalls, endAll  context.CancelFunc
	callers, watchers sync.WaitGroup

	mutex   sync.Mutex
	history history.History
	newest  map[int]history.Record // the newest record of each key that any watch has seen
	reached map[string]int64       // the newest revision that each long-lived watch has seen
	errs    []error
}

func startWorkload(c *cluster.Cluster, seed uint64) (*workload, error) {
	w := &workload{newest: map[int]history.Record{}, reached: map[string]int64{}}
	w.watching, w.endAll = context.WithCancel(context.Background())
	w.calling, w.endCalls = context.WithCancel(w.watching)
	if err := w.connect(c); err != nil {
		w.close()
		return nil, err
	}
	w.clock = clock{time.Now()}
	streams := rand.New(rand.NewPCG(seed, 1))
	newRandom := func() *rand.Rand { return rand.New(rand.NewPCG(seed, streams.Uint64())) }
	for index, route := range w.routes {
		for number, habit := range habits {
			random := newRandom()
			w.callers.Go(func() { w.runCaller(index*len(habits)+number, route, habit, random) })
		}
		name := "any member"
		if index < len(c.Members) {
			name = c.Members[index].Name
		}
		w.startWatchers(route, name, newRandom())
	}
	return w, nil
}

func (w *workload) connect(c *cluster.Cluster) error {
	for _, members := range [][]*cluster.Member{c.Members[:1], c.Members[1:2], c.Members[2:], c.Members} {
		route, err := c.Client(members...)
		if err != nil {
			return err
		}
		w.routes = append(w.routes, route)
	}
	ctx, cancel := context.WithTimeout(w.watching, cluster.Timeout)
	defer cancel()
	response, err := send(ctx, w.routes[0], history.Request{Kind: history.Get, Key: history.AllKeys})
	w.history.First, w.history.Last = response.Revision, response.Revision
	return err
}

// finish waits for the calls in flight, makes a final write, and waits until the long-lived watches
// have received that write.
func (w *workload) finish() error {
	w.endCalls()
	w.callers.Wait()
	last := history.Request{Kind: history.Fill, Key: history.AllKeys, Value: "last"}
	call := w.call(0, w.routes[0], habit{deadline: cluster.Timeout}, last)
	if call.Outcome != history.Done {
		return fmt.Errorf("a write failed after the end of all faults: %v", call)
	}
	// Stop waiting after a timeout. The checker then reports any watch that is behind.
	deadline := time.Now().Add(cluster.Timeout)
	for !w.haveWatchesReached(call.Response.Revision) && time.Now().Before(deadline) {
		time.Sleep(10 * time.Millisecond)
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return errors.Join(w.errs...)
}

// close cancels all calls and watches, and returns the recorded history.
func (w *workload) close() *history.History {
	w.endAll()
	w.callers.Wait()
	w.watchers.Wait()
	for _, route := range w.routes {
		route.Close()
	}
	return &w.history
}

func (w *workload) runCaller(client int, route *clientv3.Client, habit habit, random *rand.Rand) {
	for number := 0; ; number++ {
		if number%burstCalls == 0 {
			time.Sleep(w.clock.untilBurst())
		}
		if w.calling.Err() != nil {
			return
		}
		kind := habit.kinds[random.IntN(len(habit.kinds))]
		w.call(client, route, habit, w.newRequest(kind, fmt.Sprintf("%d.%d", client, number), random))
	}
}

func (w *workload) newRequest(kind history.Kind, value string, random *rand.Rand) history.Request {
	request := history.Request{Kind: kind, Key: random.IntN(history.Keys)}
	switch kind {
	case history.Get:
		if random.IntN(2) == 0 {
			request.Key = history.AllKeys
		}
	case history.Put:
		request.Value = value
	case history.Swap, history.Move:
		w.mutex.Lock()
		defer w.mutex.Unlock()
		request.Value = value
		if newest := w.newest[request.Key]; newest.Version != 0 {
			request.Expected = newest.Modified
		}
	}
	return request
}

// call makes one call and records it.
func (w *workload) call(client int, route *clientv3.Client, habit habit, request history.Request) history.Call {
	ctx, cancel := context.WithTimeout(w.watching, habit.deadline)
	defer cancel()
	if habit.needsLeader {
		ctx = clientv3.WithRequireLeader(ctx)
	}
	call := history.Call{Client: client, Start: w.clock.now(), Request: request}
	response, err := send(cluster.WithReason(ctx, &call.Reason), route, request)
	call.End, call.Response, call.Outcome = w.clock.now(), response, outcome(err, call.Reason)
	if err != nil {
		call.Error = describe(err)
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.history.Calls = append(w.history.Calls, call)
	w.history.Last = max(w.history.Last, response.Revision)
	return call
}
