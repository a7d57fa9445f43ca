// Restart checks that a rolling restart causes no errors in etcd's Go client, and that connections
// behave as that client expects.
//
// Run it with `compat/run restart`. See compat/README.md for details.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"time"

	"raft/compat/internal/cluster"
)

const usage = `usage: compat/run restart [BINARY] [OPTIONS]

Restarts three servers one by one under load, and checks their connections with etcd's Go client.
BINARY is the raft binary to check (default target/debug/raft).

`

type settings struct {
	rounds  int
	clients int
	idle    time.Duration
	timeout time.Duration
}

type check struct {
	name string
	run  func(settings, *cluster.Cluster) error
}

// The checks for each access mode share a cluster, so the checks that change the cluster run last.
var checks = map[cluster.Access][]check{
	cluster.Plain:       {{"rolling", checkRollingRestart}},
	cluster.Password:    {{"idle", checkIdle}, {"rolling", checkRollingRestart}, {"crowd", checkCrowd}},
	cluster.Certificate: {{"idle", checkIdle}, {"streams", checkStreams}, {"gzip", checkGzip}, {"removed", checkRemoved}},
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run() error {
	var s settings
	flags := flag.NewFlagSet("restart", flag.ExitOnError)
	only := flags.String("only", "", "run only the checks that match this regular expression, such as password/rolling")
	flags.IntVar(&s.rounds, "rounds", 1, "number of rounds; each restarts both followers, the leader, and the next leader")
	flags.IntVar(&s.clients, "clients", 200, "number of clients in the check password/crowd")
	flags.DurationVar(&s.idle, "idle", 6*time.Second, "how long idle connections must stay open")
	flags.DurationVar(&s.timeout, "timeout", cluster.Timeout, "timeout for each request")
	previous := flags.String("previous", "", "binary of the previous release; only checks a rolling upgrade from that release")
	options, err := cluster.ParseArguments(flags, usage)
	if err != nil {
		return err
	}
	pattern, err := regexp.Compile(*only)
	if err != nil {
		return err
	}
	if err := cluster.Isolate(); err != nil {
		return fmt.Errorf("cannot create namespaces: %w", err)
	}
	if *previous != "" {
		return checkUpgrade(s, options, *previous)
	}
	var errs []error
	for _, options.Access = range []cluster.Access{cluster.Plain, cluster.Password, cluster.Certificate} {
		// Only the certificate run uses Raftwright's native flags. With etcd's flags, a removed
		// server exits instead of continuing to run.
		options.IsNative = options.Access == cluster.Certificate && !options.IsEtcd
		selected := slices.DeleteFunc(checks[options.Access], func(c check) bool {
			return !pattern.MatchString(c.fullName(options.Access))
		})
		if len(selected) > 0 {
			errs = append(errs, cluster.With(options, func(c *cluster.Cluster) error {
				return runChecks(s, c, options.Access, selected)
			}))
		}
	}
	if len(errs) == 0 {
		return fmt.Errorf("no check matches %q; a name is such as password/rolling", *only)
	}
	return errors.Join(errs...)
}

func (c check) fullName(access cluster.Access) string {
	return fmt.Sprint(access, "/", c.name)
}

func runChecks(s settings, c *cluster.Cluster, access cluster.Access, checks []check) error {
	var errs []error
	for _, check := range checks {
		start, verdict := time.Now(), "ok"
		if err := check.run(s, c); err != nil {
			verdict, errs = "FAILED", append(errs, fmt.Errorf("%s: %w", check.fullName(access), err))
		}
		fmt.Printf("%-22s%-8s%5.1f s\n", check.fullName(access), verdict, time.Since(start).Seconds())
	}
	return errors.Join(errs...)
}
