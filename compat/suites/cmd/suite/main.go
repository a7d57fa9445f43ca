// Suite runs third-party Go test suites with Raftwright in place of etcd. compat/run builds the
// tests and runs this program. See compat/README.md for details.
package main

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"raft/compat/internal/cluster"
	"raft/compat/suites"
)

const usage = `usage: compat/run %s [BINARY] [OPTIONS]

Runs third-party tests with BINARY (default target/debug/raft) in place of etcd.

`

// group is a compiled Go test binary, and the options for running it.
type group struct {
	name, program string
	// usesFramework is true if the tests accept the flags of etcd's test framework.
	usesFramework bool
	// usesCertificates is true if the server requires kubeadm's client certificates.
	usesCertificates bool
}

var groups = map[string][]group{
	"etcd-suite": {
		{name: "common", program: "common.test", usesFramework: true},
		{name: "e2e", program: "e2e.test", usesFramework: true},
	},
	"robustness": {{name: "robustness", program: "robustness.test", usesFramework: true}},
	"kubernetes-storage": {
		{name: "plain", program: "storage.test"},
		{name: "certificates", program: "storage.test", usesCertificates: true},
	},
	"envtest": {{name: "envtest", program: "envtest.test"}},
}

// runsAlone matches the tests that measure a delay while they load all cores. They must not run
// concurrently with other tests, because on two cores even etcd then fails them.
var runsAlone = regexp.MustCompile(`^TestWatchDelay`)

type outcome int

const (
	passed outcome = iota
	skipped
	excluded
	failed
	outcomes
)

type runner struct {
	cluster.Options
	only       *regexp.Regexp
	parallel   int
	timeout    time.Duration
	exclusions []string // as for `go test -skip`
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run() (err error) {
	if len(os.Args) < 2 || groups[os.Args[1]] == nil {
		return errors.New("the first argument must be the name of a check; start this program through compat/run")
	}
	check := os.Args[1]
	os.Args = os.Args[1:]
	var r runner
	flags := flag.NewFlagSet(check, flag.ExitOnError)
	only := flags.String("only", "", "run only the tests whose GROUP/TEST name matches this regular expression")
	all := flags.Bool("excluded", false, "also run the tests listed in compat/suites/exclusions.md")
	flags.IntVar(&r.parallel, "parallel", 1, "number of tests to run concurrently")
	flags.DurationVar(&r.timeout, "timeout", 15*time.Minute, "timeout for each test")
	if r.Options, err = cluster.ParseArguments(flags, fmt.Sprintf(usage, check)); err != nil {
		return err
	}
	if r.only, err = regexp.Compile(*only); err != nil {
		return err
	}
	if !*all {
		r.exclusions = suites.Exclusions(check)
	}
	if err := r.linkPrograms(); err != nil {
		return err
	}
	return r.runGroups(groups[check])
}

func (r runner) runGroups(groups []group) error {
	table := fmt.Sprintf("\n%-14s%9s%9s%9s%9s\n", "", "passed", "skipped", "excluded", "failed")
	var passes, failures int
	for _, g := range groups {
		count, err := r.runGroup(g)
		if err != nil {
			return err
		}
		table += fmt.Sprintf("%-14s%9d%9d%9d%9d\n", g.name, count[passed], count[skipped], count[excluded], count[failed])
		passes, failures = passes+count[passed], failures+count[failed]
	}
	fmt.Print(table)
	if failures > 0 || passes == 0 {
		return fmt.Errorf("%d tests failed, and %d passed", failures, passes)
	}
	return nil
}

// path returns the path of a file in this check's directory.
func (r runner) path(names ...string) string {
	return filepath.Join(r.Dir, filepath.Join(names...))
}

// linkPrograms empties the check's directory, and links the binaries into it under the names that
// the tests expect.
func (r runner) linkPrograms() error {
	if err := errors.Join(os.RemoveAll(r.Dir), os.MkdirAll(r.path("bin"), 0o755)); err != nil {
		return err
	}
	return errors.Join(
		os.Symlink(r.Program, r.path("bin/etcd")),
		os.Symlink(r.path("../bin/etcdctl"), r.path("bin/etcdctl")),
		os.Symlink(r.path("../bin/etcdutl"), r.path("bin/etcdutl")),
		os.Symlink(r.path("../kubernetes-programs/bin/kube-apiserver"), r.path("bin/kube-apiserver")),
		os.Symlink(r.path("../kubernetes-programs/bin/kubectl"), r.path("bin/kubectl")),
		// etcd's tests look for their certificates in a sibling of their working directory.
		os.Symlink(r.path("../fixtures"), r.path("fixtures")))
}

func (r runner) createCertificates() error {
	config := fmt.Sprintf(`apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: %s}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
certificatesDir: %q
`, cluster.ClientIP, r.path("pki"))
	if err := os.WriteFile(r.path("kubeadm.yaml"), []byte(config), 0o600); err != nil {
		return err
	}
	for _, name := range []string{"etcd-ca", "etcd-server", "apiserver-etcd-client"} {
		kubeadm := exec.Command(r.path("../kubernetes-programs/bin/kubeadm"),
			"init", "phase", "certs", name, "--config", r.path("kubeadm.yaml"))
		if output, err := kubeadm.CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w\n%s", kubeadm, err, output)
		}
	}
	return nil
}

func (r runner) runGroup(g group) (count [outcomes]int, err error) {
	if g.usesCertificates {
		if err := r.createCertificates(); err != nil {
			return count, err
		}
	}
	list, err := exec.Command(r.path("../bin", g.program), "-test.list", "^Test").Output()
	if err != nil {
		return count, fmt.Errorf("listing the tests of %s: %w", g.program, err)
	}
	var tests errgroup.Group
	var counting sync.Mutex
	var machine sync.RWMutex
	tests.SetLimit(r.parallel)
	for _, test := range strings.Fields(string(list)) {
		if !r.only.MatchString(g.name + "/" + test) {
			continue
		}
		turn := machine.RLocker()
		if runsAlone.MatchString(test) {
			turn = &machine
		}
		tests.Go(func() error {
			turn.Lock()
			defer turn.Unlock()
			if runsAlone.MatchString(test) {
				// Flush the files of earlier tests now, or their writeback would delay this test's
				// fsyncs.
				syscall.Sync()
			}
			result, err := r.runTest(g, test)
			counting.Lock()
			defer counting.Unlock()
			count[result]++
			return err
		})
	}
	err = tests.Wait()
	return count, err
}

func (r runner) runTest(g group, test string) (outcome, error) {
	var skips []string
	for _, exclusion := range r.exclusions {
		name, subtest, isPart := strings.Cut(exclusion, "/")
		if matches, _ := filepath.Match(name, test); matches && !isPart {
			return excluded, nil
		} else if matches {
			skips = append(skips, test+"/"+subtest)
		}
	}
	home := r.path(g.name + "-" + test)
	if err := os.Mkdir(home, 0o700); err != nil {
		return failed, err
	}
	command := r.command(g, "-test.run", "^"+test+"$", "-test.skip", strings.Join(skips, "|"))
	command.Dir = home
	output, testError := command.CombinedOutput()
	if err := os.WriteFile(home+".log", output, 0o644); err != nil {
		return failed, err
	}
	switch {
	case testError == nil && bytes.Contains(output, []byte("--- PASS: "+test+" ")):
		return passed, os.RemoveAll(home)
	case testError == nil && bytes.Contains(output, []byte("--- SKIP: "+test+" ")):
		fmt.Printf("skipped %s/%s\n", g.name, test)
		return skipped, os.RemoveAll(home)
	}
	fmt.Printf("FAILED  %s/%s, see %s.log\n", g.name, test, home)
	return failed, nil
}

// command returns a command that runs a test binary in its own network and PID namespaces. The
// tests can therefore use fixed ports, and leave no processes behind.
func (r runner) command(g group, options ...string) *exec.Cmd {
	isolation := []string{"--net", "--pid", "--mount-proc", "--kill-child"}
	if os.Geteuid() != 0 {
		isolation = append(isolation, "--map-root-user")
	}
	// Keep the shell as PID 1, because the test binary would ignore signals if it were PID 1.
	network := "ip link set lo up && ip address add " + cluster.ClientIP + ` dev lo && "$@"; exit`
	if g.usesFramework {
		options = append(options, "-bin-dir", r.path("bin"))
	}
	command := exec.Command("unshare", slices.Concat(isolation,
		[]string{"sh", "-c", network, "sh", r.path("../bin", g.program), "-test.v", "-test.timeout", r.timeout.String()}, options)...)
	command.Env = []string{"PATH=" + r.path("bin") + ":" + os.Getenv("PATH"), "KUBEBUILDER_ASSETS=" + r.path("bin"), "EXPECT_DEBUG=1"}
	if g.program == "storage.test" {
		// The robustness tests set this themselves, because etcd's framework filters the environment.
		command.Env = append(command.Env, cluster.SmallCache)
	}
	if g.usesCertificates {
		command.Env = append(command.Env, "KUBEADM_PKI="+r.path("pki"), "KUBEADM_ADDRESS="+cluster.ClientIP)
	}
	return command
}
