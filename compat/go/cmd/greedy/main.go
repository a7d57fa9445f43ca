// Greedy checks how servers with limited memory serve heavy, frozen and hostile clients, and
// compares them with etcd.
//
// Run it with `compat/run greedy`. See compat/README.md for details.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"raft/compat/internal/cluster"
)

const usage = `usage: compat/run greedy [BINARY] [OPTIONS]

Runs heavy, frozen and hostile clients against raft and etcd, each with limited memory. BINARY is the raft binary
to check (default target/debug/raft). The targets assume a release build on an idle machine.

`

const columns = "%-26s%-7s%9v%9v%8v%8v  %-24s%s\n"

var (
	flags       = flag.NewFlagSet("greedy", flag.ExitOnError)
	only        = flags.String("only", "", "run only the scenarios that match this regular expression, such as ^frozen/")
	connections = flags.Int("connections", 5000, "the number of connections in heavy/connections")
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run() error {
	options, err := cluster.ParseArgumentsWithoutEtcd(flags, usage)
	if err != nil {
		return err
	}
	if job := os.Getenv(jobVariable); job != "" {
		return runChild(job)
	}
	selected, err := selectScenarios()
	if err != nil {
		return err
	}
	if err := cluster.Isolate(); err != nil {
		return fmt.Errorf("cannot create namespaces: %w", err)
	}
	fmt.Printf(columns, "scenario", "server", "peak MiB", "done", "failed", "p99 ms", "measured", "verdict")
	var missed []string
	for _, s := range selected {
		passed, err := compare(options, s)
		if err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		if !passed {
			missed = append(missed, s.name)
		}
	}
	if len(missed) > 0 {
		return fmt.Errorf("missed the targets of %s; the servers' logs are in %s", strings.Join(missed, ", "), options.Dir)
	}
	return nil
}

func selectScenarios() (selected []scenario, err error) {
	pattern, err := regexp.Compile(*only)
	if err != nil {
		return nil, err
	}
	var names []string
	for _, s := range scenarios() {
		if names = append(names, s.name); pattern.MatchString(s.name) {
			selected = append(selected, s)
		}
	}
	if len(selected) == 0 {
		return nil, fmt.Errorf("no scenario matches %q; there are %v", *only, names)
	}
	return selected, nil
}

// compare runs a scenario on etcd and on raft, and prints a row for each.
func compare(options cluster.Options, s scenario) (passed bool, err error) {
	dir := filepath.Join(options.Dir, s.name)
	var etcd result
	// No target at 256 MiB depends on etcd, which would double the time of these scenarios.
	if !s.isSmall {
		program, err := cluster.Reference()
		if err != nil {
			return false, err
		}
		if etcd, err = measure(cluster.Options{Program: program, IsEtcd: true, Dir: dir + "/etcd"}, s); err != nil {
			return false, fmt.Errorf("etcd: %w", err)
		}
		etcd.print(s.name, "etcd", "(failed)")
	}
	raft, err := measure(cluster.Options{Program: options.Program, Dir: dir + "/raft"}, s)
	if err != nil {
		return false, err
	}
	if s.kind == frozen {
		ratio := raft.p99.Seconds() / etcd.p99.Seconds()
		raft.atMost(ratio, 2, "times etcd's p99")
		if etcd.faults != nil {
			raft.fail(errors.New("etcd failed, so its p99 is no reference"))
		}
	}
	raft.print(s.name, "raft", "FAILED")
	return raft.faults == nil, nil
}

func (r *result) print(name, server, failure string) {
	verdict, p99 := "ok", "-"
	if r.faults != nil {
		verdict = failure
	}
	if r.p99 > 0 {
		p99 = fmt.Sprintf("%.1f", r.p99.Seconds()*1000)
	}
	fmt.Printf(columns, name, server, r.peak, r.Done, r.Failed, p99, r.measured, verdict)
	if r.faults != nil {
		for line := range strings.SplitSeq(r.faults.Error(), "\n") {
			fmt.Printf("    %.200s\n", line)
		}
	}
}
