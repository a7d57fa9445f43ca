// This file compares the events of watchers in the differential test.

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"raft/compat/internal/cluster"
)

const (
	// resumed is the number of watchers that start together, each from its own old revision.
	resumed = 6
	// kept is the number of watchers that stay open during the following steps. The client resumes
	// them when their member stops.
	kept = 3
)

// A watcher is the same watch on both systems.
type watcher struct {
	keys             span
	start            int64
	expected, actual clientv3.WatchChan
	cancel           func()
	isCompacted      bool
}

// resumeWatchers starts new watchers, and compares the events of all watchers up to now.
func (p *pair) resumeWatchers() error {
	for range resumed {
		p.watchers = append(p.watchers, p.newWatcher())
	}
	// Each watcher reads until it receives a change of its first key, which is written here.
	var marks []clientv3.Op
	for at, w := range p.watchers {
		if slices.IndexFunc(p.watchers, func(other *watcher) bool { return other.keys.key == w.keys.key }) == at {
			marks = append(marks, clientv3.OpPut(w.keys.key, "mark"))
		}
	}
	if err := p.write(marks...); err != nil {
		return err
	}
	p.marked = p.revision
	for _, w := range p.watchers {
		expected, expectedCompaction, expectedError := receive(w.expected, p.revision)
		actual, compaction, err := receive(w.actual, p.revision)
		if compaction != expectedCompaction {
			err = errors.Join(err, fmt.Errorf("the compact revision is %d, and etcd's is %d", compaction, expectedCompaction))
		}
		if err := errors.Join(expectedError, err, compare("event", expected, actual)); err != nil {
			return fmt.Errorf("watch of %q from revision %d: %w", w.keys, w.start, err)
		}
		p.events += len(actual)
		w.isCompacted = compaction != 0
	}
	p.Shuffle(len(p.watchers), func(a, b int) { p.watchers[a], p.watchers[b] = p.watchers[b], p.watchers[a] })
	open := 0
	p.watchers = slices.DeleteFunc(p.watchers, func(w *watcher) bool {
		if !w.isCompacted && open < kept {
			open++
			return false
		}
		w.cancel()
		return true
	})
	return nil
}

func (p *pair) newWatcher() *watcher {
	w := &watcher{keys: p.span(), start: p.oldRevision()}
	options := append(p.sometimes(clientv3.WithPrevKV(), clientv3.WithPrevKV(), clientv3.WithFragment()),
		clientv3.WithRange(w.keys.end), clientv3.WithRev(w.start))
	// The client opens one stream for each distinct metadata, and spreads the streams over the members.
	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(context.Background(), "stream", fmt.Sprint(p.IntN(3))))
	w.expected, w.actual = p.reference.Watch(ctx, w.keys.key, options...), p.balanced.Watch(ctx, w.keys.key, options...)
	w.cancel = cancel
	return w
}

// receive returns the events up to the revision `last`, or the compact revision if the watch was
// canceled because of a compaction.
func receive(responses clientv3.WatchChan, last int64) (events []*mvccpb.Event, compaction int64, err error) {
	timeout := time.After(cluster.Timeout)
	for newest := int64(0); newest < last; {
		select {
		case <-timeout:
			return events, 0, fmt.Errorf("no event after revision %d in %v", newest, cluster.Timeout)
		case response, isOpen := <-responses:
			if response.CompactRevision != 0 {
				return events, response.CompactRevision, nil
			}
			if !isOpen || response.Err() != nil {
				return events, 0, fmt.Errorf("the watch has ended: %v", response.Err())
			}
			if len(response.Events) > 0 && response.Events[0].Kv.ModRevision == newest {
				return events, 0, fmt.Errorf("revision %d was split between two responses", newest)
			}
			for _, event := range response.Events {
				events, newest = append(events, (*mvccpb.Event)(event)), event.Kv.ModRevision
			}
		}
	}
	return events, 0, nil
}
