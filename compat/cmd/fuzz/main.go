// Fuzz sends well-formed calls with extreme values to three servers, which must answer them all and
// stay equal. The script compat/fuzz builds and runs it; compat/README.md describes it.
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

const usage = `usage: compat/fuzz [RAFT] [OPTIONS]

Sends gRPC and JSON calls of all services, with extreme values, to three servers. RAFT is the program
to check (default target/debug/raft).

`

// memorySlack is the client memory, in bytes, that a member may keep after all clients have gone.
const memorySlack = 1 << 20

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run() error {
	flags := flag.NewFlagSet("fuzz", flag.ExitOnError)
	duration := flags.Duration("duration", time.Minute, "time in which calls are started")
	seed := flags.Uint64("seed", 0, "seed of the calls (default random)")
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
	if !options.IsEtcd {
		// The store is sometimes full, and the restart at the end reads a snapshot.
		options.Flags = []string{"--quota", "128MiB", "--snapshot-entries", "1000"}
	}
	fmt.Printf("--seed %d --duration %v\n", *seed, *duration)
	return cluster.With(options, func(c *cluster.Cluster) error {
		err := check(c, func() error { return sendCalls(c, options.IsEtcd, *seed, *duration) })
		for _, m := range c.Members {
			err = errors.Join(err, m.CheckNoPanic())
		}
		return err
	})
}

// check runs the calls, and judges the state in which they leave the cluster.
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
	if err := revokeLeases(c); err != nil {
		return err
	}
	before, err := commonHash(c, 0)
	if err != nil {
		return err
	}
	if err := killAndStart(c); err != nil {
		return err
	}
	after, err := commonHash(c, before.revision)
	if err != nil {
		return fmt.Errorf("after the restart: %w", err)
	}
	if after != before {
		return fmt.Errorf("HashKV was %+v, and is %+v after the restart", before, after)
	}
	fmt.Printf("ok: all members have %+v, also after SIGKILL\n", after)
	return nil
}

// clientMemory returns what clients hold at each member that has this metric.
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
		fmt.Println("not checked: the servers have no metric", cluster.ClientMemory)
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

// revokeLeases makes sure that no key changes by itself.
func revokeLeases(c *cluster.Cluster) error {
	client := c.Members[0].Probe()
	return c.WaitFor("the end of all leases", func(ctx context.Context) error {
		list, err := client.Leases(ctx)
		if err != nil || len(list.Leases) == 0 {
			return err
		}
		for _, lease := range list.Leases {
			// It may have ended by itself. The next list tells.
			_, err = client.Revoke(ctx, lease.ID)
		}
		return errors.Join(fmt.Errorf("there were still %d leases", len(list.Leases)), err)
	})
}

type hash struct {
	revision, compacted int64
	value               uint32
}

// commonHash returns the hash that all members have at a revision, or at the newest one for 0.
func commonHash(c *cluster.Cluster, revision int64) (hash, error) {
	var hashes [cluster.Size]hash
	err := c.WaitFor("all members to have the same revisions", func(ctx context.Context) error {
		for at, m := range c.Members {
			response, err := m.Probe().HashKV(ctx, m.URL(), revision)
			if err != nil {
				return err
			}
			hashes[at] = hash{response.HashRevision, response.CompactRevision, response.Hash}
			if hashes[at].revision != hashes[0].revision || hashes[at].compacted != hashes[0].compacted {
				return fmt.Errorf("they have %+v", hashes[:at+1])
			}
		}
		return nil
	})
	if err == nil && (hashes[1] != hashes[0] || hashes[2] != hashes[0]) {
		err = fmt.Errorf("the members differ in HashKV: %+v", hashes)
	}
	return hashes[0], err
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
