// This file measures the replication lag of a standby while clients write to etcd at full speed.

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/cluster"
)

const (
	lagIdle    = "lag/idle-start"
	lagBusy    = "lag/busy-start"
	lagRestart = "lag/restart"

	loadConnections = 8
	loadKeys        = 10_000
	loadValueBytes  = 256
	// aloneTime is how long etcd runs under load before the standby starts or restarts.
	aloneTime = 5 * time.Second

	revisionInterval = 10 * time.Millisecond
	metricInterval   = 100 * time.Millisecond
	lagMetric        = "raft_standby_lag_seconds"
)

const lagLegend = `
%d callers put values of %d bytes as fast as etcd accepts them. In lag/idle-start, the standby starts
before the load. Otherwise it starts or restarts after the load has run for %v, at the rate "alone/s".
"catch-up" is the time until the standby is less than %v behind. After that, the lag of each revision is
measured from etcd's acknowledgment until every standby member returns that revision in a read.
"metric" is the highest value of %s.

`

const lagColumns = "%-16s%9v%10v%8v%9v%9v%9v%9v\n"

type lag struct {
	alone, rate int // puts/s, without and with the standby
	catchUp     time.Duration
	sorted      []time.Duration // the lags of all revisions
	metric      time.Duration
}

// sighting records the time at which a revision was observed.
type sighting struct {
	revision int64
	at       time.Time
}

func measureLags(s settings) error {
	var errs []error
	for index, name := range s.selected(lagIdle, lagBusy, lagRestart) {
		if index == 0 {
			fmt.Printf(lagLegend, s.callers, loadValueBytes, aloneTime, lagMax, lagMetric)
			fmt.Printf(lagColumns, "", "alone/s", "catch-up", "puts/s", "median", "p99", "most", "metric")
		}
		var l lag
		if err := cluster.With(s.etcd, func(etcd *cluster.Cluster) error { return l.measure(etcd, s, name) }); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", name, err))
			continue
		}
		var alone any = "-"
		if name != lagIdle {
			alone = l.alone
		}
		percentile := func(percent int) time.Duration { return l.sorted[(len(l.sorted)-1)*percent/100] }
		fmt.Printf(lagColumns, name, alone, seconds(l.catchUp), l.rate,
			seconds(percentile(50)), seconds(percentile(99)), seconds(percentile(100)), seconds(l.metric))
		if percentile(100) >= lagMax {
			errs = append(errs, fmt.Errorf("%s: the lag is not below %v", name, lagMax))
		}
	}
	return errors.Join(errs...)
}

func (l *lag) measure(etcd *cluster.Cluster, s settings, name string) error {
	writes := newLoad()
	defer writes.stop()
	runAlone := func() error {
		err := writes.start(etcd, s.callers)
		time.Sleep(aloneTime)
		l.alone = rate(writes.since(time.Time{}), aloneTime)
		return err
	}
	if name == lagBusy {
		if err := runAlone(); err != nil {
			return err
		}
	}
	start := time.Now()
	return etcd.WithStandby(s.raft, func(standby cluster.Standby) error {
		if name == lagRestart {
			if err := errors.Join(standby.WaitHealthy(), standby.WhileDown(runAlone)); err != nil {
				return err
			}
			start = time.Now()
		}
		if err := catchUp(standby); err != nil {
			return err
		}
		if l.catchUp = time.Since(start); name == lagIdle {
			if err := writes.start(etcd, s.callers); err != nil {
				return err
			}
		}
		return errors.Join(l.observe(standby, writes, s.duration), etcd.CheckAlive())
	})
}

// catchUp waits until the standby can reach etcd's current revision in less than lagMax.
func catchUp(standby cluster.Standby) error {
	for begin := time.Now(); time.Since(begin) < cluster.Timeout; {
		start := time.Now()
		if err := standby.WaitHealthy(); err != nil || time.Since(start) < lagMax {
			return err
		}
	}
	return fmt.Errorf("the standby does not catch up in %v", cluster.Timeout)
}

// observe measures the lag for the given duration, and then stops the load.
func (l *lag) observe(standby cluster.Standby, writes *load, duration time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), duration+cluster.Timeout)
	defer cancel()
	var group sync.WaitGroup
	var seen [cluster.Size][]sighting
	var errs [cluster.Size + 1]error
	start := time.Now()
	for index, m := range standby.Members {
		group.Go(func() { seen[index], errs[index] = pollRevision(ctx, m, writes) })
	}
	for ; time.Since(start) < duration && errs[cluster.Size] == nil; time.Sleep(metricInterval) {
		value, found, err := standby.Members[0].Metric(ctx, lagMetric)
		if err == nil && !found {
			err = fmt.Errorf("the standby has no metric %s", lagMetric)
		}
		l.metric, errs[cluster.Size] = max(l.metric, time.Duration(value*float64(time.Second))), err
	}
	writes.stop()
	acknowledged := writes.since(start)
	l.rate = rate(acknowledged, time.Since(start))
	group.Wait()
	if err := errors.Join(errs[:]...); err != nil {
		return err
	}
	if len(acknowledged) == 0 {
		return errors.New("etcd has acknowledged no put")
	}
	l.sorted = lags(acknowledged, seen[:])
	return nil
}

// pollRevision repeatedly records a member's revision, until the load has stopped and the member
// has reached the last acknowledged revision.
func pollRevision(ctx context.Context, m *cluster.Member, writes *load) (seen []sighting, err error) {
	for ; ; time.Sleep(revisionInterval) {
		revision, err := m.Revision(ctx)
		if err != nil {
			return nil, err
		}
		if seen = append(seen, sighting{revision, time.Now()}); writes.endsBy(revision) {
			return seen, nil
		}
	}
}

// lags returns how long each write took to reach the slowest member, in ascending order.
func lags(acknowledged []sighting, members [][]sighting) (all []time.Duration) {
	for _, write := range acknowledged {
		var lag time.Duration
		for _, seen := range members {
			first := sort.Search(len(seen), func(index int) bool { return seen[index].revision >= write.revision })
			lag = max(lag, seen[first].at.Sub(write.at))
		}
		all = append(all, lag)
	}
	slices.Sort(all)
	return all
}

func rate(writes []sighting, duration time.Duration) int {
	return int(float64(len(writes)) / duration.Seconds())
}

// load is a group of callers that send puts as fast as etcd responds.
type load struct {
	running context.Context
	cancel  context.CancelFunc
	callers sync.WaitGroup

	mutex        sync.Mutex
	acknowledged []sighting
	newest       int64
	hasStopped   bool
}

func newLoad() *load {
	l := &load{}
	l.running, l.cancel = context.WithCancel(context.Background())
	return l
}

// start starts the callers. They send to the leader, which gives the highest throughput.
func (l *load) start(etcd *cluster.Cluster, callers int) error {
	leader, err := etcd.Leader()
	if err != nil {
		return err
	}
	var clients []*clientv3.Client
	for range loadConnections {
		client, err := etcd.Client(leader)
		if err != nil {
			return err
		}
		context.AfterFunc(l.running, func() { client.Close() })
		clients = append(clients, client)
	}
	value := strings.Repeat("v", loadValueBytes)
	for caller := range callers {
		l.callers.Go(func() {
			client := clients[caller%loadConnections]
			for number := caller; l.running.Err() == nil; number += callers {
				// Ignore errors, because an overloaded etcd rejects some puts.
				if response, err := client.Put(l.running, fmt.Sprint("load/", number%loadKeys), value); err == nil {
					l.note(sighting{response.Header.Revision, time.Now()})
				}
			}
		})
	}
	return nil
}

func (l *load) note(write sighting) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.acknowledged, l.newest = append(l.acknowledged, write), max(l.newest, write.revision)
}

func (l *load) stop() {
	l.cancel()
	l.callers.Wait()
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.hasStopped = true
}

// since returns the writes that were acknowledged at or after start.
func (l *load) since(start time.Time) []sighting {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return slices.DeleteFunc(slices.Clone(l.acknowledged), func(write sighting) bool { return write.at.Before(start) })
}

// endsBy reports whether the load has stopped and no acknowledged write has a higher revision than
// the given one.
func (l *load) endsBy(revision int64) bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.hasStopped && l.newest <= revision
}
