// Cutover measures how long writes pause during a cutover from etcd to Raftwright, and how far a
// standby lags behind etcd. A standby is a Raftwright cluster that replicates etcd until the
// cutover.
//
// Run it with `compat/run cutover`. See compat/README.md for details.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"raft/compat/internal/cluster"
)

const usage = `usage: compat/run cutover [BINARY] [OPTIONS]

Measures the write pause during a cutover from etcd, and the replication lag of a standby. BINARY is the
raft binary to check (default target/debug/raft). The limits assume a release build on an idle machine.

`

// The limits that the servers must meet.
const (
	pauseMax = 5 * time.Second
	// growthMax is how much longer the fenced period and the write pause may be with a full store
	// than with an empty one.
	growthMax = 500 * time.Millisecond
	lagMax    = time.Second
)

type settings struct {
	raft      string
	etcd      cluster.Options
	only      *regexp.Regexp
	megabytes int
	duration  time.Duration
	callers   int
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run() error {
	s, err := parse()
	if err != nil {
		return err
	}
	if err := cluster.Isolate(); err != nil {
		return fmt.Errorf("cannot create namespaces: %w", err)
	}
	// Go listens with Multipath TCP by default, and pause/frozen cannot destroy such sockets.
	if err := os.Setenv("GODEBUG", "multipathtcp=0"); err != nil {
		return err
	}
	version, err := exec.Command(s.etcd.Program, "--version").Output()
	if err != nil {
		return fmt.Errorf("%s --version: %w", s.etcd.Program, err)
	}
	fmt.Printf("source: etcd %s; clients use https and a %v\n", regexp.MustCompile(`\d\S*`).Find(version), s.etcd.Access)
	return errors.Join(measurePauses(s), measureLags(s))
}

func parse() (s settings, err error) {
	reference, err := cluster.Reference()
	if err != nil {
		return s, err
	}
	flags := flag.NewFlagSet("cutover", flag.ExitOnError)
	only := flags.String("only", "", "run only the measurements that match this regular expression, such as pause")
	source := flags.String("source", reference, "path of the etcd binary to migrate from")
	password := flags.Bool("password", false, "clients and the standby authenticate with a password instead of a certificate")
	flags.IntVar(&s.megabytes, "megabytes", 1000, "total size of the values in etcd, in MB, for pause/full")
	flags.DurationVar(&s.duration, "duration", 20*time.Second, "duration of each lag measurement")
	flags.IntVar(&s.callers, "callers", 512, "number of concurrent puts during a lag measurement")
	options, err := cluster.ParseArguments(flags, usage)
	if err != nil {
		return s, err
	}
	if options.IsEtcd {
		return s, errors.New("etcd cannot take over; --source names the etcd to take over from")
	}
	if s.megabytes <= 0 || s.duration <= 0 || s.callers <= 0 {
		return s, errors.New("--megabytes, --duration and --callers must be positive")
	}
	if s.only, err = regexp.Compile(*only); err != nil {
		return s, err
	}
	names := []string{pauseEmpty, pauseFull, pauseFrozen, lagIdle, lagBusy, lagRestart}
	if !slices.ContainsFunc(names, s.only.MatchString) {
		return s, fmt.Errorf("no measurement matches %q; there are %v", *only, names)
	}
	s.raft = options.Program
	// Lower the log level, because etcd under load spends much of its time logging slow requests.
	tuning := []string{"--quota-backend-bytes", fmt.Sprint(8 << 30), "--log-level", "error"}
	s.etcd = cluster.Options{IsEtcd: true, Dir: options.Dir, Flags: tuning}
	if *password {
		s.etcd.Access = cluster.Password
	}
	s.etcd.Program, err = filepath.Abs(*source)
	return s, err
}

// selected returns the names that match --only.
func (s settings) selected(names ...string) []string {
	return slices.DeleteFunc(names, func(name string) bool { return !s.only.MatchString(name) })
}

func seconds(d time.Duration) string {
	return fmt.Sprintf("%.3f", d.Seconds())
}
