// This file starts and controls the three-member clusters that the scripts run against.

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	namespaces "raft/compat/internal/cluster"
)

// A kind identifies the server implementation: etcd or Raftwright.
type kind string

const (
	etcd kind = "etcd"
	raft kind = "raft"
)

const (
	size       = 3
	quotaBytes = 8 << 20
	// The election timeout is long, so that a busy machine does not cause elections, and a leader
	// does not step down immediately after its followers are paused.
	electionTimeout = 2 * time.Second
	// The timeout for every wait on a cluster.
	timeout = 2 * time.Minute
)

// A cluster is three running members.
type cluster struct {
	site      *site
	kind      kind
	access    access
	firstPort int
	data      string
	members   []*exec.Cmd
	// Whether the script fills the store up to its quota.
	fillsStore bool
	// The member that was elected leader at startup.
	leader int
	// Replaces {leader} and {follower} in a script with member IDs, and {peer} with the leader's
	// peer URL.
	names *strings.Replacer
}

// startCluster starts a cluster, and waits until all members agree on the leader. The caller must
// stop the cluster even if an error is returned.
func startCluster(site *site, kind kind, run run) (c *cluster, err error) {
	c = &cluster{site: site, kind: kind, access: run.access, firstPort: 10000 + 20*run.number}
	c.fillsStore = strings.Contains(run.name, "/full/")
	if kind == raft {
		c.firstPort += 10
	}
	if c.data, err = os.MkdirTemp("", "matrix"); err != nil {
		return c, err
	}
	if err := os.MkdirAll(site.folderOf(run), 0o755); err != nil {
		return c, err
	}
	for member := range size {
		if err := c.start(member, filepath.Join(site.folderOf(run), fmt.Sprintf("%s-%d.log", kind, member))); err != nil {
			return c, err
		}
	}
	return c, waitFor("a leader", c.findLeader)
}

func (c *cluster) start(member int, logPath string) error {
	log, err := os.Create(logPath)
	if err != nil {
		return err
	}
	defer log.Close()
	line := c.server(member).Command()
	command := exec.Command(line[0], line[1:]...)
	command.Stdout, command.Stderr = log, log
	if err := command.Start(); err != nil {
		return err
	}
	c.members = append(c.members, command)
	return nil
}

func (c *cluster) server(member int) namespaces.Server {
	name := fmt.Sprint("n", member)
	server := namespaces.Server{
		Program: c.site.raft, IsEtcd: c.kind == etcd, Name: name, DataDir: filepath.Join(c.data, name),
		ClientURL: c.url(member), PeerURL: "http://" + c.peer(member),
		Flags: []string{
			"--election-timeout", fmt.Sprint(electionTimeout.Milliseconds()), "--quota-backend-bytes", fmt.Sprint(quotaBytes),
		},
	}
	if server.IsEtcd {
		server.Program = c.site.etcd
	}
	if server.IsEtcd && c.fillsStore {
		// etcd's size normally grows up to 100 ms after a write. If that happens between the leader's
		// quota check and the apply, several members raise an alarm. So commit before each response.
		server.Flags = append(server.Flags, "--backend-batch-limit", "1")
	}
	for other := range size {
		server.InitialCluster = append(server.InitialCluster, fmt.Sprintf("n%d=http://%s", other, c.peer(other)))
	}
	if c.access == certificate {
		server.Flags = append(server.Flags, "--cert-file", c.site.file("server.pem"), "--key-file", c.site.file("server.key"),
			"--trusted-ca-file", c.site.file("issuer.pem"), "--client-cert-auth")
	}
	return server
}

func (c *cluster) peer(member int) string {
	return fmt.Sprint("127.0.0.1:", c.firstPort+size+member)
}

func (c *cluster) address(member int) string {
	if c.access == certificate {
		return fmt.Sprint(namespaces.ClientIP, ":", c.firstPort+member)
	}
	return fmt.Sprint("127.0.0.1:", c.firstPort+member)
}

func (c *cluster) url(member int) string {
	if c.access == certificate {
		return "https://" + c.address(member)
	}
	return "http://" + c.address(member)
}

// connect returns a client for a member. If the cluster uses https, the client presents the
// certificate with this name.
func (c *cluster) connect(ctx context.Context, protocol string, member int, name string) (client, error) {
	config, err := c.site.clientConfig(name)
	if err != nil {
		return nil, err
	}
	if c.access != certificate {
		config = nil
	}
	switch protocol {
	case "json", "json-http2":
		return newJSONClient(c.url(member), config, protocol == "json-http2"), nil
	case "json-websocket":
		return newWebsocketClient(c.url(member), config, c.kind == etcd), nil
	}
	return newGRPCClient(ctx, c.url(member), config)
}

// A memberStatus holds the fields of a Maintenance/Status response that this check uses.
type memberStatus struct {
	Header struct {
		ID uint64 `json:"member_id,string"`
	}
	Leader uint64 `json:",string"`
}

func (c *cluster) status(member int) (status memberStatus, err error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	client, err := c.connect(ctx, "json", member, "client")
	if err != nil {
		return status, err
	}
	response, err := client.send(ctx, call{path: "/v3/maintenance/status", body: "{}"})()
	if err != nil {
		return status, err
	}
	return status, json.Unmarshal([]byte(response), &status)
}

func (c *cluster) findLeader() error {
	var ids, leaders []uint64
	for member := range size {
		status, err := c.status(member)
		if err != nil {
			return err
		}
		ids, leaders = append(ids, status.Header.ID), append(leaders, status.Leader)
	}
	if c.leader = slices.Index(ids, leaders[0]); c.leader < 0 || slices.Min(leaders) != slices.Max(leaders) {
		return fmt.Errorf("the members %v follow %v", ids, leaders)
	}
	c.names = strings.NewReplacer("{leader}", strconv.FormatUint(ids[c.leader], 10),
		"{follower}", strconv.FormatUint(ids[c.followers()[0]], 10), "{peer}", "http://"+c.peer(c.leader))
	return nil
}

func (c *cluster) followers() []int {
	return []int{(c.leader + 1) % size, (c.leader + 2) % size}
}

// signalFollowers sends a signal to both followers, and waits until it has taken effect. A process
// can keep running briefly after a signal to stop.
func (c *cluster) signalFollowers(signal syscall.Signal) error {
	for _, member := range c.followers() {
		process := c.members[member].Process
		err := process.Signal(signal)
		if err == nil && signal != syscall.SIGCONT {
			_, err = syscall.Wait4(process.Pid, nil, syscall.WUNTRACED, nil)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (c *cluster) stop() {
	for _, member := range c.members {
		// Ignore errors, because the member may have exited already.
		_ = errors.Join(member.Process.Kill(), member.Wait())
	}
	os.RemoveAll(c.data)
}

// waitFor waits until the condition returns no error.
func waitFor(what string, condition func() error) error {
	for until := time.Now().Add(timeout); ; time.Sleep(50 * time.Millisecond) {
		err := condition()
		if err == nil {
			return nil
		}
		if time.Now().After(until) {
			return fmt.Errorf("waited %v for %s: %w", timeout, what, err)
		}
	}
}
