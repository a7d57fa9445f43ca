// History records what etcd's Go client observes while faults are injected into three real servers,
// and checks that the recorded history is correct, including that it is linearizable.
//
// Run it with `compat/run history`. See compat/README.md for details.
package main

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"time"

	"raft/compat/internal/cluster"
)

// roundMax limits the length of one history, which bounds the checker's memory usage.
const roundMax = 2 * time.Minute

const usage = `usage: compat/run history [BINARY] [OPTIONS]

Injects kills, pauses, partitions and disk stalls into three servers, and checks that what etcd's Go client
observes is linearizable. BINARY is the raft binary to check (default target/debug/raft).

`

type settings struct {
	servers  cluster.Options
	duration time.Duration
	seed     uint64
	leases   bool
}

func main() {
	s, err := parse()
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(2)
	}
	if err := run(s); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func parse() (s settings, err error) {
	flags := flag.NewFlagSet("history", flag.ExitOnError)
	flags.DurationVar(&s.duration, "duration", time.Minute, "time under load, such as 90s or 1h; each round always completes its fixed initial faults")
	flags.Uint64Var(&s.seed, "seed", 0, "seed of the first round's faults and requests (default random)")
	flags.BoolVar(&s.leases, "leases", false, "also grant, renew and revoke leases, and check when they expire")
	s.servers, err = cluster.ParseArguments(flags, usage)
	switch {
	case err != nil:
		return s, err
	case s.duration <= 0:
		return s, errors.New("--duration must be positive, such as 90s or 1h")
	case s.seed == 0:
		s.seed = 1 + rand.Uint64N(1e9)
	}
	return s, nil
}

// roundOptions returns the command-line options that repeat a round.
func (s settings) roundOptions(seed uint64, length time.Duration) string {
	options := fmt.Sprintf("--seed %d --duration %v", seed, length)
	if s.leases {
		options += " --leases"
	}
	return options
}

func run(s settings) error {
	for _, tool := range [][2]string{{"ip", "iproute2"}, {"openssl", "openssl"}, {"strace", "strace"}} {
		if _, err := exec.LookPath(tool[0]); err != nil {
			return fmt.Errorf("%s is missing; run as root: apt-get install %s", tool[0], tool[1])
		}
	}
	if err := cluster.Isolate(); err != nil {
		return fmt.Errorf("cannot create namespaces: %w", err)
	}
	rounds := int((s.duration + roundMax - 1) / roundMax)
	length, calls := (s.duration / time.Duration(rounds)).Round(time.Millisecond), 0
	for number := range rounds {
		seed := s.seed + uint64(number)
		fmt.Printf("round %d of %d: %s\n", number+1, rounds, s.roundOptions(seed, length))
		count, err := runRound(s, seed, length)
		if err != nil {
			return err
		}
		calls += count
	}
	fmt.Printf("ok: %d calls in %v\n", calls, s.duration)
	return nil
}
