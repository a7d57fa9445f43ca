// This file measures latency, health checks, memory and leases while a greedy client runs.

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/cluster"
)

const (
	// answerTimeout is the timeout for the polite client's requests and for health checks.
	answerTimeout = 10 * time.Second
	// growthMax is the memory growth, in bytes, at which a scenario is aborted. It protects the
	// machine from a server that does not limit its memory.
	growthMax = 2 << 30
	leaseTTL  = 3 * time.Second
)

type result struct {
	beside              service
	work                // of the greedy client
	livez               time.Duration
	growth, storeGrowth float64 // bytes
	budget              float64 // the client memory limit in bytes; 0 if the servers report none
	deadLease           time.Duration
	faults              []error
}

// service is the throughput and latency that the polite client observed.
type service struct {
	rate float64
	p99  time.Duration
}

func measure(c *cluster.Cluster, s scenario, duration time.Duration) (r result, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), cluster.Timeout+3*duration)
	defer cancel()
	leader, err := c.Leader()
	if err != nil {
		return r, err
	}
	if s.prepare != nil {
		if err := errors.Join(s.prepare(ctx, leader.Probe()), c.WaitHealthy()); err != nil {
			return r, err
		}
	}
	if r.budget, _, err = leader.Metric(ctx, cluster.ClientMemoryLimit); err != nil {
		return r, err
	}
	before, err := leader.Probe().Status(ctx, leader.URL())
	if err != nil {
		return r, err
	}
	if err := r.measureBeside(c, leader, s, duration); err != nil {
		return r, err
	}
	after, err := leader.Probe().Status(ctx, leader.URL())
	if err == nil {
		r.storeGrowth = float64(max(0, after.DbSizeInUse-before.DbSizeInUse))
	}
	return r, err
}

// measureBeside runs the greedy client, and concurrently runs the polite client and all other
// probes.
func (r *result) measureBeside(c *cluster.Cluster, leader *cluster.Member, s scenario, duration time.Duration) error {
	growth, err := trackMemory(c)
	if err != nil {
		return err
	}
	holder, err := c.Client(leader)
	if err != nil {
		return err
	}
	defer holder.Close()
	greedy, err := startChild(s, leader)
	if err != nil {
		return err
	}
	if s.hasLeases {
		duration = max(duration, 3*leaseTTL)
	}
	running, stop := context.WithTimeout(context.Background(), duration)
	defer stop()
	var group sync.WaitGroup
	r.faults = make([]error, 6)
	group.Go(func() { r.beside, r.faults[0] = bePolite(running, leader.Probe()) })
	group.Go(func() { r.livez, r.faults[1] = askRepeatedly(running, leader, "/livez", 100*time.Millisecond) })
	group.Go(func() { _, r.faults[2] = askRepeatedly(running, leader, "/readyz", time.Second) })
	group.Go(func() { _, r.faults[3] = askRepeatedly(running, leader, "/metrics", time.Second) })
	if s.hasLeases {
		group.Go(func() { r.deadLease, r.faults[4] = checkLeases(running, holder) })
	}
	for ; running.Err() == nil; time.Sleep(20 * time.Millisecond) {
		if r.growth, err = growth(); err != nil || r.growth > max(growthMax, 2*r.budget) {
			r.faults[5] = errors.Join(errors.New("stopped early, because a server has ended or took too much memory"), err)
			stop()
		}
	}
	r.work, err = greedy.stop()
	group.Wait()
	return err
}

// trackMemory returns a function that reports the largest growth of any member's resident memory
// since trackMemory was called.
func trackMemory(c *cluster.Cluster) (func() (float64, error), error) {
	var before [cluster.Size]float64
	for at, m := range c.Members {
		err := m.ResetPeakMemory()
		if err == nil {
			before[at], err = m.PeakMemory()
		}
		if err != nil {
			return nil, err
		}
	}
	return func() (growth float64, err error) {
		for at, m := range c.Members {
			peak, err := m.PeakMemory()
			if err != nil {
				return growth, err
			}
			growth = max(growth, peak-before[at])
		}
		return growth, nil
	}, nil
}

// timed makes a call, and returns how long it took.
func timed(call func(context.Context) error) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(context.Background(), answerTimeout)
	defer cancel()
	start := time.Now()
	err := call(ctx)
	return time.Since(start), err
}

// bePolite sends one request at a time, alternating between puts and gets.
func bePolite(running context.Context, client *clientv3.Client) (service, error) {
	operations := []clientv3.Op{clientv3.OpPut("polite", "please"), clientv3.OpGet("polite")}
	start, failed := time.Now(), 0
	var times []time.Duration
	var last error
	for len(times) == 0 || running.Err() == nil {
		took, err := timed(func(ctx context.Context) error {
			_, err := client.Do(ctx, operations[len(times)%2])
			return err
		})
		if times = append(times, took); err != nil {
			failed++
			last = fmt.Errorf("%d calls of the polite client failed, the last with: %w", failed, err)
		}
	}
	rate := float64(len(times)-failed) / time.Since(start).Seconds()
	slices.Sort(times)
	return service{rate, times[len(times)*99/100]}, last
}

func askRepeatedly(running context.Context, m *cluster.Member, path string, pause time.Duration) (slowest time.Duration, err error) {
	for ; err == nil && running.Err() == nil; time.Sleep(pause) {
		var took time.Duration
		took, err = timed(func(ctx context.Context) error {
			_, err := m.Get(ctx, path)
			return err
		})
		slowest = max(slowest, took)
	}
	return slowest, err
}

// checkLeases checks that a lease survives if it is renewed, and expires if it is not. It returns
// how long the unrenewed lease lasted.
func checkLeases(running context.Context, client *clientv3.Client) (lasted time.Duration, err error) {
	// Wait until the overload has reached a steady state.
	time.Sleep(leaseTTL / 3)
	live, err := client.Grant(running, int64(leaseTTL.Seconds()))
	if err != nil {
		return 0, fmt.Errorf("granting a lease: %w", err)
	}
	renewals, err := client.KeepAlive(client.Ctx(), live.ID)
	if err != nil {
		return 0, err
	}
	lasted, err = outlive(running, client)
	for running.Err() == nil {
		select {
		case renewal := <-renewals:
			if renewal == nil {
				return lasted, errors.Join(err, errors.New("a live holder has lost its lease"))
			}
		case <-running.Done():
		}
	}
	return lasted, err
}

// outlive grants a lease and lets it expire. It returns the time from the grant until a watcher
// sees the deletion of the lease's key.
func outlive(running context.Context, client *clientv3.Client) (time.Duration, error) {
	lease, err := client.Grant(running, int64(leaseTTL.Seconds()))
	if err != nil {
		return 0, fmt.Errorf("granting a lease: %w", err)
	}
	start := time.Now()
	put, err := client.Put(running, "dead", "holder", clientv3.WithLease(lease.ID))
	if err != nil {
		return 0, fmt.Errorf("a put with a new lease: %w", err)
	}
	ctx, cancel := context.WithDeadline(running, start.Add(2*leaseTTL))
	defer cancel()
	if response := <-client.Watch(ctx, "dead", clientv3.WithRev(put.Header.Revision+1)); len(response.Events) == 0 {
		return 0, fmt.Errorf("the lease of a dead holder, with a TTL of %v, has not ended in %.1f s", leaseTTL, time.Since(start).Seconds())
	}
	return time.Since(start), nil
}
