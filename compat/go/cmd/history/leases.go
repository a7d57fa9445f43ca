// This file runs the lease workload of --leases, and records what happens to each lease.

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/cluster"
	"raft/compat/internal/history"
)

const (
	// The key attached to a lease is this prefix followed by the lease ID.
	leasePrefix = "lease/"
	leaseWatch  = "watch of the leases' keys"
	leaseTTL    = 5 * time.Second
	// leaseInterval is the time between two grants, and between two requests for the same lease.
	leaseInterval = 500 * time.Millisecond
)

// holders are clients that obtain leases, renew them for a while, and then revoke them or let them
// expire. The workload's mutex guards the leases.
type holders struct {
	*workload
	route     *clientv3.Client
	granting  context.Context
	endGrants context.CancelFunc
	group     sync.WaitGroup
	leases    map[clientv3.LeaseID]*lease
}

type lease struct {
	history.Lease
	granted time.Duration
}

func startHolders(w *workload, seed uint64) *holders {
	h := &holders{workload: w, route: w.routes[len(w.routes)-1], leases: map[clientv3.LeaseID]*lease{}}
	h.granting, h.endGrants = context.WithCancel(w.watching)
	w.watchers.Go(h.watchKeys)
	h.group.Go(func() {
		random := rand.New(rand.NewPCG(seed, 2))
		for ; h.granting.Err() == nil; time.Sleep(leaseInterval) {
			length, hasKey, revokes := between(random, 0, 2*leaseTTL), random.IntN(3) > 0, random.IntN(3) == 0
			h.group.Go(func() { h.hold(length, hasKey, revokes) })
		}
	})
	return h
}

// hold runs the life cycle of one lease: it grants the lease, optionally attaches a key, renews the
// lease for `length`, optionally revokes it, and waits until it is gone.
func (h *holders) hold(length time.Duration, hasKey, revokes bool) {
	l, err := h.grant()
	if err != nil {
		return
	}
	id := clientv3.LeaseID(l.ID)
	if hasKey {
		// Ignore the result, because the watch reveals whether the put was applied.
		h.ask(l, func(ctx context.Context) error {
			_, err := h.route.Put(ctx, fmt.Sprint(leasePrefix, l.ID), "", clientv3.WithLease(id))
			return err
		})
	}
	for ; h.clock.now() < l.granted+length && h.watching.Err() == nil; time.Sleep(leaseInterval) {
		start, err := h.ask(l, func(ctx context.Context) error {
			_, err := h.route.KeepAliveOnce(ctx, id)
			return err
		})
		if err == nil {
			h.update(func() { l.Renewed = start })
		}
	}
	if revokes {
		h.update(func() { l.Revoked = h.clock.now() })
		h.ask(l, func(ctx context.Context) error {
			_, err := h.route.Revoke(ctx, id)
			return err
		})
	}
	h.awaitEnd(l)
}

func (h *holders) grant() (*lease, error) {
	ctx, cancel := context.WithTimeout(h.watching, leaseTTL)
	defer cancel()
	start := h.clock.now()
	response, err := h.route.Grant(ctx, int64(leaseTTL.Seconds()))
	if err != nil {
		return nil, err
	}
	l := &lease{history.Lease{ID: int64(response.ID), TTL: leaseTTL, Renewed: start}, start}
	h.update(func() { h.leases[response.ID] = l })
	return l, nil
}

// awaitEnd polls a lease until it no longer exists or the round is over.
func (h *holders) awaitEnd(l *lease) {
	for ; h.calling.Err() == nil; time.Sleep(leaseInterval) {
		_, err := h.ask(l, func(ctx context.Context) error {
			response, err := h.route.TimeToLive(ctx, clientv3.LeaseID(l.ID))
			// Check the granted TTL. The remaining TTL is also -1 for an expired lease that etcd
			// has not removed yet.
			if err == nil && response.GrantedTTL == 0 {
				return rpctypes.ErrLeaseNotFound
			}
			return err
		})
		if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			return
		}
	}
}

// ask makes a call that requires the lease, and records whether the lease exists. It returns the
// call's start time.
func (h *holders) ask(l *lease, call func(context.Context) error) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(h.watching, 2*leaseInterval)
	defer cancel()
	start := h.clock.now()
	err := call(ctx)
	h.update(func() {
		if err == nil {
			l.Found = max(l.Found, start)
		} else if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			l.Gone = cmp.Or(l.Gone, h.clock.now())
		}
	})
	return start, err
}

// watchKeys records the revisions that are created when the leases' keys are put or deleted. If it
// misses one, the checker reports an unexplained revision.
func (h *holders) watchKeys() {
	var err error
	for response := range h.route.Watch(h.watching, leasePrefix, clientv3.WithPrefix(), clientv3.WithRev(h.history.First+1)) {
		err = response.Err()
		for _, event := range response.Events {
			h.update(func() { h.noteKey(event) })
		}
	}
	if h.watching.Err() == nil {
		h.update(func() { h.errs = append(h.errs, fmt.Errorf("the %s ended: %v", leaseWatch, err)) })
	}
}

func (h *holders) noteKey(event *clientv3.Event) {
	call := history.Call{
		Client: len(h.routes) * len(habits), End: h.clock.now(), Request: history.Request{Kind: history.Other},
		Outcome: history.Done, Response: history.Response{Revision: event.Kv.ModRevision, Changed: true},
	}
	id, _ := strconv.ParseInt(strings.TrimPrefix(string(event.Kv.Key), leasePrefix), 10, 64)
	if l := h.leases[clientv3.LeaseID(id)]; l != nil && event.Type == clientv3.EventTypePut {
		call.Start, l.KeyPut = l.granted, call.End
	} else if l != nil {
		call.Start, l.KeyDeleted = l.granted, call.End
	}
	h.history.Calls = append(h.history.Calls, call)
	h.reached[leaseWatch] = event.Kv.ModRevision
}

// finish waits until all leases are gone and the watch has seen the deletions of their keys. Then
// it adds the leases to the history.
func (h *holders) finish() error {
	h.endGrants()
	// Stop waiting after a timeout. The checker then reports any lease that never expired.
	limit := time.AfterFunc(cluster.Timeout, h.endCalls)
	defer limit.Stop()
	h.group.Wait()
	ctx, cancel := context.WithTimeout(h.watching, cluster.Timeout)
	defer cancel()
	last, err := h.route.Put(ctx, leasePrefix+"last", "")
	if err != nil {
		return fmt.Errorf("a write failed after the end of all faults: %w", err)
	}
	for hasLast := false; !hasLast; time.Sleep(10 * time.Millisecond) {
		if ctx.Err() != nil {
			return fmt.Errorf("the %s does not reach revision %d", leaseWatch, last.Header.Revision)
		}
		h.update(func() { hasLast = h.reached[leaseWatch] == last.Header.Revision })
	}
	h.update(func() {
		delete(h.reached, leaseWatch)
		for _, l := range h.leases {
			h.history.Leases = append(h.history.Leases, l.Lease)
		}
	})
	if len(h.leases) == 0 {
		return errors.New("the round has no leases, because every grant failed")
	}
	return nil
}

func (h *holders) update(change func()) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	change()
}
