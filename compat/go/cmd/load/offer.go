// This file schedules the requests of a workload, and records their latencies.

package main

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// timeout is the request timeout. It is also recorded as the latency of every failed request, so
// that fast rejections cannot improve the results.
const timeout = 10 * time.Second

type call func(context.Context) error

type failures struct {
	lock  sync.Mutex
	count int
	first string
}

func (f *failures) add(err error) {
	if err == nil {
		return
	}
	f.lock.Lock()
	defer f.lock.Unlock()
	if f.count++; f.count == 1 {
		f.first = err.Error()
	}
}

type tally struct {
	answered  float64
	latencies []time.Duration // sorted
	took      time.Duration
}

func (t tally) percentile(percent float64) int64 {
	count := len(t.latencies)
	return t.latencies[min(count-1, int(float64(count)*percent/100))].Microseconds()
}

// offer sends requests for the given duration, and waits for their responses. If rate is not 0,
// latency is measured from the time at which a request was scheduled, even if no caller was free to
// send it then.
func offer(callers []call, rate float64, duration time.Duration, failed *failures) (t tally) {
	var lock sync.Mutex
	begun := time.Now()
	// The seed is fixed, so that all servers get the same bursts.
	last, random := begun, rand.New(rand.NewPCG(1, uint64(rate)))
	next := func() time.Time {
		if rate == 0 {
			return time.Now()
		}
		lock.Lock()
		defer lock.Unlock()
		last = last.Add(time.Duration(random.ExpFloat64() / rate * float64(time.Second)))
		return last
	}
	var group sync.WaitGroup
	for _, caller := range callers {
		group.Go(func() {
			for due := next(); due.Sub(begun) < duration; due = next() {
				time.Sleep(time.Until(due))
				ctx, cancel := context.WithDeadline(context.Background(), due.Add(timeout))
				err := caller(ctx)
				latency := time.Since(due)
				cancel()
				failed.add(err)
				lock.Lock()
				if err == nil {
					t.answered++
				} else {
					latency = timeout
				}
				t.latencies = append(t.latencies, latency)
				lock.Unlock()
			}
		})
	}
	group.Wait()
	t.took = max(duration, time.Since(begun))
	slices.Sort(t.latencies)
	return t
}
