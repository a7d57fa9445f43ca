// Greedy measures the latency of a light ("polite") client while a greedy client overloads the
// servers. Each scenario uses a different kind of greedy client.
//
// Run it with `compat/run greedy`. See compat/README.md for details.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"time"

	"raft/compat/internal/cluster"
)

const usage = `usage: compat/run greedy [BINARY] [OPTIONS]

Measures the latency of a light ("polite") client while a greedy client overloads the servers. BINARY is the
raft binary to check (default target/debug/raft). The limits assume a release build on an idle machine.

`

const legend = `The greedy client is a separate process with the lowest CPU priority (SCHED_IDLE), because it shares the
cores with the servers. Both clients send to the leader. "done" and "failed" count the greedy client's
operations. "RSS" is the largest growth of any member's resident memory, and "store" is the growth of the
stored data. "budget" is the servers' client memory limit.

`

// The limits that the servers must meet.
const (
	p99Max    = 100 * time.Millisecond // or half of etcd's p99, if that is higher
	memoryMax = 1.1                    // memory growth, as a multiple of the client memory limit
)

func main() {
	run := runAll
	if os.Getenv(childMark) != "" {
		run = runChild
	}
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func runAll() error {
	flags := flag.NewFlagSet("greedy", flag.ExitOnError)
	only := flags.String("only", "", "run only the scenarios that match this regular expression, such as lists")
	duration := flags.Duration("duration", 3*time.Second, "duration of each measurement")
	memory := flags.String("client-memory", "", "the servers' client memory limit, such as 128MiB")
	options, err := cluster.ParseArguments(flags, usage)
	if err != nil {
		return err
	}
	selected, err := selectScenarios(*only)
	if err != nil {
		return err
	}
	if err := cluster.Isolate(); err != nil {
		return fmt.Errorf("cannot create namespaces: %w", err)
	}
	if *memory != "" {
		options.Variables = []string{"RAFT_CLIENT_MEMORY=" + *memory}
	}
	fmt.Print(legend)
	fmt.Printf(columns, "greedy client", "done", "failed", "polite/s", "p99 ms", "livez ms", "RSS MiB", "store", "budget")
	var errs []error
	for _, s := range selected {
		if err := runScenario(options, s, *duration); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", s.name, err))
		}
	}
	return errors.Join(errs...)
}

func selectScenarios(only string) (selected []scenario, err error) {
	pattern, err := regexp.Compile(only)
	if err != nil {
		return nil, err
	}
	var names []string
	for _, s := range scenarios {
		if names = append(names, s.name); pattern.MatchString(s.name) {
			selected = append(selected, s)
		}
	}
	if len(selected) == 0 {
		return nil, fmt.Errorf("no greedy client matches %q; there are %v", only, names)
	}
	return selected, nil
}

func runScenario(options cluster.Options, s scenario, duration time.Duration) error {
	r, err := measureNew(options, s, duration)
	if err != nil {
		return err
	}
	// Check the limits after the cluster is gone, so that a missed limit does not leave gigabytes
	// of data behind.
	r.print(s.name)
	if r.beside.p99 >= p99Max && !options.IsEtcd {
		err = compareWithEtcd(r.beside.p99, options.Dir, s, duration)
	}
	return errors.Join(r.judge(), err)
}

// measureNew runs a scenario on a new cluster, because a server rarely returns memory to the
// operating system.
func measureNew(options cluster.Options, s scenario, duration time.Duration) (r result, err error) {
	if options.Access = cluster.Plain; s.isStranger {
		options.Access = cluster.Password
	}
	err = cluster.With(options, func(c *cluster.Cluster) (err error) {
		r, err = measure(c, s, duration)
		return errors.Join(err, c.CheckAlive())
	})
	return r, err
}

// compareWithEtcd runs the same scenario on etcd. A high p99 latency is accepted if it is below
// half of etcd's, because the load is then hard for any server on this machine.
func compareWithEtcd(p99 time.Duration, dir string, s scenario, duration time.Duration) error {
	program, err := cluster.Reference()
	if err != nil {
		return err
	}
	control, err := measureNew(cluster.Options{Program: program, IsEtcd: true, Dir: dir}, s, duration)
	if err != nil {
		return fmt.Errorf("the polite client's p99 is not below %v, and the run of etcd failed: %w", p99Max, err)
	}
	control.print("  the same on etcd")
	if err := errors.Join(control.faults...); err != nil {
		fmt.Printf("  on etcd: %.300q\n", err)
	}
	if p99 >= control.beside.p99/2 {
		return fmt.Errorf("the polite client's p99 is neither below %v nor below half of that on etcd", p99Max)
	}
	return nil
}

const columns = "%-20s%9v%9v%10v%9v%10v%9v%7v%8v\n"

func (r result) print(name string) {
	mebibytes := func(bytes float64) int { return int(bytes) >> 20 }
	milliseconds := func(d time.Duration) string { return fmt.Sprintf("%.1f", d.Seconds()*1000) }
	var budget any = "none"
	if r.budget > 0 {
		budget = mebibytes(r.budget)
	}
	fmt.Printf(columns, name, r.done, r.failed, int(r.beside.rate),
		milliseconds(r.beside.p99), milliseconds(r.livez), mebibytes(r.growth), mebibytes(r.storeGrowth), budget)
	if r.firstError != "" {
		fmt.Printf("  the greedy client's first error: %.300s\n", r.firstError)
	}
	if r.deadLease > 0 {
		fmt.Printf("  the lease of a dead holder, with a TTL of %v, ended after %.1f s\n", leaseTTL, r.deadLease.Seconds())
	}
}

func (r result) judge() error {
	errs := r.faults
	if r.budget == 0 {
		errs = append(errs, fmt.Errorf("the servers have no metric %s", cluster.ClientMemoryLimit))
	} else if r.growth-r.storeGrowth > memoryMax*r.budget {
		errs = append(errs, fmt.Errorf("the memory beyond the store has grown by more than %v times the budget", memoryMax))
	}
	return errors.Join(errs...)
}
