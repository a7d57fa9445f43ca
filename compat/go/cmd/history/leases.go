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
	// The key of a lease is its id after this prefix.
	leasePrefix = "lease/"
	leaseWatch  = "watch of the leases' keys"
	leaseTTL    = 5 * time.Second
	// leaseInterval is the time between two new leases, and between the calls for each.
	leaseInterval = 500 * time.Millisecond
)

// holders are clients that are granted leases, renew them for a while, and then revoke them or let
// them expire. The mutex of the workload guards the leases.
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

// hold is the life of one lease.
func (h *holders) hold(length time.Duration, hasKey, revokes bool) {
	l, err := h.grant()
	if err != nil {
		return
	}
	id := clientv3.LeaseID(l.ID)
	if hasKey {
		// The watch tells whether it took effect.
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

// awaitEnd asks for a lease until it is gone, or the round is over.
func (h *holders) awaitEnd(l *lease) {
	for ; h.calling.Err() == nil; time.Sleep(leaseInterval) {
		_, err := h.ask(l, func(ctx context.Context) error {
			response, err := h.route.TimeToLive(ctx, clientv3.LeaseID(l.ID))
			// The remaining time is also -1 if a fenced etcd cannot remove the lease.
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

// ask makes a call that needs the lease, and notes whether it exists. It returns the call's start.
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

// watchKeys records the revisions that the leases make. The checker notices if it misses one.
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

// checkInherited lists the leases of a cluster that has taken over from one that was stopped at
// the given time. That shows the checker those that have come back.
func (h *holders) checkInherited(c *cluster.Cluster, stopped time.Duration) error {
	var list *clientv3.LeaseLeasesResponse
	start := h.clock.now()
	err := c.WaitFor("the list of leases", func(ctx context.Context) (err error) {
		list, err = c.Members[0].Probe().Leases(ctx)
		return err
	})
	if err != nil {
		return err
	}
	withKey, without := 0, 0
	h.update(func() {
		for _, listed := range list.Leases {
			if l := h.leases[listed.ID]; l != nil && l.granted < stopped {
				if l.Found = max(l.Found, start); l.KeyPut != 0 {
					withKey++
				} else {
					without++
				}
			}
		}
	})
	fmt.Printf("           taken over: %d leases with a key, and %d without\n", withKey, without)
	if withKey+without == 0 {
		return errors.New("no lease was taken over")
	}
	return nil
}

// finish waits until all leases have ended, and the watch has the deletions of their keys. It adds
// those to the history that were not known to have ended when etcd was stopped: the others are
// etcd's business, unless they have come back.
func (h *holders) finish(stopped time.Duration) error {
	h.endGrants()
	// The checker names a lease that does not end.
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
			if l.End() == 0 || max(l.End(), l.Found) > stopped {
				h.history.Leases = append(h.history.Leases, l.Lease)
			}
		}
	})
	return nil
}

func (h *holders) update(change func()) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	change()
}
