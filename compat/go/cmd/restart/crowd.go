// This file checks that a crowd of authenticated clients does not notice the replacement of a member.

package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/cluster"
)

// A visitor is one client of the crowd. It writes its own key, and waits for each write in a watch.
type visitor struct {
	client *clientv3.Client
	key    string
	watch  clientv3.WatchChan
	turns  atomic.Int64
	// Set before a running member is removed. A put that this member has forwarded may then have
	// an unknown outcome.
	allowsUnknown atomic.Bool
}

// checkCrowd stops and replaces a follower and then the leader. No login, put or watch may fail. It
// then replaces a member that is still running.
func checkCrowd(s settings, c *cluster.Cluster) error {
	ctx, fail := context.WithCancelCause(context.Background())
	defer fail(nil)
	var stop atomic.Bool
	var group sync.WaitGroup
	visitors, config := make([]visitor, s.clients), c.Config(c.Members...)
	for number := range visitors {
		v := &visitors[number]
		v.key = fmt.Sprint("crowd/", number)
		group.Go(func() {
			if err := v.run(ctx, config, s.timeout, &stop); err != nil {
				fail(fmt.Errorf("client %d: %w", number, err))
			}
		})
	}
	err := replaceMembers(ctx, c, visitors)
	stop.Store(true)
	group.Wait()
	return errors.Join(context.Cause(ctx), err, c.CheckAlive())
}

func replaceMembers(ctx context.Context, c *cluster.Cluster, visitors []visitor) error {
	leader, err := c.Leader()
	if err != nil {
		return err
	}
	for _, m := range []*cluster.Member{cluster.Without(c.Members, leader)[0], leader} {
		if err := waitForTurns(ctx, visitors); err != nil {
			return err
		}
		if err := m.Replace(true); err != nil {
			return fmt.Errorf("cannot replace %s: %w", m.Name, err)
		}
	}
	if err := waitForTurns(ctx, visitors); err != nil {
		return err
	}
	for number := range visitors {
		visitors[number].allowsUnknown.Store(true)
	}
	if err := leader.Replace(false); err != nil {
		return fmt.Errorf("cannot replace the running %s: %w", leader.Name, err)
	}
	return waitForTurns(ctx, visitors)
}

// waitForTurns waits until each visitor has taken enough turns to have used all members.
func waitForTurns(ctx context.Context, visitors []visitor) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.Timeout)
	defer cancel()
	goals := make([]int64, len(visitors))
	for number := range visitors {
		goals[number] = visitors[number].turns.Load() + cluster.Size
	}
	for number, goal := range goals {
		if !poll(ctx, func() bool { return visitors[number].turns.Load() >= goal }) {
			return fmt.Errorf("client %d makes no progress", number)
		}
	}
	return nil
}

func (v *visitor) run(ctx context.Context, config clientv3.Config, timeout time.Duration, stop *atomic.Bool) (err error) {
	if v.client, err = clientv3.New(config); err != nil {
		return fmt.Errorf("the login failed: %w", err)
	}
	defer v.client.Close()
	// Start at the first revision, because the put may arrive before the watcher is created.
	v.watch = v.client.Watch(ctx, v.key, clientv3.WithRev(1))
	for pace := time.Tick(500 * time.Millisecond); !stop.Load(); <-pace {
		if err := v.takeTurn(ctx, timeout); err != nil {
			return err
		}
	}
	return nil
}

func (v *visitor) takeTurn(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	put, err := v.client.Put(ctx, v.key, "")
	if errors.Is(err, rpctypes.ErrTimeout) && v.allowsUnknown.Load() {
		return nil
	}
	if err != nil {
		return fmt.Errorf("a put failed: %w", err)
	}
	for revision := int64(0); revision < put.Header.Revision; {
		select {
		case response := <-v.watch:
			if len(response.Events) == 0 {
				return fmt.Errorf("the watch ended before revision %d: %v", put.Header.Revision, response.Err())
			}
			revision = response.Events[len(response.Events)-1].Kv.ModRevision
		case <-ctx.Done():
			return fmt.Errorf("the watch did not report revision %d", put.Header.Revision)
		}
	}
	v.turns.Add(1)
	return nil
}
