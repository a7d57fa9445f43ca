// This file measures the longest gap between acknowledged writes during a cutover.

package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/cluster"
)

const (
	pauseEmpty = "pause/empty"
	pauseFull  = "pause/full"
	// pauseFrozen repeats pauseFull, but freezes etcd instead of killing it. This shows how much of
	// the pause remains without the time that etcd's processes take to exit.
	pauseFrozen = "pause/frozen"

	valueBytes      = 4000
	keysPerMegabyte = 250

	writeInterval = 5 * time.Millisecond
	// margin is how long the writer runs before the cutover command starts, and again after its
	// first successful write once the command has finished.
	margin = time.Second
	// reconnectMax is the longest that gRPC backs off after its first failed connection attempt.
	reconnectMax = 1200 * time.Millisecond
)

const pauseLegend = `
Times are in seconds. "import" is the time until every standby member has the data. "command" is the
duration of raft standby cutover, and "fenced" is the part from fencing etcd to promoting the standby.
"exit" is the part of "fenced" in which the kernel tears down the killed etcd. "pause" is the longest gap
between two acknowledged writes of etcd's Go client, with its default settings.

`

const pauseColumns = "%-14s%8v%9v%9v%9v%9v%9v%9v%8v\n"

type pause struct {
	stop                                     func(cluster.Standby) string
	imported, command, fenced, exit, longest time.Duration
	failed                                   int
}

func measurePauses(s settings) error {
	var errs []error
	pauses := map[string]pause{}
	for index, name := range s.selected(pauseEmpty, pauseFull, pauseFrozen) {
		if index == 0 {
			fmt.Print(pauseLegend)
			fmt.Printf(pauseColumns, "", "MB", "keys", "import", "command", "fenced", "exit", "pause", "failed")
		}
		p := pause{stop: cluster.Standby.StopCommand}
		if name == pauseFrozen {
			p.stop = cluster.Standby.FreezeCommand
		}
		megabytes := map[string]int{pauseFull: s.megabytes, pauseFrozen: s.megabytes}[name]
		if err := cluster.With(s.etcd, func(etcd *cluster.Cluster) error { return p.measure(etcd, s.raft, megabytes) }); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", name, err))
			continue
		}
		fmt.Printf(pauseColumns, name, megabytes, megabytes*keysPerMegabyte,
			seconds(p.imported), seconds(p.command), seconds(p.fenced), seconds(p.exit), seconds(p.longest), p.failed)
		if pauses[name] = p; p.longest > pauseMax {
			errs = append(errs, fmt.Errorf("%s: the pause is longer than %v", name, pauseMax))
		}
		if empty, found := pauses[pauseEmpty]; found && p.exceeds(empty) {
			errs = append(errs, fmt.Errorf("%s: the pause grows with the data, by more than %v", name, growthMax))
		}
	}
	return errors.Join(errs...)
}

// exceeds reports whether p is clearly longer than other. Two delays do not count. One is gRPC's
// reconnect backoff, which occurs at random, if the client's first connection attempt is too early.
// The other is the time that etcd takes to exit, which the standby cannot shorten.
func (p pause) exceeds(other pause) bool {
	allowed := growthMax + p.exit - other.exit
	return p.fenced > other.fenced+allowed || p.longest > max(other.longest, other.fenced+reconnectMax)+allowed
}

func (p *pause) measure(etcd *cluster.Cluster, raft string, megabytes int) error {
	if err := fill(etcd, megabytes); err != nil {
		return err
	}
	config := etcd.Config(etcd.Members...)
	// Use gRPC's default settings, so that the pause includes its reconnect backoff.
	config.DialOptions = nil
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	defer client.Close()
	start := time.Now()
	return etcd.WithStandby(raft, func(standby cluster.Standby) error {
		if err := standby.WaitHealthy(); err != nil {
			return err
		}
		p.imported = time.Since(start)
		ctx, cancel := context.WithTimeout(context.Background(), cluster.Timeout)
		defer cancel()
		exited := make(chan error, 1)
		go func() {
			var err error
			p.exit, err = standby.TimeExit(ctx)
			exited <- err
		}()
		revisions, err := p.cutover(ctx, standby, client)
		if err != nil {
			return err
		}
		if err := <-exited; err != nil {
			return err
		}
		return checkData(ctx, client, megabytes*keysPerMegabyte, revisions)
	})
}

func fill(etcd *cluster.Cluster, megabytes int) error {
	// etcd accepts at most 128 operations per transaction.
	const keysPerWrite, writers = keysPerMegabyte / 2, 4
	leader, err := etcd.Leader()
	if err != nil {
		return err
	}
	var group sync.WaitGroup
	errs := make([]error, writers)
	for writer := range writers {
		group.Go(func() {
			for first := writer * keysPerWrite; first < megabytes*keysPerMegabyte && errs[writer] == nil; first += writers * keysPerWrite {
				errs[writer] = putData(leader.Probe(), first, keysPerWrite)
			}
		})
	}
	group.Wait()
	return errors.Join(append(errs, etcd.WaitHealthy())...)
}

func putData(client *clientv3.Client, first, count int) error {
	var puts []clientv3.Op
	value := make([]byte, valueBytes)
	for number := range count {
		rand.Read(value)
		puts = append(puts, clientv3.OpPut(fmt.Sprintf("data/%09d", first+number), string(value)))
	}
	ctx, cancel := context.WithTimeout(context.Background(), cluster.Timeout)
	defer cancel()
	if _, err := client.Txn(ctx).Then(puts...).Commit(); err != nil {
		return fmt.Errorf("filling etcd: %w", err)
	}
	return nil
}

// cutover runs the cutover command while a client keeps writing. It returns the revision of each
// acknowledged key.
func (p *pause) cutover(ctx context.Context, standby cluster.Standby, client *clientv3.Client) (map[string]int64, error) {
	ended := make(chan error, 1)
	go func() {
		time.Sleep(margin)
		start := time.Now()
		output, err := standby.Cutover(ctx, "--stop", p.stop(standby))
		var result struct {
			Fenced int64 `json:"fenced_ms"`
		}
		if err == nil {
			err = json.Unmarshal(output, &result)
		}
		p.command, p.fenced = time.Since(start), time.Duration(result.Fenced)*time.Millisecond
		ended <- err
	}()
	revisions, last := map[string]int64{}, time.Now()
	var resumed time.Time
	for number := 0; resumed.IsZero() || last.Sub(resumed) < margin; number++ {
		key := fmt.Sprint("writer/", number)
		response, err := client.Put(ctx, key, "")
		if ctx.Err() != nil {
			return nil, errors.Join(<-ended, fmt.Errorf("the writer gives up after %v: %w", cluster.Timeout, err))
		}
		if err != nil {
			p.failed++
		} else {
			revisions[key], p.longest, last = response.Header.Revision, max(p.longest, time.Since(last)), time.Now()
			if resumed.IsZero() && len(ended) > 0 {
				resumed = last
			}
		}
		time.Sleep(writeInterval)
	}
	return revisions, <-ended
}

// checkData returns an error if the cutover lost a key or changed a key's revision.
func checkData(ctx context.Context, client *clientv3.Client, keys int, revisions map[string]int64) error {
	data, err := client.Get(ctx, "data/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return err
	}
	written, err := client.Get(ctx, "writer/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	for _, kv := range written.Kvs {
		if revisions[string(kv.Key)] == kv.ModRevision {
			delete(revisions, string(kv.Key))
		}
	}
	if data.Count != int64(keys) || len(revisions) > 0 {
		return fmt.Errorf("%d of %d keys are there, and %d acknowledged writes are missing", data.Count, keys, len(revisions))
	}
	return nil
}
