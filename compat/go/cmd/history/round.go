package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"raft/compat/internal/cluster"
	"raft/compat/internal/history"
)

// runRound records and checks the history of a new cluster, and returns the number of calls. If the
// round fails, its directory is kept.
func runRound(s settings, seed uint64, length time.Duration) (int, error) {
	parent := s.servers.Dir
	if err := os.MkdirAll(parent, 0o755); err != nil {
		return 0, err
	}
	dir, err := os.MkdirTemp(parent, fmt.Sprintf("seed-%d-", seed))
	if err != nil {
		return 0, err
	}
	options := s.servers
	// Take snapshots frequently, so that a member that was down has to catch up from a snapshot.
	options.Flags = []string{"--snapshot-count", "300", "--snapshot-catchup-entries", "100"}
	options.Variables = []string{"RAFT_SNAPSHOT_ENTRIES=300"}
	cache := cluster.SmallCache
	if seed%2 == 0 {
		// With an even smaller cache, most reads have to access the disk.
		cache = "RAFT_CACHE=64KiB"
	}
	options.Variables = append(options.Variables, cache)
	options.Dir = dir
	h, err := record(options, s.leases, seed, length)
	// Check the history even if the round was aborted, because it may reveal the cause.
	result := history.Check(h)
	printSummary(h, result)
	if err == nil {
		err = checkWork(h)
	}
	if err = errors.Join(err, result.Err); err == nil {
		return len(h.Calls), os.RemoveAll(dir)
	}
	return 0, errors.Join(err,
		save(filepath.Join(dir, "history.json"), func(file io.Writer) error { return json.NewEncoder(file).Encode(h) }),
		save(filepath.Join(dir, "history.html"), result.Visualize),
		fmt.Errorf("history.json, Porcupine's history.html, and the servers' logs and data are in %s", dir),
		fmt.Errorf("to repeat the faults of this round, use %s", s.roundOptions(seed, length)))
}

// round is a cluster under load, and the faults that were injected into it so far.
type round struct {
	cluster  *cluster.Cluster
	workload *workload
	random   *rand.Rand
	faults   []history.Fault
}

// play injects faults for the given time, and then lets the clients finish.
func (r *round) play(length time.Duration, withLeases bool) error {
	var leases *holders
	if withLeases {
		leases = startHolders(r.workload, r.random.Uint64())
	}
	if err := r.injectFaults(length); err != nil {
		return err
	}
	if withLeases {
		if err := leases.finish(); err != nil {
			return err
		}
	}
	return errors.Join(r.workload.finish(), r.cluster.CheckAlive())
}

// record runs a cluster under load and faults. After an error, it returns the history so far.
func record(options cluster.Options, withLeases bool, seed uint64, length time.Duration) (*history.History, error) {
	c, err := cluster.Start(options)
	if err != nil {
		return &history.History{}, err
	}
	w, err := startWorkload(c, seed)
	if err != nil {
		return &history.History{}, errors.Join(err, c.Close())
	}
	r := round{cluster: c, workload: w, random: rand.New(rand.NewPCG(seed, 0))}
	err = r.play(length, withLeases)
	h := w.close()
	h.Faults = r.faults
	return h, errors.Join(err, c.Close())
}

// checkWork returns an error if the history contains too few calls of some kind to be a meaningful
// test.
func checkWork(h *history.History) error {
	done := func(kind history.Kind, changed bool) func(history.Call) bool {
		return func(c history.Call) bool {
			return c.Outcome == history.Done && c.Request.Kind == kind && c.Response.Changed == changed
		}
	}
	timeout := describe(rpctypes.ErrTimeout)
	var errs []error
	for _, need := range []struct {
		what    string
		least   int
		matches func(history.Call) bool
	}{
		{"gets", 10, done(history.Get, false)},
		{"puts", 10, done(history.Put, true)},
		{"deletes of a key that existed", 10, done(history.Delete, true)},
		{"swaps that succeeded", 10, done(history.Swap, true)},
		{"swaps whose comparison failed", 10, done(history.Swap, false)},
		{fmt.Sprintf("writes that ended with %q", timeout), 1, func(c history.Call) bool {
			return c.Request.Kind != history.Get && strings.HasPrefix(c.Error, timeout)
		}},
	} {
		found := 0
		for _, call := range h.Calls {
			if need.matches(call) {
				found++
			}
		}
		if found < need.least {
			errs = append(errs, fmt.Errorf("the round has %d %s, and needs %d", found, need.what, need.least))
		}
	}
	return errors.Join(errs...)
}

// socket matches the socket addresses in an error message. They are removed so that similar errors
// are counted together.
var socket = regexp.MustCompile(` \w+ tcp \S+`)

func printSummary(h *history.History, result history.Result) {
	failures, events, notifications := map[string]int{}, 0, 0
	for _, call := range h.Calls {
		if call.Outcome != history.Done && call.Request.Kind != history.Get {
			failures[fmt.Sprintf("%s: %s", call.Outcome, socket.ReplaceAllString(call.Error, ""))]++
		}
	}
	for _, watch := range h.Watches {
		for _, batch := range watch.Batches {
			if events += len(batch.Events); batch.Progress != 0 {
				notifications++
			}
		}
	}
	fmt.Printf("  %d calls, %d revisions, %d steps of Porcupine\n", len(h.Calls), h.Last-h.First, result.Steps)
	fmt.Printf("  %d watches, %d events, %d progress notifications\n", len(h.Watches), events, notifications)
	if len(h.Leases) > 0 {
		fmt.Printf("  %d leases\n", len(h.Leases))
	}
	fmt.Printf("  writes with errors, of which %d with an unknown outcome took effect:\n", result.UnknownApplied)
	for _, failure := range slices.Sorted(maps.Keys(failures)) {
		fmt.Printf("  %7d  %s\n", failures[failure], failure)
	}
}

func save(path string, write func(io.Writer) error) error {
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	return errors.Join(write(file), file.Close())
}
