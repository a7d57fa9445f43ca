// This file runs a load in a child process, so that the load can be frozen, and so that its
// goroutines do not delay those of the healthy client.

package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"sync"
	"syscall"
	"time"

	"raft/compat/internal/cluster"
)

// jobVariable is the environment variable that passes a job to the child.
const jobVariable = "RAFT_COMPAT_GREEDY"

type job struct {
	Scenario, Address, Token string
	HasTLS                   bool
}

// A child prints its work once, and keeps its connections and goroutines until it is killed.
type child struct {
	command *exec.Cmd
	output  io.Reader
}

func (t *trial) startChild(ctx context.Context) (c child, err error) {
	config := t.cluster.Config()
	j := job{Scenario: t.name, Address: t.leader.ClientAddress(), HasTLS: config.TLS != nil}
	if t.kind == user {
		login, err := t.leader.Probe().Authenticate(ctx, config.Username, config.Password)
		if err != nil {
			return c, err
		}
		j.Token = login.Token
	}
	encoded, err := json.Marshal(j)
	if err != nil {
		return c, err
	}
	c.command = exec.CommandContext(ctx, "/proc/self/exe", os.Args[1:]...)
	c.command.Env, c.command.Stderr = append(os.Environ(), jobVariable+"="+string(encoded)), os.Stderr
	if c.output, err = c.command.StdoutPipe(); err != nil {
		return c, err
	}
	return c, c.command.Start()
}

func (c child) wait() (w work, err error) {
	if err := json.NewDecoder(c.output).Decode(&w); err != nil {
		return w, fmt.Errorf("the load did not finish: %w", err)
	}
	return w, nil
}

func (c child) freeze() error {
	return c.command.Process.Signal(syscall.SIGSTOP)
}

func (c child) kill() {
	c.command.Process.Kill()
	c.command.Wait()
}

func runChild(encoded string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 45*time.Second)
	defer cancel()
	g := &greedy{ctx: ctx}
	if err := json.Unmarshal([]byte(encoded), &g.job); err != nil {
		return err
	}
	all := scenarios()
	s := all[slices.IndexFunc(all, func(s scenario) bool { return s.name == g.Scenario })]
	s.load(g)
	if s.isHostile() {
		time.Sleep(2 * leaseTTL * time.Second)
	}
	if err := json.NewEncoder(os.Stdout).Encode(g.total()); err != nil {
		return err
	}
	time.Sleep(cluster.Timeout)
	return nil
}

// work counts the operations that a client completed or failed.
type work struct {
	Done, Failed int
	FirstError   string
}

func (w work) err(client string) error {
	if w.Failed == 0 {
		return nil
	}
	return fmt.Errorf("%s had %d errors, first: %s", client, w.Failed, w.FirstError)
}

// A counter adds up the work of many goroutines.
type counter struct {
	lock sync.Mutex
	work work
}

func (c *counter) count(err error) {
	c.lock.Lock()
	defer c.lock.Unlock()
	if err == nil {
		c.work.Done++
	} else {
		c.work.Failed++
		c.work.FirstError = cmp.Or(c.work.FirstError, err.Error())
	}
}

func (c *counter) total() work {
	c.lock.Lock()
	defer c.lock.Unlock()
	return c.work
}

// each runs `count` operations, `parallel` at a time, and waits for them.
func (c *counter) each(count, parallel int, operation func(n int) error) {
	var group sync.WaitGroup
	for first := range parallel {
		group.Go(func() {
			for n := first; n < count; n += parallel {
				c.count(operation(n))
			}
		})
	}
	group.Wait()
}

// repeat starts `parallel` goroutines that each repeat the operation forever.
func (c *counter) repeat(parallel int, operation func() error) {
	for range parallel {
		go func() {
			for {
				c.count(operation())
			}
		}()
	}
}
