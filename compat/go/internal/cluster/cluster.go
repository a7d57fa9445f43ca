// Package cluster runs three real Raftwright or etcd servers as if they were on three machines, and
// injects faults.
//
// Each member has its own network namespace. By default, traffic between members is encrypted, and
// clients need https and a certificate. A program must call [Isolate] first, and can run only one
// cluster at a time.
package cluster

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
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

// Timeout is the longest that a check waits for any event.
const Timeout = 2 * time.Minute

// SmallCache is the environment variable that makes a Raftwright server flush its memtable often and
// read from its files, even though a check writes little data.
const SmallCache = "RAFT_CACHE=1MiB"

// Access describes how clients connect to the servers and authenticate.
type Access int

const (
	Certificate Access = iota // https with a client certificate
	Password                  // https, authenticated as root
	Plain                     // HTTP without authentication
)

func (a Access) String() string {
	return [...]string{"certificate", "password", "plain"}[a]
}

const rootPassword = "pw"

// Options configures the servers of a cluster.
type Options struct {
	Program string   // path of the raft or etcd binary
	IsEtcd  bool     // whether Program is etcd
	Dir     string   // new directory for data, certificates and logs
	Flags   []string // additional flags for each server
	Access  Access
	Memory  int // if not 0, the memory limit of each server in bytes
	// Environment variables for Raftwright settings that have no etcd flag, such as
	// RAFT_SNAPSHOT_ENTRIES=300. etcd ignores them.
	Variables []string
	// Whether Raftwright is started with its native flags and a cluster secret, instead of etcd's
	// flags.
	IsNative bool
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

// With runs a check on a new cluster, in a new directory under options.Dir. The directory is kept
// if the check fails.
func With(options Options, check func(*Cluster) error) (err error) {
	if err := os.MkdirAll(options.Dir, 0o755); err != nil {
		return err
	}
	if options.Dir, err = os.MkdirTemp(options.Dir, ""); err != nil {
		return err
	}
	c, err := Start(options)
	if err == nil {
		err = errors.Join(check(c), c.Close())
	}
	if err != nil {
		return fmt.Errorf("%w\nthe servers' logs and data are in %s", err, options.Dir)
	}
	return os.RemoveAll(options.Dir)
}

// Close kills the servers and removes their network and cgroups. It keeps their files.
func (c *Cluster) Close() error {
	c.stop()
	var errs []error
	for _, m := range c.Members {
		errs = append(errs, m.removeNetwork())
		if m.cgroup != "" {
			errs = append(errs, os.Remove(m.cgroup))
		}
	}
	return errors.Join(errs...)
}

func (c *Cluster) stop() {
	for _, m := range c.Members {
		m.kill()
		if m.probe != nil {
			m.probe.Close()
		}
	}
}

// Client returns a new etcd client that balances its requests over these members.
func (c *Cluster) Client(members ...*Member) (*clientv3.Client, error) {
	return clientv3.New(c.Config(members...))
}

// Config returns the client configuration that [Cluster.Client] uses.
func (c *Cluster) Config(members ...*Member) clientv3.Config {
	// With gRPC's default backoff, a client would take a long time to reconnect after a server
	// restarts.
	reconnect := grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: 20 * time.Second}
	reconnect.Backoff.BaseDelay, reconnect.Backoff.MaxDelay = 100*time.Millisecond, time.Second
	config := clientv3.Config{
		TLS:         c.tls,
		DialTimeout: Timeout,
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(reconnect), grpc.WithChainUnaryInterceptor(storeReason)},
	}
	if c.options.Access == Password {
		config.Username, config.Password = "root", rootPassword
	}
	for _, m := range members {
		config.Endpoints = append(config.Endpoints, m.URL())
	}
	return config
}

// WaitHealthy waits until each member has served a linearizable read.
func (c *Cluster) WaitHealthy() error {
	for _, m := range c.Members {
		err := c.WaitFor(m.Name+" to answer a read", func(ctx context.Context) error {
			_, err := m.probe.Get(ctx, "health")
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// Leader waits until a member reports that it is the leader, and returns that member.
func (c *Cluster) Leader() (leader *Member, err error) {
	err = c.WaitFor("a leader", func(ctx context.Context) error {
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

// CheckAlive returns an error if a server has exited unexpectedly.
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
		if c.options.Memory > 0 {
			if err := m.createCgroup(c.options.Memory); err != nil {
				return fmt.Errorf("cannot limit the servers' memory: %w; run as root, and give a container --privileged --cgroupns=host", err)
			}
		}
	}
	if c.options.Access != Plain {
		if c.tls, err = c.createCertificates(); err != nil {
			return err
		}
	}
	if c.options.IsNative {
		if err := run(c.options.Program, "auth", "secret", "--secret-file", c.path("secret")); err != nil {
			return err
		}
	}
	if c.options.Access == Password {
		if err := c.requirePasswords(); err != nil {
			return err
		}
	}
	return c.startMembers()
}

// requirePasswords enables authentication. To do so, it starts the servers temporarily with client
// certificates, because a server with native flags rejects clients without a certificate until
// authentication is enabled.
func (c *Cluster) requirePasswords() error {
	c.options.Access = Certificate
	if err := c.startMembers(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	admin := c.Members[0].probe
	_, addError := admin.UserAdd(ctx, "root", rootPassword)
	_, grantError := admin.UserGrantRole(ctx, "root", "root")
	_, enableError := admin.AuthEnable(ctx)
	c.stop()
	c.options.Access, c.tls.GetClientCertificate = Password, nil
	return errors.Join(addError, grantError, enableError)
}

func (c *Cluster) startMembers() error {
	for _, m := range c.Members {
		if err := m.Start(); err != nil {
			return err
		}
	}
	if err := c.createUser(); err != nil {
		return err
	}
	for _, m := range c.Members {
		// A new client with a password authenticates immediately, which fails while there is no
		// leader.
		err := c.WaitFor(m.Name+" to accept a client", func(context.Context) (err error) {
			m.probe, err = c.Client(m)
			return err
		})
		if err != nil {
			return err
		}
	}
	return c.WaitHealthy()
}

// createUser grants the root role to the client certificate's user. This is only needed with native
// flags, because with etcd's flags the user already has all permissions.
func (c *Cluster) createUser() error {
	if !c.options.IsNative || c.options.Access != Certificate {
		return nil
	}
	return c.Run(c.options.Program, "auth", "set-admin", clientName, "--no-password")
}

// KeepRights grants the root role to the client certificate's user, so that the user keeps its
// permissions if authentication is enabled later.
func (c *Cluster) KeepRights() error {
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	admin := c.Members[0].probe
	_, addError := admin.UserAdd(ctx, clientName, rootPassword)
	_, grantError := admin.UserGrantRole(ctx, clientName, "root")
	return errors.Join(addError, grantError)
}

// Run runs a client command of a raft binary against this cluster. The first element of command is
// the binary. The cluster must have a cluster secret (see Options.IsNative), or use passwords.
func (c *Cluster) Run(command ...string) error {
	return run(c.withAccess(command)...)
}

// Output is like Run, but returns the command's standard output, even if the command failed.
func (c *Cluster) Output(command ...string) ([]byte, error) {
	return exec.Command(command[0], c.withAccess(command[1:])...).Output()
}

// CombinedOutput is like Output, but includes the command's standard error.
func (c *Cluster) CombinedOutput(command ...string) ([]byte, error) {
	return exec.Command(command[0], c.withAccess(command[1:])...).CombinedOutput()
}

// OutputVia is like Output, but connects to a member's client URL. The cluster must use passwords.
func (c *Cluster) OutputVia(m *Member, arguments ...string) ([]byte, error) {
	access := c.rootAccess(m.URL())
	output, err := exec.Command(c.options.Program, slices.Concat(arguments, access)...).Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("%w: %s", err, exit.Stderr)
	}
	return output, err
}

func (c *Cluster) withAccess(command []string) []string {
	access := c.rootAccess(c.list((*Member).URL))
	if c.options.IsNative {
		access = []string{"--secret-file", c.path("secret"), "--endpoints", c.list((*Member).peerAddress)}
	}
	return slices.Concat(command, access, []string{"--timeout", Timeout.String()})
}

// rootAccess returns the options with which a raft subcommand connects to client URLs as root.
func (c *Cluster) rootAccess(urls string) []string {
	return []string{"--endpoints", urls, "--cacert", c.path("ca.pem"), "--user", "root:" + rootPassword}
}

// command returns the command line of a server.
func (c *Cluster) command(m *Member) []string {
	program := cmp.Or(m.Program, c.options.Program)
	if c.options.IsNative {
		own := []string{program, "--name", m.Name, "--data-dir", m.DataDir()}
		return slices.Concat(own, c.options.Flags, c.raftArguments(m))
	}
	server := Server{
		Program: program, IsEtcd: c.options.IsEtcd, Name: m.Name, DataDir: m.DataDir(),
		ClientURL: m.URL(), PeerURL: c.scheme() + m.peerAddress(),
		Flags: slices.Concat(c.options.Flags, c.tlsFlags(m)), Variables: c.options.Variables,
	}
	for _, other := range c.Members {
		server.InitialCluster = append(server.InitialCluster, other.Name+"="+c.scheme()+other.peerAddress())
	}
	if m.joins {
		server.Flags = append(server.Flags, "--initial-cluster-state", "existing")
	}
	return server.Command()
}

func (c *Cluster) raftArguments(m *Member) []string {
	arguments := []string{
		"-c", c.list((*Member).peerAddress), "-p", m.peerAddress(), "--secret-file", c.path("secret"),
		"--http", m.ClientAddress(),
	}
	if c.options.Access == Plain {
		return append(arguments, "--insecure")
	}
	arguments = append(arguments, "--cert", c.path(m.Name+".pem"), "--key", c.path(m.Name+".key"))
	if c.options.Access == Password {
		return arguments
	}
	return append(arguments, "--client-ca", c.path("ca.pem"), "--common-name-users")
}

func (c *Cluster) tlsFlags(m *Member) []string {
	if c.options.Access == Plain {
		return nil
	}
	cert, key, ca := c.path(m.Name+".pem"), c.path(m.Name+".key"), c.path("ca.pem")
	arguments := []string{"--cert-file", cert, "--key-file", key,
		"--peer-cert-file", cert, "--peer-key-file", key, "--peer-trusted-ca-file", ca, "--peer-client-cert-auth"}
	if c.options.Access == Password {
		return arguments
	}
	return append(arguments, "--trusted-ca-file", ca, "--client-cert-auth")
}

func (c *Cluster) scheme() string {
	if c.options.Access == Plain {
		return "http://"
	}
	return "https://"
}

// list calls text for each member, and joins the results with commas.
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

// WaitFor polls until the condition returns no error, for at most [Timeout]. It fails immediately
// if a server has exited.
func (c *Cluster) WaitFor(what string, condition func(context.Context) error) error {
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

// run runs a command. If the command fails, the error contains its output.
func run(command ...string) error {
	if output, err := exec.Command(command[0], command[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", strings.Join(command, " "), err, output)
	}
	return nil
}
