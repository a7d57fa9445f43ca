// This file chooses the faults of a round, and injects them.

package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"raft/compat/internal/cluster"
	"raft/compat/internal/history"
)

// longOutage is longer than the 7 s after which a server responds with "request timed out", but
// shorter than the longest client deadline.
const longOutage = 10 * time.Second

// Victims are identified by role: 0 is the leader, and 1 and 2 are the followers.
var (
	leader    = []int{0}
	followers = []int{1, 2}
	victims   = [][]int{leader, leader, leader, {1}, {2}, followers, {0, 1}, {0, 1, 2}}
)

type fault struct {
	kind    cluster.Fault
	victims []int
	length  time.Duration
	// endsInKill kills the victims before the fault is healed, so they lose any pending disk writes
	// and messages.
	endsInKill bool
}

// opening lists the faults that start each round, so that even a short round covers the essential
// cases. During the first fault, the leader appends writes that time out but are committed later.
var opening = []fault{
	{kind: cluster.Pause, victims: followers, length: longOutage},
	{kind: cluster.Kill, victims: leader, length: 2 * time.Second},
	{kind: cluster.Partition, victims: leader, length: 4 * time.Second},
	{kind: cluster.Stall, victims: leader, length: 4 * time.Second},
	{kind: cluster.Pause, victims: leader, length: 3 * time.Second},
}

// injectFaults injects the opening faults, and then random faults until the clock reaches `end`.
// The cluster must recover from each fault.
func (r *round) injectFaults(end time.Duration) error {
	for _, f := range opening {
		if err := r.inject(f); err != nil {
			return err
		}
	}
	for clock := r.workload.clock; clock.now() < end; {
		next := randomFault(r.random)
		next.length = min(next.length, max(end-clock.now(), time.Second))
		if err := r.inject(next); err != nil {
			return err
		}
	}
	return nil
}

func (r *round) inject(f fault) error {
	time.Sleep(between(r.random, time.Second, 3*time.Second))
	record, err := f.run(r.cluster, r.workload.clock)
	r.faults = append(r.faults, record)
	return err
}

func randomFault(random *rand.Rand) fault {
	f := fault{
		kind:       cluster.Faults[random.IntN(len(cluster.Faults))],
		victims:    victims[random.IntN(len(victims))],
		length:     between(random, 100*time.Millisecond, 4*time.Second),
		endsInKill: random.IntN(4) == 0,
	}
	if random.IntN(5) == 0 {
		f.length += longOutage
	}
	f.endsInKill = f.endsInKill && !f.kind.Restarts
	return f
}

// run injects the fault, heals it, and waits until all members serve clients.
func (f fault) run(c *cluster.Cluster, clock clock) (record history.Fault, err error) {
	current, err := c.Leader()
	if err != nil {
		return record, err
	}
	byRole := append([]*cluster.Member{current}, cluster.Without(c.Members, current)...)
	forVictims := func(do func(*cluster.Member, []*cluster.Member) error) (err error) {
		for _, role := range f.victims {
			err = errors.Join(err, do(byRole[role], cluster.Without(byRole, byRole[role])))
		}
		return err
	}
	// Inject the fault during a burst, while requests are in flight.
	time.Sleep(clock.untilBurst() + rand.N(5*time.Millisecond))
	record = history.Fault{Start: clock.now(), What: f.describe(byRole)}
	fmt.Printf("  %5.1f s  %s\n", record.Start.Seconds(), record.What)
	if err = forVictims(f.kind.Inject); err == nil {
		time.Sleep(f.length)
	}
	if f.endsInKill {
		err = errors.Join(err, forVictims(cluster.Kill.Inject))
	}
	for _, m := range c.Members {
		err = errors.Join(err, m.Heal())
	}
	if record.End = clock.now(); err != nil {
		return record, err
	}
	return record, c.WaitHealthy()
}

func (f fault) describe(byRole []*cluster.Member) string {
	var names []string
	for _, role := range f.victims {
		name := byRole[role].Name
		if role == 0 {
			name += " (leader)"
		}
		names = append(names, name)
	}
	text := fmt.Sprintf("%s %s for %.1f s", f.kind.Name, strings.Join(names, ", "), f.length.Seconds())
	if f.endsInKill {
		text += ", then kill"
	}
	return text
}

func between(random *rand.Rand, least, most time.Duration) time.Duration {
	return least + time.Duration(random.Int64N(int64(most-least)))
}
