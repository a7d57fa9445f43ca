package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Member is one simulated machine and the server that runs on it.
type Member struct {
	Name    string
	Program string // if set, overrides the cluster's binary at the next start
	index   int
	cluster *Cluster
	probe   *clientv3.Client
	server  *process // nil while the server is meant to be down
	tracer  *process // nil unless the disk is stalled
	cuts    []string // addresses to which this member's packets are dropped
	cgroup  string   // the directory of the cgroup that limits the memory, if any
	joins   bool     // whether the server joins the existing cluster if it has no data
}

// URL returns the address for etcd clients.
func (m *Member) URL() string {
	return m.cluster.scheme() + m.ClientAddress()
}

// ClientAddress returns the host and the port of [Member.URL].
func (m *Member) ClientAddress() string {
	return m.IP() + ":2379"
}

// Start starts the server, unless it is already running. Its output is appended to NAME.log.
func (m *Member) Start() (err error) {
	if m.server == nil {
		m.server, err = startProcess(m.logPath(), m.inCgroup(m.inNetwork(m.cluster.command(m)...))...)
	}
	return err
}

// ExitCode waits until the server exits by itself, and returns its exit code.
func (m *Member) ExitCode() (int, error) {
	select {
	case <-m.server.ended:
		code := m.server.command.ProcessState.ExitCode()
		m.server = nil
		return code, nil
	case <-time.After(Timeout):
		return 0, fmt.Errorf("%s still runs after %v, see %s", m.Name, Timeout, m.logPath())
	}
}

// Kill kills the server with SIGKILL, even if it is paused or its disk is stalled.
func (m *Member) Kill() error {
	err := m.checkAlive()
	m.kill()
	return err
}

// Terminate sends SIGTERM to the server, and waits until it exits.
func (m *Member) Terminate() error {
	if err := m.signal(syscall.SIGTERM); err != nil || m.server == nil {
		return err
	}
	select {
	case <-m.server.ended:
		m.server = nil
		return nil
	case <-time.After(Timeout):
		return fmt.Errorf("%s still runs %v after SIGTERM, see %s", m.Name, Timeout, m.logPath())
	}
}

// Replace removes the server from the cluster, deletes its data, and adds it again as a new member.
// The cluster must use etcd's flags.
func (m *Member) Replace(stopsFirst bool) error {
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	id, err := m.ID(ctx)
	if err != nil {
		return err
	}
	if stopsFirst {
		if err := m.Terminate(); err != nil {
			return err
		}
	}
	// A running server exits by itself once it is removed, which WaitFor must not take for a crash.
	server := m.server
	m.server = nil
	defer server.kill()
	// Retry, because etcd rejects changes until its members have been connected for five seconds.
	admin := Without(m.cluster.Members, m)[0].probe
	err = m.cluster.WaitFor("the removal", func(context.Context) error {
		_, err := admin.MemberRemove(ctx, id)
		return err
	})
	if err != nil {
		return err
	}
	if m.server = server; server != nil {
		if _, err := m.ExitCode(); err != nil {
			return err
		}
	}
	if err := os.RemoveAll(m.DataDir()); err != nil {
		return err
	}
	err = m.cluster.WaitFor("the addition", func(context.Context) error {
		_, err := admin.MemberAdd(ctx, []string{m.cluster.scheme() + m.peerAddress()})
		return err
	})
	if err != nil {
		return err
	}
	m.joins = true
	return errors.Join(m.Start(), m.cluster.WaitHealthy())
}

// Pause stops the server with SIGSTOP. Its connections stay open.
func (m *Member) Pause() error {
	return m.signal(syscall.SIGSTOP)
}

// StallDisk makes every disk write and fsync of the running server hang.
//
// It uses strace instead of freezing the file system, because a file system would stay frozen if
// the check were killed.
func (m *Member) StallDisk() (err error) {
	const calls = "fsync,fdatasync,pwrite64,pwritev,pwritev2"
	if m.server == nil || m.tracer != nil {
		return fmt.Errorf("%s is down, or its disk is stalled already", m.Name)
	}
	log := m.cluster.path(m.Name + ".strace")
	if err := os.WriteFile(log, nil, 0o600); err != nil {
		return err
	}
	m.tracer, err = startProcess(log, "strace", "-f", "-p", strconv.Itoa(m.server.command.Process.Pid),
		"-e", "trace="+calls, "-e", "signal=none", "-e", "inject="+calls+":delay_enter=3600s")
	if err != nil {
		return err
	}
	return m.cluster.WaitFor("strace", func(context.Context) error {
		output, err := os.ReadFile(log)
		if err == nil && !strings.Contains(string(output), " attached") {
			return errors.New(string(output))
		}
		return err
	})
}

// Heal undoes all faults of this member. It restores the network and the disk, and resumes or
// restarts the server.
func (m *Member) Heal() error {
	m.tracer.kill()
	m.tracer = nil
	return errors.Join(m.restoreNetwork(), m.signal(syscall.SIGCONT), m.Start())
}

func (m *Member) signal(signal syscall.Signal) error {
	if err := m.checkAlive(); err != nil || m.server == nil {
		return err
	}
	return m.server.command.Process.Signal(signal)
}

func (m *Member) kill() {
	if m.server != nil {
		// Kill the server before strace, so that no stalled write can complete. Wait for the server
		// only afterwards, because a traced process cannot exit until its tracer detaches.
		m.server.command.Process.Kill()
	}
	m.tracer.kill()
	m.server.kill()
	m.server, m.tracer = nil, nil
}

func (m *Member) checkAlive() error {
	if m.server == nil {
		return nil
	}
	select {
	case <-m.server.ended:
		return fmt.Errorf("%s ended by itself (%v), see %s", m.Name, m.server.command.ProcessState, m.logPath())
	default:
		return nil
	}
}

func (m *Member) logPath() string {
	return m.cluster.path(m.Name + ".log")
}

// process is a child process.
type process struct {
	command *exec.Cmd
	ended   chan struct{}
}

// startProcess starts a command, and appends its output to a file.
func startProcess(logPath string, command ...string) (*process, error) {
	log, err := os.OpenFile(logPath, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	p := &process{exec.Command(command[0], command[1:]...), make(chan struct{})}
	p.command.Stdout, p.command.Stderr = log, log
	if err := p.command.Start(); err != nil {
		return nil, err
	}
	go func() {
		p.command.Wait()
		close(p.ended)
	}()
	return p, nil
}

// kill kills the process and waits for it to exit. It does nothing if p is nil.
func (p *process) kill() {
	if p != nil {
		p.command.Process.Kill()
		<-p.ended
	}
}
