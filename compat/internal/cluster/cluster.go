// Package cluster runs three real servers, of raft or of etcd, as if on three machines, and
// injects faults.
//
// Each member has a network namespace of its own. Members encrypt their traffic, and clients need
// https and a certificate. A program calls [Isolate] first, and runs one cluster at a time.
package cluster

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// Size is the number of members.
const Size = 3

// Timeout is the time after which a wait for an event fails.
const Timeout = 2 * time.Minute

// Options says which servers to run.
type Options struct {
	Program string   // path of raft or of etcd
	IsEtcd  bool     // whether Program is etcd
	Dir     string   // new folder for data directories, certificates and logs
	Flags   []string // further flags of each server
}

// Cluster is a running cluster. Only one goroutine at a time may use it and its members.
type Cluster struct {
	Members []*Member
	options Options
	tls     *tls.Config
}

// Start creates a cluster, and waits until all members serve clients.
func Start(options Options) (*Cluster, error) {
	c := &Cluster{options: options}
	if err := c.start(); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// Close kills the servers and removes their network. The files stay.
func (c *Cluster) Close() error {
	var errs []error
	for _, m := range c.Members {
		m.kill()
		if m.probe != nil {
			m.probe.Close()
		}
		errs = append(errs, m.removeNetwork())
	}
	return errors.Join(errs...)
}

// Client returns a new etcd client that spreads its calls over these members.
func (c *Cluster) Client(members ...*Member) (*clientv3.Client, error) {
	// With gRPC's default, a client would stay away for long after a server has come back.
	reconnect := grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: 20 * time.Second}
	reconnect.Backoff.BaseDelay, reconnect.Backoff.MaxDelay = 100*time.Millisecond, time.Second
	config := clientv3.Config{
		TLS:         c.tls,
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(reconnect), grpc.WithChainUnaryInterceptor(storeReason)},
	}
	for _, m := range members {
		config.Endpoints = append(config.Endpoints, m.URL())
	}
	return clientv3.New(config)
}

// WaitHealthy waits until each member has answered a linearizable read.
func (c *Cluster) WaitHealthy() error {
	for _, m := range c.Members {
		err := c.waitFor(m.Name+" to answer a read", func(ctx context.Context) error {
			_, err := m.probe.Get(ctx, "health")
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// Leader waits until a member says that it is the leader, and returns it.
func (c *Cluster) Leader() (leader *Member, err error) {
	err = c.waitFor("a leader", func(ctx context.Context) error {
		for _, m := range c.Members {
			status, err := pb.NewMaintenanceClient(m.probe.ActiveConnection()).Status(ctx, &pb.StatusRequest{})
			if err == nil && status.Leader == status.Header.MemberId {
				leader = m
				return nil
			}
		}
		return errors.New("no member says that it leads")
	})
	return leader, err
}

// CheckAlive returns an error if a server has ended by itself.
func (c *Cluster) CheckAlive() error {
	for _, m := range c.Members {
		if err := m.checkAlive(); err != nil {
			return err
		}
	}
	return nil
}

func (c *Cluster) start() (err error) {
	if err := os.MkdirAll(c.options.Dir, 0o700); err != nil {
		return err
	}
	for index := range Size {
		m := &Member{Name: fmt.Sprint("n", index+1), index: index, cluster: c}
		if err := m.createNetwork(); err != nil {
			return err
		}
		c.Members = append(c.Members, m)
	}
	if c.tls, err = c.createCertificates(); err != nil {
		return err
	}
	if !c.options.IsEtcd {
		if err := run(c.options.Program, "secret", "--secret-file", c.path("secret")); err != nil {
			return err
		}
	}
	for _, m := range c.Members {
		if err := m.Start(); err != nil {
			return err
		}
	}
	if err := c.createUser(); err != nil {
		return err
	}
	for _, m := range c.Members {
		if m.probe, err = c.Client(m); err != nil {
			return err
		}
	}
	return c.WaitHealthy()
}

// createUser gives all rights to the user of the client certificate. In etcd, it has them already.
func (c *Cluster) createUser() error {
	if c.options.IsEtcd {
		return nil
	}
	return run(c.options.Program, "user", "set", clientName, "--role", "root", "--timeout", Timeout.String(),
		"--secret-file", c.path("secret"), "--endpoints", c.list((*Member).peerAddress))
}

// arguments returns the command line of a server, without the program.
func (c *Cluster) arguments(m *Member) []string {
	cert, key, ca := c.path(m.Name+".pem"), c.path(m.Name+".key"), c.path("ca.pem")
	arguments := append([]string{"--name", m.Name, "--data-dir", c.path(m.Name)}, c.options.Flags...)
	if !c.options.IsEtcd {
		return append(arguments,
			"-c", c.list((*Member).peerAddress), "-p", m.peerAddress(), "--secret-file", c.path("secret"),
			"--http", m.clientAddress(), "--cert", cert, "--key", key, "--client-ca", ca, "--common-name-users")
	}
	peerURL := func(m *Member) string { return "https://" + m.peerAddress() }
	return append(arguments,
		"--initial-cluster", c.list(func(m *Member) string { return m.Name + "=" + peerURL(m) }),
		"--listen-peer-urls", peerURL(m), "--initial-advertise-peer-urls", peerURL(m),
		"--peer-cert-file", cert, "--peer-key-file", key, "--peer-trusted-ca-file", ca, "--peer-client-cert-auth",
		"--listen-client-urls", m.URL(), "--advertise-client-urls", m.URL(),
		"--cert-file", cert, "--key-file", key, "--trusted-ca-file", ca, "--client-cert-auth")
}

// list returns one text for each member, with commas between them.
func (c *Cluster) list(text func(*Member) string) string {
	var texts []string
	for _, m := range c.Members {
		texts = append(texts, text(m))
	}
	return strings.Join(texts, ",")
}

func (c *Cluster) path(name string) string {
	return filepath.Join(c.options.Dir, name)
}

// waitFor polls until the condition returns no error. It fails at once if a server has ended.
func (c *Cluster) waitFor(what string, condition func(context.Context) error) error {
	for deadline := time.Now().Add(Timeout); ; time.Sleep(50 * time.Millisecond) {
		if err := c.CheckAlive(); err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		err := condition(ctx)
		cancel()
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("waited %v for %s: %w", Timeout, what, err)
		}
	}
}

// run runs a command. The error contains its output.
func run(command ...string) error {
	if output, err := exec.Command(command[0], command[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", strings.Join(command, " "), err, output)
	}
	return nil
}
