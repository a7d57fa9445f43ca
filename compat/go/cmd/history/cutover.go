package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"syscall"
	"time"

	"raft/compat/internal/cluster"
	"raft/compat/internal/history"
)

// whileFollowing lists the faults that each round injects before the cutover, first into etcd and
// then into the standby.
var whileFollowing = []fault{
	{kind: cluster.Kill, victims: leader, length: 2 * time.Second},
	{kind: cluster.Partition, victims: leader, length: 3 * time.Second},
	{kind: cluster.Pause, victims: leader, length: 3 * time.Second},
}

// cutover is a round that starts on etcd and migrates to a standby, which is a Raftwright cluster
// that replicates etcd. The clients are not recreated or reconfigured.
//
// The round has three phases: follow injects faults while the standby replicates etcd, promote runs
// the cutover and interrupts it several times, and serve injects faults into the new cluster.
type cutover struct {
	*round
	standby cluster.Standby
	holders *holders
	stopped time.Duration // etcd was still running at this time
}

// cutoverBy returns a round that migrates from etcd to the given raft binary.
func cutoverBy(program string) func(*round) error {
	return func(r *round) error {
		t := cutover{round: r, holders: startHolders(r.workload, r.random.Uint64())}
		return r.cluster.WithStandby(program, func(standby cluster.Standby) error {
			t.standby = standby
			for _, step := range []func() error{standby.WaitHealthy, t.follow, t.promote, t.serve} {
				if err := step(); err != nil {
					return err
				}
			}
			return nil
		})
	}
}

func (t *cutover) follow() error {
	etcd, standby := side{t.cluster, t.cluster.Members, "etcd: "}, side{t.standby, t.standby.Members, "standby: "}
	if err := t.injectFaults(whileFollowing, t.length/3, etcd, standby); err != nil {
		return err
	}
	if err := t.step("kill the standby, and compact etcd past it", t.compactPastStandby); err != nil {
		return err
	}
	if err := t.step("kill a cutover that waits for the stop of etcd, and abort it", t.abort); err != nil {
		return err
	}
	return t.injectFaults(nil, max(t.length*2/3, t.workload.clock.now()+time.Second), etcd, standby)
}

func (t *cutover) promote() error {
	if err := t.step("kill a cutover that has fenced etcd", t.killAfterFence); err != nil {
		return err
	}
	if t.random.IntN(2) == 0 {
		if err := t.step("restart the leader of the standby", t.restartLeader); err != nil {
			return err
		}
	}
	if err := t.step("kill a cutover that has stopped etcd", t.killAfterStop); err != nil {
		return err
	}
	return t.step("take over", func(ctx context.Context) error {
		if _, err := t.standby.Cutover(ctx, "--stop", t.standby.StopCommand()); err != nil {
			return err
		}
		return t.holders.checkInherited(t.standby.Cluster, t.stopped)
	})
}

// serve injects faults into the promoted standby, as an ordinary round does.
func (t *cutover) serve() error {
	promoted := side{t.standby.Cluster, t.standby.Members, ""}
	if err := t.injectFaults(opening[:2], t.length, promoted); err != nil {
		return err
	}
	if err := t.holders.finish(t.stopped); err != nil {
		return err
	}
	return t.workload.finish()
}

// step runs an action, and records it in the history's list of faults.
func (t *cutover) step(what string, do func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), cluster.Timeout)
	defer cancel()
	record := history.Fault{Start: t.workload.clock.now(), What: what}
	announce(record)
	err := do(ctx)
	record.End = t.workload.clock.now()
	t.faults = append(t.faults, record)
	return err
}

// compactPastStandby compacts revisions that the standby has not replicated yet, which forces the
// standby to reimport etcd's data.
func (t *cutover) compactPastStandby(ctx context.Context) error {
	if err := t.standby.WhileDown(func() error { return t.compact(ctx) }); err != nil {
		return err
	}
	if err := t.standby.Reimport(ctx); err != nil {
		return err
	}
	return t.standby.WaitHealthy()
}

// compact waits for new revisions, and compacts etcd's history up to them once no client needs the
// older revisions.
func (t *cutover) compact(ctx context.Context) error {
	// Wait for two revisions, because a watch can still start at the compaction revision itself.
	if err := t.awaitRevisions(ctx, 2); err != nil {
		return err
	}
	revision := t.workload.releaseHistory()
	if err := t.awaitRevisions(ctx, 1); err != nil {
		return err
	}
	if _, err := t.cluster.Members[0].Probe().Compact(ctx, revision); err != nil {
		return fmt.Errorf("compacting etcd: %w", err)
	}
	// Wait until every etcd member has applied the compaction.
	return t.cluster.WaitHealthy()
}

// awaitRevisions waits until etcd has created `count` more revisions, and all long-lived watches
// have received them.
func (t *cutover) awaitRevisions(ctx context.Context, count int64) error {
	now, err := t.cluster.Members[0].Probe().Get(ctx, prefix)
	if err != nil {
		return fmt.Errorf("reading from etcd: %w", err)
	}
	return t.cluster.WaitFor("further writes to etcd", func(context.Context) error {
		if !t.workload.haveWatchesReached(now.Header.Revision + count) {
			return errors.New("a watch does not have them")
		}
		return nil
	})
}

func (t *cutover) abort(ctx context.Context) error {
	err := t.killWhen(ctx, "the request to stop etcd", func(ctx context.Context) error {
		phase, err := t.standby.Phase(ctx)
		if err == nil && phase != "stopping" {
			return fmt.Errorf("the phase is %q", phase)
		}
		return err
	})
	if err != nil {
		return err
	}
	if _, err := t.standby.Cutover(ctx, "--abort"); err != nil {
		return err
	}
	return errors.Join(t.awaitRevisions(ctx, 1), t.standby.WaitHealthy())
}

func (t *cutover) killAfterFence(ctx context.Context) error {
	return t.killWhen(ctx, "the fence", func(ctx context.Context) error {
		list, err := t.cluster.Members[0].Probe().AlarmList(ctx)
		if err == nil && len(list.Alarms) == 0 {
			return errors.New("etcd has no alarm")
		}
		return err
	})
}

// killWhen starts a cutover without a command to stop etcd, and kills the cutover as soon as the
// condition holds.
func (t *cutover) killWhen(ctx context.Context, what string, condition func(context.Context) error) error {
	running, kill := context.WithCancel(ctx)
	defer kill()
	ended := make(chan error, 1)
	go func() {
		_, err := t.standby.Cutover(running)
		ended <- err
	}()
	err := t.cluster.WaitFor(what, func(ctx context.Context) error {
		if len(ended) > 0 {
			return nil
		}
		return condition(ctx)
	})
	kill()
	return errors.Join(err, checkKilled(<-ended))
}

func (t *cutover) restartLeader(context.Context) error {
	leader, err := t.standby.Leader()
	if err != nil {
		return err
	}
	return errors.Join(leader.Kill(), leader.Start())
}

func (t *cutover) killAfterStop(ctx context.Context) error {
	if err := t.cluster.CheckAlive(); err != nil {
		return err
	}
	t.stopped = t.workload.clock.now()
	_, err := t.standby.Cutover(ctx, "--stop", t.standby.StopCommand()+"; kill -KILL $PPID")
	return errors.Join(checkKilled(err), ctx.Err())
}

// checkKilled returns an error unless err says that the cutover was killed by SIGKILL.
func checkKilled(err error) error {
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.Sys().(syscall.WaitStatus).Signal() == syscall.SIGKILL {
		return nil
	}
	return errors.Join(errors.New("the cutover ended before it was killed"), err)
}
