// Fuzz sends well-formed requests with extreme values to three servers. The servers must respond to
// every request, and must end up with identical data. With --differential, it instead compares the
// responses to a random workload with etcd's.
//
// Run it with `compat/run fuzz`. See compat/README.md for details.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"time"

	"raft/compat/internal/cluster"
)

const usage = `usage: compat/run fuzz [BINARY] [OPTIONS]

Sends gRPC and JSON requests with extreme values to all services of a three-member cluster. BINARY is the
raft binary to check (default target/debug/raft).

With --differential, sends a random workload to the cluster and to etcd, and compares all responses.

`

// memorySlack is how many bytes of client memory a member may still use, above its idle level,
// after all clients have disconnected.
const memorySlack = 1 << 20

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run() error {
	flags := flag.NewFlagSet("fuzz", flag.ExitOnError)
	duration := flags.Duration("duration", time.Minute, "how long to send requests")
	seed := flags.Uint64("seed", 0, "seed for generating the requests (default random)")
	differential := flags.Bool("differential", false, "compare the responses and watch events with etcd's")
	options, err := cluster.ParseArguments(flags, usage)
	if err != nil {
		return err
	}
	if err := cluster.Isolate(); err != nil {
		return fmt.Errorf("cannot create namespaces: %w", err)
	}
	if *seed == 0 {
		*seed = 1 + rand.Uint64N(1e9)
	}
	fmt.Printf("--seed %d --duration %v\n", *seed, *duration)
	if *differential {
		return compareWithEtcd(options, *seed, *duration)
	}
	if !options.IsEtcd {
		// With these settings, the store sometimes reaches its quota, and the final restart loads a
		// snapshot.
		options.Flags = []string{"--quota-backend-bytes", fmt.Sprint(128 << 20)}
		options.Variables = []string{cluster.SmallCache, "RAFT_SNAPSHOT_ENTRIES=1000"}
	}
	return cluster.With(options, func(c *cluster.Cluster) error {
		if err := c.KeepRights(); err != nil {
			return err
		}
		err := check(c, func() error { return sendCalls(c, options.IsEtcd, *seed, *duration) })
		for _, m := range c.Members {
			err = errors.Join(err, m.CheckNoPanic())
		}
		return err
	})
}

// check runs the calls, and then verifies the cluster's memory usage and data, before and after a
// restart.
func check(c *cluster.Cluster, calls func() error) error {
	idle, err := clientMemory(c)
	if err != nil {
		return err
	}
	if err := errors.Join(calls(), c.CheckAlive()); err != nil {
		return err
	}
	if err := waitForMemory(c, idle); err != nil {
		return err
	}
	if err := c.RevokeLeases(); err != nil {
		return err
	}
	before, err := c.CommonHash(0)
	if err != nil {
		return err
	}
	if err := killAndStart(c); err != nil {
		return err
	}
	after, err := c.CommonHash(before.Revision)
	if err != nil {
		return fmt.Errorf("after the restart: %w", err)
	}
	if after != before {
		return fmt.Errorf("HashKV was %+v, and is %+v after the restart", before, after)
	}
	fmt.Printf("ok: all members have %+v, also after SIGKILL\n", after)
	return nil
}

// clientMemory returns the bytes that each member uses for clients, by member name. It is empty for
// etcd, which does not have this metric.
func clientMemory(c *cluster.Cluster) (map[string]float64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), cluster.Timeout)
	defer cancel()
	bytes := map[string]float64{}
	for _, m := range c.Members {
		if value, found, err := m.Metric(ctx, cluster.ClientMemory); err != nil {
			return nil, err
		} else if found {
			bytes[m.Name] = value
		}
	}
	return bytes, nil
}

func waitForMemory(c *cluster.Cluster, idle map[string]float64) error {
	if len(idle) == 0 {
		fmt.Println("not checked: etcd has no metric", cluster.ClientMemory)
	}
	return c.WaitFor("the memory of the clients to be released", func(context.Context) error {
		now, err := clientMemory(c)
		for name, bytes := range now {
			if bytes > idle[name]+memorySlack {
				return fmt.Errorf("%s of %s is %.0f, and was %.0f at the start", cluster.ClientMemory, name, bytes, idle[name])
			}
		}
		return err
	})
}

func killAndStart(c *cluster.Cluster) error {
	var errs []error
	for _, m := range c.Members {
		errs = append(errs, m.Kill())
	}
	for _, m := range c.Members {
		errs = append(errs, m.Start())
	}
	return errors.Join(append(errs, c.WaitHealthy())...)
}
