// Matrix sends the same calls to three members of etcd and to three of raft, and compares the answers: the status
// code and the text of an error, or the whole response.
//
//	compat/run matrix [BINARY] [--only PATTERN]
//
// A run combines a kind of access, a script in cases/ and a protocol, and has a name such as
// "certificate/timeout/grpc". PATTERN is a regular expression that selects runs by name.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"

	namespaces "raft/compat/internal/cluster"
)

const usage = `usage: compat/run matrix [BINARY] [OPTIONS]

Sends the same requests to etcd and to BINARY (default target/debug/raft), for each kind of access
and each state of a cluster, and compares the responses.

`

// Runs mostly wait for elections and time limits, so several run at the same time.
const parallel = 4

// An access is the way in which clients reach the servers and prove who they are.
type access string

const (
	plain       access = "plain"       // HTTP on loopback, without a login
	certificate access = "certificate" // https with a client certificate, at an address that is not loopback
	password    access = "password"    // HTTP on loopback, logged in as root
)

// A run is one script, for one access and one protocol, on new clusters.
type run struct {
	name     string
	number   int
	access   access
	protocol string
	steps    []step
}

// A verdict is the result of a run.
type verdict struct {
	same, expected int
	unexpected     []string
}

func main() {
	if err := runMatrix(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func runMatrix() error {
	flags := flag.NewFlagSet("matrix", flag.ExitOnError)
	only := flags.String("only", "", "regular expression for the names of the runs, such as certificate/timeout/grpc")
	options, err := namespaces.ParseArgumentsWithoutEtcd(flags, usage)
	if err != nil {
		return err
	}
	runs, err := selectRuns(*only)
	if err != nil {
		return err
	}
	if err := namespaces.Isolate(); err != nil {
		return err
	}
	site, err := newSite(options.Program)
	if err != nil {
		return err
	}
	failed := compareAll(site, runs)
	fmt.Println("All answers, and the logs of the servers:", site.folder)
	if failed > 0 {
		return fmt.Errorf("%d of %d runs failed", failed, len(runs))
	}
	return nil
}

func selectRuns(pattern string) ([]run, error) {
	selected, err := regexp.Compile(pattern)
	if err != nil {
		return nil, err
	}
	scripts, err := readScripts()
	if err != nil {
		return nil, err
	}
	var runs []run
	for _, access := range []access{plain, certificate, password} {
		for _, script := range scripts {
			for _, protocol := range []string{"grpc", "json"} {
				name := fmt.Sprintf("%s/%s/%s", access, script.name, protocol)
				if steps := script.stepsOf(name); selected.MatchString(name) && len(steps) > 0 {
					runs = append(runs, run{name, len(runs), access, protocol, steps})
				}
			}
		}
	}
	if len(runs) == 0 {
		return nil, fmt.Errorf("no run matches %q; a name is such as certificate/timeout/grpc", pattern)
	}
	return runs, nil
}

// compareAll prints a row for each run, and returns the number of those that failed.
func compareAll(site *site, runs []run) (failed int) {
	fmt.Printf("%-40s%6s%10s%12s\n", "run", "same", "expected", "unexpected")
	var group sync.WaitGroup
	var output sync.Mutex
	turns := make(chan struct{}, parallel)
	for _, run := range runs {
		turns <- struct{}{}
		group.Go(func() {
			verdict := compare(site, run)
			<-turns
			output.Lock()
			defer output.Unlock()
			fmt.Printf("%-40s%6d%10d%12d\n", run.name, verdict.same, verdict.expected, len(verdict.unexpected))
			for _, report := range verdict.unexpected {
				fmt.Println("  UNEXPECTED:", report)
			}
			if len(verdict.unexpected) > 0 {
				failed++
			}
		})
	}
	group.Wait()
	return failed
}

func compare(site *site, run run) (verdict verdict) {
	var theirs, ours []string
	var theirError, ourError error
	var group sync.WaitGroup
	group.Go(func() { theirs, theirError = play(site, etcd, run) })
	group.Go(func() { ours, ourError = play(site, raft, run) })
	group.Wait()
	var log strings.Builder
	for at, step := range run.steps[:min(len(theirs), len(ours))] {
		if theirs[at] == "" {
			continue
		}
		report := fmt.Sprintf("%s: %.200s\n    etcd: %.700s\n    raft: %.700s", step.place, step.line, theirs[at], ours[at])
		fmt.Fprintln(&log, report)
		if fault := step.judge(theirs[at], ours[at]); fault != "" {
			verdict.unexpected = append(verdict.unexpected, report+"\n    "+fault)
		} else if theirs[at] == ours[at] {
			verdict.same++
		} else {
			verdict.expected++
		}
	}
	logError := os.WriteFile(filepath.Join(site.folderOf(run), "answers.log"), []byte(log.String()), 0o644)
	if err := errors.Join(theirError, ourError, logError); err != nil {
		verdict.unexpected = append(verdict.unexpected, err.Error())
	}
	return verdict
}
