// This file runs the watches of a round, and records their events.

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/history"
)

// startWatchers starts two long-lived watches that stay open until the round finishes, a series of
// short watches, and periodic progress requests.
func (w *workload) startWatchers(route *clientv3.Client, member string, random *rand.Rand) {
	for _, key := range []int{history.AllKeys, random.IntN(history.Keys)} {
		watch := newWatch(member, key, w.history.First+1)
		watch.IsWhole = true
		w.mutex.Lock()
		w.reached[watch.Name] = 0
		w.mutex.Unlock()
		w.watchers.Go(func() { w.watch(w.watching, route, watch) })
	}
	w.watchers.Go(func() {
		for w.calling.Err() == nil {
			w.watchBriefly(route, member, random)
		}
	})
	w.watchers.Go(func() {
		for w.calling.Err() == nil {
			// Ignore errors. A request that fails during a fault only means one notification fewer.
			route.RequestProgress(w.watching)
			select {
			case <-w.calling.Done():
			case <-time.After(3*burstInterval + rand.N(burstInterval)):
			}
		}
	})
}

// watchBriefly runs one short watch. The watch starts up to 100 revisions in the past, or at a
// revision that a lagging member may not have yet.
func (w *workload) watchBriefly(route *clientv3.Client, member string, random *rand.Rand) {
	w.mutex.Lock()
	from := max(w.history.First, w.history.Last-random.Int64N(2)*random.Int64N(100)) + 1
	w.mutex.Unlock()
	ctx, cancel := context.WithTimeout(w.calling, between(random, time.Second, 6*time.Second))
	defer cancel()
	w.watch(clientv3.WithRequireLeader(ctx), route, newWatch(member, random.IntN(history.Keys+1)-1, from))
	<-ctx.Done()
}

func newWatch(member string, key int, from int64) history.Watch {
	name, _ := keyRange(key)
	return history.Watch{Name: fmt.Sprintf("watch of %s from revision %d at %s", name, from, member), Key: key, From: from}
}

// watch runs a watch and records its responses until it is closed.
func (w *workload) watch(ctx context.Context, route *clientv3.Client, watch history.Watch) {
	name, options := keyRange(watch.Key)
	var err error
	for response := range route.Watch(ctx, name, append(options, clientv3.WithRev(watch.From), clientv3.WithPrevKV())...) {
		if err = response.Err(); err != nil {
			break
		}
		batch := batchOf(&response, w.clock.now())
		watch.Batches = append(watch.Batches, batch)
		w.note(watch, batch.Events)
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.history.Watches = append(w.history.Watches, watch)
	if ctx.Err() == nil && (watch.IsWhole || !errors.Is(err, rpctypes.ErrNoLeader)) {
		w.errs = append(w.errs, fmt.Errorf("%s ended at %.3f s: %v", watch.Name, w.clock.now().Seconds(), err))
		delete(w.reached, watch.Name)
	}
}

// note records the newest revision of each key, which the callers use in comparisons, and the
// progress of each long-lived watch.
func (w *workload) note(watch history.Watch, events []history.Event) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for _, event := range events {
		record := event.Record
		if watch.IsWhole {
			w.reached[watch.Name] = record.Modified
		}
		if record.Modified > w.newest[record.Key].Modified {
			w.newest[record.Key] = record
		}
	}
}

func (w *workload) haveWatchesReached(revision int64) bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for _, reached := range w.reached {
		if reached < revision {
			return false
		}
	}
	return true
}
