// This file counts the events that watchers receive, and measures their delay.

package main

import (
	"errors"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// moment is the time at which the write of a revision was sent, or at which its event arrived.
type moment struct {
	revision int64
	at       time.Time
}

// events records the writes of one phase of a workload, and their events.
type events struct {
	lock             sync.Mutex
	watchers         int
	writes, arrivals []moment
}

func (e *events) written(revision int64, sent time.Time) {
	e.lock.Lock()
	defer e.lock.Unlock()
	e.writes = append(e.writes, moment{revision, sent})
}

func (e *events) receive(responses clientv3.WatchChan) {
	e.watchers++
	go func() {
		for response := range responses {
			now := time.Now()
			e.lock.Lock()
			for _, event := range response.Events {
				e.arrivals = append(e.arrivals, moment{event.Kv.ModRevision, now})
			}
			e.lock.Unlock()
		}
	}()
}

func (e *events) count() (arrived, expected int) {
	e.lock.Lock()
	defer e.lock.Unlock()
	return len(e.arrivals), e.watchers * len(e.writes)
}

// finish ends a phase after its last write. It waits for all events, because a server could
// otherwise appear to use less CPU time by letting its watchers fall behind. The delay of an event
// counts from the time at which its write was sent.
func (e *events) finish() (figures, error) {
	inTime, expected := e.count()
	for begun, arrived := time.Now(), inTime; arrived < expected; arrived, _ = e.count() {
		if time.Since(begun) > timeout {
			return nil, errors.New("the watchers did not get all events")
		}
		time.Sleep(time.Millisecond)
	}

	e.lock.Lock()
	defer e.lock.Unlock()
	sent := map[int64]time.Time{}
	for _, write := range e.writes {
		sent[write.revision] = write.at
	}
	var delays tally
	for _, arrival := range e.arrivals {
		// A write that has failed may have an event too.
		if at, isKnown := sent[arrival.revision]; isKnown {
			delays.latencies = append(delays.latencies, arrival.at.Sub(at))
		}
	}
	e.writes, e.arrivals = nil, nil
	if len(delays.latencies) == 0 {
		return nil, nil
	}
	slices.Sort(delays.latencies)
	return figures{
		"delivered_percent": 100 * float64(inTime) / float64(expected),
		"event_p50_us":      delays.percentile(50),
		"event_max_us":      delays.percentile(100),
	}, nil
}
