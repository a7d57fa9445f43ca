package main

import (
	"context"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"raft/compat/internal/history"
)

func TestARoundNeedsEachKindOfWork(t *testing.T) {
	done := func(kind history.Kind, changed bool) history.Call {
		return history.Call{Request: history.Request{Kind: kind}, Outcome: history.Done, Response: history.Response{Changed: changed}}
	}
	needed := []history.Call{
		done(history.Get, false), done(history.Put, true), done(history.Delete, true),
		done(history.Swap, true), done(history.Swap, false),
		{Request: history.Request{Kind: history.Put}, Outcome: history.Unknown, Error: describe(rpctypes.ErrTimeout)},
	}
	if err := checkWork(&history.History{Calls: slices.Repeat(needed, 10)}); err != nil {
		t.Error(err)
	}
	for index, call := range needed {
		others := slices.Delete(slices.Clone(needed), index, index+1)
		if checkWork(&history.History{Calls: slices.Repeat(others, 10)}) == nil {
			t.Errorf("a round passed without %v", call)
		}
	}
}

func TestOnlyARefusalPromisesThatAWriteWasNotApplied(t *testing.T) {
	for _, c := range []struct {
		err      error
		reason   string
		expected history.Outcome
	}{
		{rpctypes.ErrNoLeader, "", history.NotApplied},
		{rpctypes.ErrTooManyRequests, "", history.NotApplied},
		{rpctypes.ErrNoSpace, "", history.NotApplied},
		{rpctypes.ErrTimeout, "not applied: no leader", history.NotApplied},
		{rpctypes.ErrTimeout, "nothing was sent: the node has stopped", history.NotApplied},
		{rpctypes.ErrTimeout, "outcome unknown: no answer", history.Unknown},
		{rpctypes.ErrStopped, "", history.Unknown},
		{context.DeadlineExceeded, "", history.Unknown},
	} {
		if got := outcome(c.err, c.reason); got != c.expected {
			t.Errorf("%v (%s): expected %q, got %q", c.err, c.reason, c.expected, got)
		}
	}
}
