// Soak looks for resource leaks by running three servers for hours, under a Kubernetes-like load
// and with periodic faults.
//
// Run it with `compat/run soak`. See compat/README.md for details.
package main

import (
	"context"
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

const usage = `usage: compat/run soak [BINARY] [OPTIONS]

Runs three servers under a Kubernetes-like load, with a fault every minute. No acknowledged write may be
lost, the usage of memory, disk space and file descriptors must not grow, and raft status must report each
fault and nothing else. BINARY is the raft binary to check (default target/debug/raft).

`

const sampleInterval = 5 * time.Second

// faults are injected in rotation: first each of them into the leader, and then each into a
// follower.
var faults = []cluster.Fault{cluster.Kill, cluster.Pause, cluster.Terminate, cluster.Partition}

// soak is a cluster under load, and the samples taken so far.
type soak struct {
	duration, interval time.Duration
	data               int64  // bytes of ballast
	results            string // directory for samples.csv and soak.svg
	backup             string // directory of the continuous backup

	cluster *cluster.Cluster
	load    *load
	start   time.Time
	samples []sample
	victim  *cluster.Member // of the last fault
	healed  time.Time       // when the last fault ended
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run() error {
	var s soak
	flags := flag.NewFlagSet("soak", flag.ExitOnError)
	flags.DurationVar(&s.duration, "duration", 2*time.Hour, "time under load; runs shorter than 1h skip the leak check")
	flags.DurationVar(&s.interval, "interval", time.Minute, "time between two faults; the history is compacted every five intervals")
	dataMiB := flags.Int64("data", 0, "MiB of extra data to read and overwrite at random; a member's memory must stay below a quarter of this size, plus 64 MiB for the backup")
	options, err := cluster.ParseArgumentsWithoutEtcd(flags, usage)
	if err != nil {
		return err
	}
	if s.interval < sampleInterval || s.duration < s.interval {
		return fmt.Errorf("--interval must be at least %v, and at most --duration", sampleInterval)
	}
	if err := cluster.Isolate(); err != nil {
		return fmt.Errorf("cannot create namespaces: %w", err)
	}
	s.results, s.backup = options.Dir, filepath.Join(options.Dir, "backup")
	if err := s.prepareBackup(options.Program); err != nil {
		return err
	}
	options.Access = cluster.Password
	options.Variables = []string{
		// With the default threshold, this light load would take twenty minutes to fill the log for
		// the first time, and the warm-up would take most of the run.
		"RAFT_SNAPSHOT_BYTES=32MiB",
		"RAFT_BACKUP=" + s.backup, "RAFT_BACKUP_KEY=" + s.backupKey(), "RAFT_BACKUP_RETENTION=20m",
	}
	if s.data = *dataMiB * mebibyte; s.data > 0 {
		if err := checkFreeSpace(options.Dir, s.data); err != nil {
			return err
		}
		if err := errors.Join(announceMemoryLimit(s.data/dataPerMemory), limitOpenFiles()); err != nil {
			return fmt.Errorf("cannot set the limits of the servers: %w", err)
		}
		options.Variables = append(options.Variables, fmt.Sprint("RAFT_QUOTA=", 4*s.data))
	} else {
		// The default cache would take more than half an hour to fill, and its size would hide a leak.
		options.Variables = append(options.Variables, "RAFT_CACHE=8MiB")
	}
	fmt.Printf("samples.csv and soak.svg in %s are renewed after each fault\n", s.results)
	if err := cluster.With(options, s.check); err != nil {
		return err
	}
	return os.RemoveAll(s.backup)
}

func (s *soak) backupKey() string {
	return s.backup + ".key"
}

// prepareBackup replaces the backup directory and the key of an earlier run.
func (s *soak) prepareBackup(program string) error {
	return errors.Join(os.RemoveAll(s.backup), os.RemoveAll(s.backupKey()), os.MkdirAll(s.backup, 0o700),
		exec.Command(program, "backup", "keygen", s.backupKey()).Run())
}

func (s *soak) check(c *cluster.Cluster) (err error) {
	s.cluster, s.start = c, time.Now()
	if s.load, err = startLoad(c, 5*s.interval); err != nil {
		return err
	}
	defer s.load.close()
	if err = s.load.addBallast(s.data); err != nil {
		return errors.Join(err, s.load.stop())
	}
	s.start = time.Now()
	for number := 0; err == nil && s.load.running.Err() == nil && time.Since(s.start) < s.duration; number++ {
		err = s.round(number)
	}
	if err = errors.Join(err, s.load.stop()); err == nil {
		err = errors.Join(s.checkData(), s.checkBackup())
	}
	for _, m := range c.Members {
		err = errors.Join(err, m.CheckNoPanic())
	}
	if err != nil {
		return err
	}
	if s.data > 0 {
		return judgeBounds(os.Stdout, s.samples, s.data, 10*s.interval)
	}
	if s.duration < judgedMin {
		fmt.Printf("ok, but the curves are NOT judged: that needs --duration %v or more\n", judgedMin)
		return nil
	}
	if err := judge(os.Stdout, s.samples, s.duration); err != nil {
		return err
	}
	fmt.Printf("ok: memory, disk and descriptors are flat after %v\n", s.duration)
	return nil
}

// round injects one fault, and then takes samples until the interval is over.
func (s *soak) round(number int) error {
	end := time.Now().Add(s.interval)
	what, err := s.inject(faults[number%len(faults)], number/len(faults)%2 == 0)
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	for more := true; more; more = time.Now().Before(end) {
		time.Sleep(min(sampleInterval, time.Until(end)))
		if err := s.cluster.CheckAlive(); err != nil {
			return err
		}
		if err := s.checkHealthy(context.Background()); err != nil {
			return fmt.Errorf("after %s: %w", what, err)
		}
		next, err := takeSample(s.cluster, time.Since(s.start))
		if err != nil {
			return err
		}
		s.samples = append(s.samples, next)
	}
	last := s.samples[len(s.samples)-1]
	fmt.Printf("%5.1f min  %-24s %7d writes  %v\n", last.at.Minutes(), what, s.load.writes.Load(), last)
	return save(s.results, s.samples, s.duration)
}

// inject injects a fault, heals it, and waits until the cluster is healthy.
func (s *soak) inject(fault cluster.Fault, atLeader bool) (what string, err error) {
	members := s.cluster.Members
	leader, err := s.cluster.Leader()
	if err != nil {
		return fault.Name, err
	}
	// A restart hides a leak, so the first member is never restarted.
	candidates := members
	if fault.Restarts {
		candidates = members[1:]
	}
	followers := cluster.Without(candidates, leader)
	victim, role := followers[rand.IntN(len(followers))], "follower"
	if atLeader && len(followers) < len(candidates) {
		victim, role = leader, "leader"
	}
	what = fmt.Sprint(fault.Name, " ", role, " ", victim.Name)
	err = fault.Inject(victim, cluster.Without(members, victim))
	// Some faults last longer than the server's request timeout of 7 s.
	time.Sleep(2*time.Second + rand.N(s.interval/6))
	if err == nil {
		err = s.checkReported(victim)
	}
	for _, m := range members {
		err = errors.Join(err, m.Heal())
	}
	if err != nil {
		return what, err
	}
	s.victim, s.healed = victim, time.Now()
	if err := s.cluster.WaitHealthy(); err != nil {
		return what, err
	}
	return what, s.cluster.WaitFor("a diagnosis without findings", s.checkHealthy)
}

// checkData checks that all members have exactly the acknowledged data, after the load has stopped.
func (s *soak) checkData() error {
	if err := s.cluster.RevokeLeases(); err != nil {
		return err
	}
	for _, m := range s.cluster.Members {
		if err := s.load.checkPods(m); err != nil {
			return fmt.Errorf("%s: %w", m.Name, err)
		}
	}
	hash, err := s.cluster.CommonHash(0)
	if err != nil {
		return err
	}
	fmt.Printf("nothing acknowledged is lost, and all members have the HashKV %+v\n", hash)
	return s.load.checkWork()
}
