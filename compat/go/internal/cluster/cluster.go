// Package cluster runs three real servers, of raft or of etcd, as if on three machines, and
// injects faults.
//
// Each member has a network namespace of its own. By default, members encrypt their traffic, and
// clients need https and a certificate. A program calls [Isolate] first, and runs one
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

// Timeout is the time after which a wait for an event fails.
const Timeout = 2 * time.Minute

// Access is the way in which clients reach the servers and prove who they are.
type Access int

const (
	Certificate Access = iota // https with a client certificate
	Password                  // https, logged in as root
	Plain                     // HTTP without a login
)

func (a Access) String() string {
	return [...]string{"certificate", "password", "plain"}[a]
}

const rootPassword = "pw"

// Options says which servers to run.
type Options struct {
	Program string   // path of raft or of etcd
	IsEtcd  bool     // whether Program is etcd
	Dir     string   // new folder for data directories, certificates and logs
	Flags   []string // further flags of each server
	Access  Access
	// Settings of raft for which etcd has no flag, such as RAFT_SNAPSHOT_ENTRIES=300. etcd ignores them.
	Variables []string
	// Whether raft gets its own flags and a secret. Otherwise it gets those of etcd.
	IsNative bool
}

// Cluster is a running cluster. Only one goroutine at a time may use it and its members.
type Cluster struct {
	Members []*Member
	options Options
	tls     *tls.Config
	source  *Cluster // the etcd on whose machines this cluster runs, if it began as a [Standby]
}

// Start creates a cluster, and waits until all members serve clients.
func Start(options Options) (*Cluster, error) {
	c := &Cluster{options: options}
	if err := c.start(); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// With runs a check on a new cluster, in a new folder below options.Dir. The folder stays if the
// check fails.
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

// Close kills the servers and removes their network. The files stay.
func (c *Cluster) Close() error {
	c.stop()
	var errs []error
	for _, m := range c.Members {
		errs = append(errs, m.removeNetwork())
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

// Client returns a new etcd client that spreads its calls over these members.
func (c *Cluster) Client(members ...*Member) (*clientv3.Client, error) {
	return clientv3.New(c.Config(members...))
}

// Config returns the settings of [Cluster.Client].
func (c *Cluster) Config(members ...*Member) clientv3.Config {
	// With gRPC's default, a client would stay away for long after a server has come back.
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

// WaitHealthy waits until each member has answered a linearizable read.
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

// Leader waits until a member says that it is the leader, and returns it.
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

// requirePasswords runs the servers once with client certificates, because a native raft refuses clients
// that have none until logins are required.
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
	if err := c.connectProbes(); err != nil {
		return err
	}
	return c.WaitHealthy()
}

func (c *Cluster) connectProbes() error {
	for _, m := range c.Members {
		// With a password, a new client logs in at once, which fails while there is no leader.
		err := c.WaitFor(m.Name+" to accept a client", func(context.Context) (err error) {
			m.probe, err = c.Client(m)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// createUser gives all rights to the user of the client certificate. With etcd's flags, it has them already.
func (c *Cluster) createUser() error {
	if !c.options.IsNative || c.options.Access != Certificate {
		return nil
	}
	return c.Run(c.options.Program, "auth", "user", "set", clientName, "--role", "root")
}

// KeepRights gives the role root to the user of the client certificate, so that it keeps its rights when auth is enabled.
func (c *Cluster) KeepRights() error {
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	admin := c.Members[0].probe
	_, addError := admin.UserAdd(ctx, clientName, rootPassword)
	_, grantError := admin.UserGrantRole(ctx, clientName, "root")
	return errors.Join(addError, grantError)
}

// Run runs a command of a program raft as a client of this cluster, which must have a secret.
func (c *Cluster) Run(command ...string) error {
	return run(c.withAccess(command)...)
}

// Output is like Run, and returns what the command has printed, also if it has failed.
func (c *Cluster) Output(command ...string) ([]byte, error) {
	return exec.Command(command[0], c.withAccess(command[1:])...).Output()
}

func (c *Cluster) withAccess(command []string) []string {
	return append(command, "--timeout", Timeout.String(),
		"--secret-file", c.path("secret"), "--endpoints", c.list((*Member).peerAddress))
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
		ClientURL: c.host().Members[m.index].URL(), PeerURL: c.scheme() + m.peerAddress(),
		Flags: slices.Concat(c.options.Flags, c.tlsFlags(m)), Variables: c.options.Variables,
	}
	for _, other := range c.Members {
		server.InitialCluster = append(server.InitialCluster, other.Name+"="+c.scheme()+other.peerAddress())
	}
	if c.source != nil {
		server.Variables = append(c.standbyVariables(), "RAFT_HTTP="+m.ClientAddress())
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
	host := c.host()
	cert, key, ca := host.path(m.Name+".pem"), host.path(m.Name+".key"), host.path("ca.pem")
	arguments := []string{"--cert-file", cert, "--key-file", key,
		"--peer-cert-file", cert, "--peer-key-file", key, "--peer-trusted-ca-file", ca, "--peer-client-cert-auth"}
	if c.options.Access == Password {
		return arguments
	}
	return append(arguments, "--trusted-ca-file", ca, "--client-cert-auth")
}

// host returns the cluster that has created the machines and the certificates.
func (c *Cluster) host() *Cluster {
	return cmp.Or(c.source, c)
}

func (c *Cluster) scheme() string {
	if c.options.Access == Plain {
		return "http://"
	}
	return "https://"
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

// WaitFor polls until the condition returns no error. It fails at once if a server has ended.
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

// run runs a command. The error contains its output.
func run(command ...string) error {
	if output, err := exec.Command(command[0], command[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", strings.Join(command, " "), err, output)
	}
	return nil
}
