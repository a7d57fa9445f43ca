// This file runs one scenario on one cluster.

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/cluster"
)

// A result is one row of the table.
type result struct {
	work                   // of the load
	p99      time.Duration // of the healthy client
	peak     string        // the highest resident memory of any member, and the limit
	measured string
	faults   error
}

func (r *result) fail(err error) {
	r.faults = errors.Join(r.faults, err)
}

func (r *result) atMost(value, limit float64, unit string) {
	r.measured = fmt.Sprintf("%.2f %s", value, unit)
	if value > limit {
		r.fail(fmt.Errorf("the target is at most %v %s", limit, unit))
	}
}

// A trial is a scenario in progress.
type trial struct {
	scenario
	result
	cluster *cluster.Cluster
	leader  *cluster.Member
}

// measure runs a scenario on a new cluster. It returns an error only if the setup or cleanup fails.
func measure(options cluster.Options, s scenario) (_ result, err error) {
	options.Access, options.Memory = cluster.Plain, 1<<30
	if s.isHostile() {
		options.Access = cluster.Password
	}
	if s.isSmall {
		options.Memory = 256 << 20
	}
	if err := os.RemoveAll(options.Dir); err != nil {
		return result{}, err
	}
	c, err := cluster.Start(options)
	if err != nil {
		return result{}, err
	}
	defer func() {
		err = errors.Join(err, c.Close())
		for _, m := range c.Members {
			err = errors.Join(err, os.RemoveAll(m.DataDir()))
		}
	}()
	t := trial{scenario: s, cluster: c}
	if t.leader, err = c.Leader(); err != nil {
		return result{}, err
	}
	t.fail(t.run())
	peak := 0
	for _, m := range c.Members {
		bytes, err := m.PeakMemory()
		t.fail(err)
		peak = max(peak, int(bytes))
	}
	t.peak = fmt.Sprintf("%d/%d", peak>>20, options.Memory>>20)
	if err := c.CheckAlive(); err != nil {
		// An OOM kill explains all other faults.
		t.peak, t.faults = "-", err
	}
	return t.result, nil
}

func (t *trial) run() error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	var monitor sync.WaitGroup
	defer monitor.Wait()
	defer cancel()
	monitor.Go(func() {
		for ctx.Err() == nil && t.cluster.CheckAlive() == nil {
			time.Sleep(50 * time.Millisecond)
		}
		cancel()
	})
	admin := t.leader.Probe()
	if err := fill(ctx, admin, t.keys); err != nil {
		return fmt.Errorf("writing the keys: %w", err)
	}
	before, err := admin.Put(ctx, "term", "")
	if err != nil {
		return err
	}
	if t.kind == cost {
		t.fail(t.measure(t, ctx))
	} else {
		t.fail(t.runLoad(ctx))
	}
	reading, stop := context.WithTimeout(ctx, callTimeout)
	defer stop()
	after, err := admin.Get(reading, "term")
	if err != nil {
		return fmt.Errorf("a read after the load: %w", err)
	}
	if after.Header.RaftTerm != before.Header.RaftTerm {
		return fmt.Errorf("an election raised the term from %d to %d", before.Header.RaftTerm, after.Header.RaftTerm)
	}
	return nil
}

// runLoad runs the scenario's load beside a healthy client.
func (t *trial) runLoad(ctx context.Context) error {
	h, err := t.newHealthy(ctx)
	if err != nil {
		return err
	}
	load, err := t.startChild(ctx)
	if err != nil {
		return err
	}
	defer load.kill()
	wait := func() { t.work, err = load.wait() }
	if t.kind == frozen {
		wait()
		t.fail(load.freeze())
		// Frozen watchers need events. These puts must not precede the measurement, because a
		// stall could then pass while they wait.
		wait = func() {
			end := time.After(5 * time.Second)
			for range 2 {
				_, err := h.client.Put(ctx, watchedKey, noise[:500_000])
				t.fail(err)
			}
			<-end
		}
	}
	h.runDuring(ctx, wait)
	if !t.isHostile() {
		t.fail(t.work.err("the load"))
	}
	return err
}

// distantPuts measures the median duration of a put of 1 MB, including its commit, in round trips.
func (t *trial) distantPuts(ctx context.Context) error {
	const roundTrip, address = 80 * time.Millisecond, "127.0.0.1:3000"
	self, err := os.Executable()
	if err != nil {
		return err
	}
	link := exec.Command(filepath.Join(self, "../slow"), "link", (roundTrip / 2).String(), address, t.leader.ClientAddress())
	if err := link.Start(); err != nil {
		return err
	}
	defer child{command: link}.kill()
	config := t.cluster.Config()
	config.Endpoints = []string{address}
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	defer client.Close()
	var trips []float64
	for ; t.Done < 7; t.Done++ {
		start := time.Now()
		if _, err := client.Put(ctx, "distant", noise[:1_000_000]); err != nil {
			return err
		}
		trips = append(trips, time.Since(start).Seconds()/roundTrip.Seconds())
	}
	slices.Sort(trips)
	t.atMost(trips[len(trips)/2], 3, "round trips")
	return nil
}

// renewals sends 100 renewals/s through all members, and measures what a member writes on average.
func (t *trial) renewals(ctx context.Context) error {
	const leases, count = 100, 500
	members := t.cluster.Members
	for id := range int64(leases) {
		grant := &pb.LeaseGrantRequest{ID: id + 1, TTL: 100}
		if _, err := clientv3.RetryLeaseClient(t.leader.Probe()).LeaseGrant(ctx, grant); err != nil {
			return err
		}
	}
	written := func() (mean float64) {
		for _, m := range members {
			bytes, err := m.WrittenBytes()
			t.fail(err)
			mean += bytes / cluster.Size
		}
		return mean
	}
	// Do not count the grants, which etcd writes to its database in the background.
	time.Sleep(time.Second)
	before, start := written(), time.Now()
	if before == 0 {
		return errors.New("the kernel counts no disk writes; move the target directory to a disk")
	}
	var calls counter
	calls.each(count, count, func(n int) error {
		time.Sleep(time.Duration(n) * 10 * time.Millisecond)
		_, err := members[n%cluster.Size].Probe().KeepAliveOnce(ctx, clientv3.LeaseID(n%leases+1))
		return err
	})
	t.atMost((written()-before)/1e9/time.Since(start).Hours()*24, 3, "GB/day")
	t.work = calls.total()
	return t.work.err("the load")
}
