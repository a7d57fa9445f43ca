// History drives three real servers through faults with etcd's Go client, and checks what the
// clients saw. The script compat/history builds and runs it; compat/README.md describes it.
package main

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"raft/compat/internal/cluster"
)

// roundMax limits the length of one history, and with it the memory of the checker.
const roundMax = 2 * time.Minute

const usage = `usage: compat/history [RAFT] [OPTIONS]

Drives three servers through kills, pauses, partitions and stalled disks, and checks what etcd's Go
client saw. RAFT is the program to check (default target/debug/raft).

`

type settings struct {
	target   string // cargo's target folder
	program  string
	isEtcd   bool
	duration time.Duration
	seed     uint64
}

func main() {
	s, err := parse(os.Args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(2)
	}
	if err := run(s); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func parse(arguments []string) (s settings, err error) {
	flags := flag.NewFlagSet("history", flag.ExitOnError)
	flags.DurationVar(&s.duration, "duration", time.Minute, "time under load, such as 90s or 1h; a round lasts until its five opening faults are over")
	flags.Uint64Var(&s.seed, "seed", 0, "seed of the first round's faults and requests (default random)")
	flags.BoolVar(&s.isEtcd, "etcd", false, "check the reference etcd instead, to show that the check raises no false alarm")
	flags.Usage = func() {
		fmt.Fprint(flags.Output(), usage)
		flags.PrintDefaults()
	}
	// Options may stand before and after the program. Parse exits at a wrong one.
	flags.Parse(arguments)
	if s.program = flags.Arg(0); s.program != "" {
		flags.Parse(flags.Args()[1:])
	}
	switch {
	case flags.NArg() > 0:
		return s, fmt.Errorf("unexpected argument %q; see --help", flags.Arg(0))
	case s.duration <= 0:
		return s, errors.New("--duration must be positive, such as 90s or 1h")
	case s.seed == 0:
		s.seed = 1 + rand.Uint64N(1e9)
	}
	return s, s.findProgram()
}

func (s *settings) findProgram() error {
	// This program is target/compat/bin/history.
	self, err := os.Executable()
	if err != nil {
		return err
	}
	s.target = filepath.Join(self, "../../..")
	if s.program == "" && s.isEtcd {
		s.program = filepath.Join(s.target, "compat/bin/etcd")
	} else if s.program == "" {
		s.program = filepath.Join(s.target, "debug/raft")
	}
	if s.program, err = filepath.Abs(s.program); err != nil {
		return err
	}
	if _, err := exec.LookPath(s.program); err != nil {
		return fmt.Errorf("%w; the first argument is the path of the program raft", err)
	}
	return nil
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
		fmt.Printf("round %d of %d: --seed %d --duration %v\n", number+1, rounds, seed, length)
		count, err := runRound(s, seed, length)
		if err != nil {
			return err
		}
		calls += count
	}
	fmt.Printf("ok: %d calls in %v\n", calls, s.duration)
	return nil
}
