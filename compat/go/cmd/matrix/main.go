// Matrix sends the same requests to a three-member etcd cluster and a three-member Raftwright
// cluster, and compares the results: the whole response, or the status code and text of an error.
//
//	compat/run matrix [BINARY] [--only PATTERN]
//
// A run combines an access mode, a script in cases/ and a protocol, and has a name such as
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

Sends the same requests to etcd and to BINARY (default target/debug/raft), and compares the responses.
Covers each access mode (plain, certificate, password) and several cluster states, such as quorum loss.

`

// parallel is the number of concurrent runs. Runs spend most of their time waiting for elections
// and timeouts.
const parallel = 4

// An access describes how clients connect to the servers and authenticate.
type access string

const (
	plain       access = "plain"       // HTTP on loopback, without authentication
	certificate access = "certificate" // https with a client certificate, on a non-loopback address
	password    access = "password"    // HTTP on loopback, authenticated as root
)

// protocols returns the ways to send a call. etcd serves JSON over HTTP/2 only with TLS.
func (a access) protocols() []string {
	if a == certificate {
		return []string{"grpc", "json", "json-http2", "json-websocket"}
	}
	return []string{"grpc", "json", "json-websocket"}
}

// A run executes one script on new clusters, with one access mode and one protocol.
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
	only := flags.String("only", "", "select the runs that match this regular expression, such as certificate/timeout/grpc")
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
			for _, protocol := range access.protocols() {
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

// compareAll executes all runs, prints a table row for each, and returns the number of failed runs.
func compareAll(site *site, runs []run) (failed int) {
	fmt.Printf("%-52s%6s%10s%12s\n", "run", "same", "expected", "unexpected")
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
			fmt.Printf("%-52s%6d%10d%12d\n", run.name, verdict.same, verdict.expected, len(verdict.unexpected))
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
