package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	callTimeout = 10 * time.Second
	leaseTTL    = 3 // seconds
)

// healthy is a well-behaved client of the leader, which no load may harm.
type healthy struct {
	*trial
	client *clientv3.Client
}

// newHealthy creates two keys with leases. It renews the lease of "live", but not that of "dead".
func (t *trial) newHealthy(ctx context.Context) (healthy, error) {
	h := healthy{t, t.leader.Probe()}
	for _, key := range []string{"live", "dead"} {
		lease, err := h.client.Grant(ctx, leaseTTL)
		if err == nil {
			_, err = h.client.Put(ctx, key, "", clientv3.WithLease(lease.ID))
		}
		if err == nil && key == "live" {
			_, err = h.client.KeepAlive(ctx, lease.ID)
		}
		if err != nil {
			return h, fmt.Errorf("creating a lease: %w", err)
		}
	}
	return h, nil
}

// runDuring makes calls and health probes until wait returns, and then checks the leases.
func (h healthy) runDuring(ctx context.Context, wait func()) {
	calls := []call{h.do(clientv3.OpPut("small", "v")), h.do(clientv3.OpGet("small"))}
	pause := 50 * time.Millisecond
	if h.kind == frozen {
		// Here the p99 has a target, so it needs more samples, and every kind of call.
		pause = 10 * time.Millisecond
		calls = append(calls, h.do(clientv3.OpPut("large", noise[:100_000])),
			h.do(clientv3.OpGet(dataPrefix, clientv3.WithPrefix())), h.awaitEvent, h.connectAndRead)
	}
	stopCalls := pace(ctx, pause, calls...)
	stopProbes := pace(ctx, 250*time.Millisecond, h.probe("/livez"), h.probe("/readyz"), h.probe("/health"), h.probe("/metrics"))
	wait()
	if h.isHostile() {
		h.fail(h.expect(ctx, "dead", 0, "a lease without renewals has outlived twice its TTL"))
	}
	p99, called := stopCalls()
	_, probed := stopProbes()
	h.p99 = p99
	h.fail(errors.Join(called.err("the healthy client"), probed.err("the health probe")))
	h.fail(h.expect(ctx, "live", 1, "the healthy client has lost its lease"))
}

type call func(context.Context) error

// pace starts the calls in turn at a fixed rate. If each waited for the previous one, a long stall
// would be a single sample, and would not show in the p99.
func pace(ctx context.Context, pause time.Duration, calls ...call) (stop func() (p99 time.Duration, _ work)) {
	running, cancel := context.WithCancel(ctx)
	var group sync.WaitGroup
	var outcomes counter
	var lock sync.Mutex
	var times []time.Duration
	group.Go(func() {
		for n, ticks := 0, time.Tick(pause); n == 0 || running.Err() == nil; n++ {
			start := <-ticks
			group.Go(func() {
				ctx, cancel := context.WithTimeout(ctx, callTimeout)
				defer cancel()
				outcomes.count(calls[n%len(calls)](ctx))
				lock.Lock()
				defer lock.Unlock()
				times = append(times, time.Since(start))
			})
		}
	})
	return func() (time.Duration, work) {
		cancel()
		group.Wait()
		slices.Sort(times)
		return times[len(times)*99/100], outcomes.total()
	}
}

func (h healthy) do(operation clientv3.Op) call {
	return func(ctx context.Context) error {
		_, err := h.client.Do(ctx, operation)
		return err
	}
}

func (h healthy) probe(path string) call {
	return func(ctx context.Context) error {
		_, err := h.leader.Get(ctx, path)
		return err
	}
}

func (h healthy) awaitEvent(ctx context.Context) error {
	events := h.client.Watch(ctx, "event")
	if _, err := h.client.Put(ctx, "event", "v"); err != nil {
		return err
	}
	if response := <-events; len(response.Events) == 0 {
		return errors.Join(errors.New("a watcher got no event"), response.Err())
	}
	return nil
}

func (h healthy) connectAndRead(ctx context.Context) error {
	config := h.cluster.Config(h.leader)
	config.Context = ctx
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	defer client.Close()
	_, err = client.Get(ctx, "small")
	return err
}

func (h healthy) expect(ctx context.Context, key string, count int64, fault string) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	response, err := h.client.Get(ctx, key)
	if err != nil {
		return fmt.Errorf("reading the key of the %s lease: %w", key, err)
	}
	if response.Count != count {
		return errors.New(fault)
	}
	return nil
}
