package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/cluster"
)

// These settings produce about 50 writes/s.
const (
	controllers   = 30
	podsOfEach    = 50
	podInterval   = 800 * time.Millisecond // of each controller
	eventInterval = 100 * time.Millisecond
	nodes         = 20
	nodeInterval  = 8 * time.Second // of each node
	callTimeout   = 10 * time.Second
)

// load simulates the etcd clients of a Kubernetes cluster.
type load struct {
	running context.Context // canceled at the first failure
	end     context.CancelFunc
	failure atomic.Pointer[error]
	actors  sync.WaitGroup
	client  *clientv3.Client // uses all members
	owners  []*controller

	writes, lists, changes, notifications, leases, connections, compactions atomic.Int64
}

func startLoad(c *cluster.Cluster, compactInterval time.Duration) (l *load, err error) {
	l = &load{}
	if l.client, err = c.Client(c.Members...); err != nil {
		return nil, err
	}
	l.running, l.end = context.WithCancel(context.Background())
	for number := range controllers {
		owner := &controller{load: l, namespace: number}
		l.owners = append(l.owners, owner)
		l.every(podInterval, owner.step)
	}
	for number := range nodes {
		l.every(nodeInterval, l.node(number))
	}
	for _, m := range c.Members {
		// Run one long-lived watch connection to each member, and a series of short-lived ones.
		config := c.Config(m)
		l.every(time.Second, func() error { return l.inform(config, podPrefix, 24*time.Hour) })
		l.every(10*time.Second, func() error { return l.inform(config, namespacePrefix(rand.IntN(controllers)), 4*time.Second) })
	}
	l.every(20*time.Second, func() error {
		return persist("a list", func(ctx context.Context) error {
			_, _, err := l.list(ctx, l.client, podPrefix)
			return err
		})
	})
	l.every(eventInterval, l.events(compactInterval))
	l.every(compactInterval, l.compactor())
	return l, nil
}

// every runs a step at a fixed interval until the load stops. It catches up on late steps to keep
// the rate constant. If a busy machine lowered the rate, the history would shrink, and its later
// regrowth would look like a leak.
func (l *load) every(interval time.Duration, step func() error) {
	l.actors.Go(func() {
		for next := time.Now().Add(rand.N(min(interval, time.Second))); l.running.Err() == nil; next = next.Add(interval) {
			select {
			case <-l.running.Done():
			case <-time.After(time.Until(next)):
				if err := step(); err != nil {
					l.failure.CompareAndSwap(nil, &err)
					l.end()
				}
			}
		}
	})
}

// stop waits for each client to finish its current step, and returns the first error that any
// client had.
func (l *load) stop() error {
	l.end()
	l.actors.Wait()
	if first := l.failure.Load(); first != nil {
		return *first
	}
	return nil
}

func (l *load) close() {
	l.client.Close()
}

// checkWork returns an error if a part of the load has never succeeded.
func (l *load) checkWork() (err error) {
	for _, work := range []struct {
		what  string
		count *atomic.Int64
	}{
		{"writes", &l.writes}, {"lists", &l.lists}, {"watch events", &l.changes},
		{"progress notifications", &l.notifications}, {"leases", &l.leases},
		{"connections", &l.connections}, {"compactions", &l.compactions},
	} {
		fmt.Printf("%9d %s\n", work.count.Load(), work.what)
		if work.count.Load() == 0 {
			err = errors.Join(err, fmt.Errorf("the run had no %s; it needs more than five intervals", work.what))
		}
	}
	return err
}

// events returns a step that writes a Kubernetes Event. Like the API server, it attaches many
// Events to one lease.
func (l *load) events(lifetime time.Duration) func() error {
	var lease clientv3.LeaseID
	number := 0
	return func() error {
		number++
		key := fmt.Sprintf("/registry/events/ns-%d/event-%d", number%controllers, number)
		if number%200 == 0 {
			lease = clientv3.NoLease
		}
		return l.putWithLease(key, &lease, lifetime)
	}
}

// node returns a step that renews a node's lease and writes its status. Occasionally the node
// revokes its lease, or simulates a crash by letting the lease expire.
func (l *load) node(number int) func() error {
	var lease clientv3.LeaseID
	return func() error {
		ctx, cancel := context.WithTimeout(l.running, callTimeout)
		defer cancel()
		// Errors are ignored. If a call fails, the lease simply expires.
		switch fate := rand.IntN(30); {
		case lease == clientv3.NoLease:
		case fate == 0:
			l.client.Revoke(ctx, lease)
		case fate == 1:
			lease = clientv3.NoLease
		default:
			l.client.KeepAliveOnce(ctx, lease)
		}
		return l.putWithLease(fmt.Sprint("/registry/minions/node-", number), &lease, 5*nodeInterval)
	}
}

// putWithLease writes a key with a lease. If there is no lease yet or it no longer exists, it
// grants a new one first.
func (l *load) putWithLease(key string, lease *clientv3.LeaseID, lifetime time.Duration) error {
	return persist("a put of "+key, func(ctx context.Context) error {
		if *lease == clientv3.NoLease {
			granted, err := l.client.Grant(ctx, int64(lifetime.Seconds()))
			if err != nil {
				return err
			}
			*lease = granted.ID
			l.leases.Add(1)
		}
		_, err := l.client.Put(ctx, key, object(key, 400), clientv3.WithLease(*lease))
		if err == nil {
			l.writes.Add(1)
		} else if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			*lease = clientv3.NoLease
		}
		return err
	})
}

// compactor returns a step that compacts the history up to the revision of its previous run, as the
// API server does. The history therefore reaches its full size after two runs, and the server's own
// retention limits never apply.
func (l *load) compactor() func() error {
	var previous int64
	return func() error {
		return persist("a compaction", func(ctx context.Context) error {
			marked, err := l.client.Put(ctx, "compact_rev_key", fmt.Sprint(previous))
			if err != nil {
				return err
			}
			if previous > 0 {
				// An earlier attempt that timed out may already have compacted this revision.
				if _, err := l.client.Compact(ctx, previous); err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
					return err
				}
				l.compactions.Add(1)
			}
			previous = marked.Header.Revision
			return nil
		})
	}
}

// persist retries a call until it succeeds, for at most cluster.Timeout. The faults never cause
// quorum loss, so the call should succeed soon.
func persist(what string, call func(context.Context) error) error {
	for deadline := time.Now().Add(cluster.Timeout); ; time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		err := call(ctx)
		cancel()
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("%s has failed for %v: %w", what, cluster.Timeout, err)
		}
	}
}

// object returns a value that starts with text, and is padded to approximately the given size.
func object(text string, size int) string {
	return text + strings.Repeat(".", size/2+rand.IntN(size))
}
