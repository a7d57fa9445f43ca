package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Standby is a Raftwright cluster that replicates an etcd cluster, called its source. It runs on
// the source's machines and with the source's flags, so it takes over etcd's client addresses at
// the cutover. [Member.URL] is an additional client address, which is open even before the cutover.
type Standby struct {
	*Cluster
}

// WithStandby starts a standby of this etcd cluster, using the given raft binary, and runs a check
// on it. The standby may still be importing the data when the check starts. Its files are in the
// "standby" subdirectory of the etcd cluster's directory.
func (c *Cluster) WithStandby(program string, check func(Standby) error) error {
	s := Standby{&Cluster{
		options: Options{Program: program, Dir: c.path("standby"), Access: c.options.Access},
		tls:     c.tls,
		source:  c,
	}}
	for _, m := range c.Members {
		s.Members = append(s.Members, &Member{Name: m.Name, index: m.index, cluster: s.Cluster})
	}
	defer s.stop()
	if err := s.start(); err != nil {
		return err
	}
	return errors.Join(check(s), s.CheckAlive())
}

// WaitHealthy waits until each member has reached the source's current revision. It cannot use a
// linearizable read, because a standby does not serve those.
func (s Standby) WaitHealthy() error {
	var wanted int64
	err := s.source.WaitFor("the revision of the source", func(ctx context.Context) error {
		response, err := s.source.Members[0].probe.Get(ctx, "health")
		if err == nil {
			wanted = response.Header.Revision
		}
		return err
	})
	if err != nil {
		return err
	}
	return s.WaitFor(fmt.Sprint("the standby to reach revision ", wanted), func(ctx context.Context) error {
		for _, m := range s.Members {
			if revision, err := m.Revision(ctx); err != nil {
				return err
			} else if revision < wanted {
				return fmt.Errorf("%s has revision %d", m.Name, revision)
			}
		}
		return nil
	})
}

// WhileDown kills all members, calls do, and restarts the members.
func (s Standby) WhileDown(do func() error) (err error) {
	for _, m := range s.Members {
		err = errors.Join(err, m.Kill())
	}
	err = errors.Join(err, do())
	for _, m := range s.Members {
		err = errors.Join(err, m.Start())
	}
	return err
}

// Phase returns the standby's phase according to `raft status`, or "" after the standby has been
// promoted.
func (s Standby) Phase(ctx context.Context) (string, error) {
	// Rely on the output rather than the exit code, because the command also fails on warnings.
	output, runError := s.raft(ctx, "status").Output()
	var status struct{ Standby struct{ Phase string } }
	if err := json.NewDecoder(bytes.NewReader(output)).Decode(&status); err != nil {
		return "", fmt.Errorf("raft status: %w", errors.Join(err, runError))
	}
	return status.Standby.Phase, nil
}

// Reimport waits until `raft status` recommends a reimport, and then runs `raft standby reimport`.
func (s Standby) Reimport(ctx context.Context) error {
	err := s.WaitFor("the standby to stop following", func(ctx context.Context) error {
		output, runError := s.raft(ctx, "status").Output()
		if !bytes.Contains(output, []byte("raft standby reimport")) {
			return errors.Join(errors.New("raft status does not advise it"), runError)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if output, err := s.raft(ctx, "standby reimport", "--yes").CombinedOutput(); err != nil {
		return fmt.Errorf("raft standby reimport: %w: %s", err, output)
	}
	return nil
}

// Cutover runs `raft standby cutover` with these options, and returns its JSON output. Canceling
// the context kills the command. Its standard error is appended to cutover.log.
func (s Standby) Cutover(ctx context.Context, options ...string) ([]byte, error) {
	log, err := os.OpenFile(s.path("cutover.log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	line := fmt.Sprintf("raft standby cutover %q", options)
	fmt.Fprintln(log, "$", line)
	command := s.raft(ctx, "standby cutover", options...)
	command.Stderr = log
	output, err := command.Output()
	if err != nil {
		return output, fmt.Errorf("%s: %w, see %s", line, err, log.Name())
	}
	return output, nil
}

// StopCommand returns a shell command that kills the source's servers. The command succeeds even if
// they have already exited.
func (s Standby) StopCommand() string {
	var ids []string
	for _, m := range s.source.Members {
		ids = append(ids, fmt.Sprint(m.server.command.Process.Pid))
	}
	return fmt.Sprintf(": >'%s'; kill -KILL %s 2>/dev/null || true", s.path("stopped"), strings.Join(ids, " "))
}

// FreezeCommand returns a shell command that freezes the source's servers and destroys their
// sockets. To other processes this looks like a kill, but without the delay in which the kernel
// frees the servers' memory.
func (s Standby) FreezeCommand() string {
	command := fmt.Sprintf(": >'%s'", s.path("stopped"))
	for _, m := range s.source.Members {
		filter := fmt.Sprintf("src %s or src %s", m.ClientAddress(), m.peerAddress())
		command += fmt.Sprintf("; kill -STOP %d; %s >/dev/null",
			m.server.command.Process.Pid, strings.Join(m.inNetwork("ss", "-Kt4", "state listening state established", filter), " "))
	}
	return command
}

// TimeExit waits until the stop command runs, and returns how long it then takes until the source's
// peer ports are closed. This delay exists because Linux frees a killed process's memory before it
// closes the process's sockets.
func (s Standby) TimeExit(ctx context.Context) (time.Duration, error) {
	const interval = 2 * time.Millisecond
	for ; ctx.Err() == nil; time.Sleep(interval) {
		if _, err := os.Stat(s.path("stopped")); err == nil {
			break
		}
	}
	start := time.Now()
	for _, m := range s.source.Members {
		for ; ctx.Err() == nil; time.Sleep(interval) {
			connection, err := net.DialTimeout("tcp", m.peerAddress(), Timeout)
			if err == nil {
				connection.Close()
			} else if errors.Is(err, syscall.ECONNREFUSED) {
				break
			}
		}
	}
	return time.Since(start), ctx.Err()
}

func (s Standby) start() error {
	err := errors.Join(s.createUserInSource(), os.Mkdir(s.options.Dir, 0o700),
		os.WriteFile(s.path("password"), []byte(rootPassword), 0o600),
		run(s.options.Program, "auth", "secret", "--secret-file", s.path("secret")))
	if err != nil {
		return err
	}
	for _, m := range s.Members {
		if err := m.Start(); err != nil {
			return err
		}
	}
	// Wait until the servers listen, because a new etcd client would block for a long time if a
	// server had exited.
	for _, m := range s.Members {
		err := s.WaitFor(m.Name+" of the standby to listen", func(ctx context.Context) error {
			_, err := m.Get(ctx, "/metrics")
			return err
		})
		if err != nil {
			return err
		}
	}
	return s.connectProbes()
}

// createUserInSource lets the client certificate access the standby's additional client addresses.
// Those addresses require a user for the certificate. The user is created in the source, because a
// standby replicates its users from there.
func (s Standby) createUserInSource() error {
	if s.options.Access != Certificate {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	admin := s.source.Members[0].probe
	_, addError := admin.UserAddWithOptions(ctx, clientName, "", &clientv3.UserAddOptions{NoPassword: true})
	_, grantError := admin.UserGrantRole(ctx, clientName, "root")
	return errors.Join(addError, grantError)
}

// raft returns a client command that targets the standby. The name may have several words, such as
// "standby cutover".
func (s Standby) raft(ctx context.Context, name string, options ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, s.options.Program,
		slices.Concat(strings.Fields(name), []string{"-o", "json", "--endpoints", s.list((*Member).peerAddress)}, options)...)
	command.Env = append(os.Environ(), s.standbyVariables()...)
	return command
}

// standbyVariables returns the environment variables that a standby's servers and client commands
// need.
func (c *Cluster) standbyVariables() []string {
	variables := []string{"RAFT_SECRET_FILE=" + c.path("secret"), "RAFT_SOURCE=" + c.source.list((*Member).URL)}
	ca := "RAFT_SOURCE_CA=" + c.source.path("ca.pem")
	switch c.options.Access {
	case Certificate:
		client := c.source.path(clientName)
		return append(variables, ca, "RAFT_SOURCE_CERT="+client+".pem", "RAFT_SOURCE_KEY="+client+".key")
	case Password:
		return append(variables, ca, "RAFT_SOURCE_USER=root", "RAFT_SOURCE_PASSWORD_FILE="+c.path("password"))
	}
	return variables
}
