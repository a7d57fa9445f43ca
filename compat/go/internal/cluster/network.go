package cluster

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"syscall"
)

// Isolate starts this program again with its own network, mounts and process ids, and returns
// there. The machine's network then stays untouched, and all servers end with this program.
//
// The new network has the clients, and is the router between the members.
func Isolate() error {
	const mark = "RAFT_COMPAT_ISOLATED"
	if os.Getenv(mark) != "" {
		return createRouter()
	}
	unshare, err := exec.LookPath("unshare")
	if err != nil {
		return err
	}
	self, err := os.Executable()
	if err != nil {
		return err
	}
	command := []string{"unshare", "--net", "--pid", "--mount-proc", "--kill-child"}
	if os.Geteuid() != 0 {
		command = append(command, "--map-root-user")
	}
	return syscall.Exec(unshare, slices.Concat(command, []string{self}, os.Args[1:]), append(os.Environ(), mark+"=1"))
}

// DropTo drops the packets from this member to another one, silently, and in this direction only.
func (m *Member) DropTo(other *Member) error {
	return m.drop(other.ip())
}

// DropToClients drops the packets from this member to the clients. Their requests still arrive.
func (m *Member) DropToClients() error {
	return m.drop(ClientIP)
}

// The addresses are from the block for tests of networks (RFC 2544).
const (
	routerIP = "198.18.0.1"
	// ClientIP is an address of the program that has called [Isolate]. It is not loopback.
	ClientIP = "198.18.0.2"
)

func createRouter() error {
	return errors.Join(
		run("ip", "link", "set", "lo", "up"),
		run("ip", "address", "add", ClientIP, "dev", "lo"),
		os.WriteFile("/proc/sys/net/ipv4/ip_forward", []byte("1"), 0),
		// Local delivery must come after the rules that drop packets, or clients would get them all.
		run("ip", "rule", "add", "priority", "2", "table", "local"),
		run("ip", "rule", "delete", "priority", "0"))
}

func (m *Member) ip() string          { return fmt.Sprintf("198.18.1.%d", m.index+1) }
func (m *Member) peerAddress() string { return m.address(9990) }

// address returns an address of this member. A standby has other ports than its source.
func (m *Member) address(port int) string {
	if m.cluster.source != nil {
		port += 100
	}
	return fmt.Sprint(m.ip(), ":", port)
}

// namespace returns the file that holds the member's network namespace.
func (m *Member) namespace() string {
	return m.cluster.host().path(m.Name + ".net")
}

// inNetwork returns a command that runs on the member's machine.
func (m *Member) inNetwork(command ...string) []string {
	return append([]string{"nsenter", "--net=" + m.namespace()}, command...)
}

func (m *Member) createNetwork() error {
	if err := os.WriteFile(m.namespace(), nil, 0o600); err != nil {
		return err
	}
	for _, command := range [][]string{
		{"unshare", "--net=" + m.namespace(), "ip", "link", "set", "lo", "up"},
		{"ip", "link", "add", m.Name, "up", "type", "veth", "peer", "name", "eth0", "netns", m.namespace()},
		{"ip", "address", "add", routerIP, "dev", m.Name},
		{"ip", "route", "add", m.ip(), "dev", m.Name, "src", ClientIP},
		m.inNetwork("ip", "address", "add", m.ip(), "peer", routerIP, "dev", "eth0"),
		m.inNetwork("ip", "link", "set", "eth0", "up"),
		m.inNetwork("ip", "route", "add", "default", "via", routerIP),
	} {
		if err := run(command...); err != nil {
			return err
		}
	}
	return nil
}

func (m *Member) removeNetwork() error {
	return errors.Join(
		m.restoreNetwork(),
		run("ip", "link", "delete", m.Name),
		syscall.Unmount(m.namespace(), syscall.MNT_DETACH),
		os.Remove(m.namespace()))
}

func (m *Member) drop(to string) error {
	if slices.Contains(m.cuts, to) {
		return nil
	}
	m.cuts = append(m.cuts, to)
	return m.changeRule("add", to)
}

func (m *Member) restoreNetwork() error {
	var errs []error
	for _, to := range m.cuts {
		errs = append(errs, m.changeRule("delete", to))
	}
	m.cuts = nil
	return errors.Join(errs...)
}

// changeRule acts in the router, so that the sender gets no error.
func (m *Member) changeRule(verb, to string) error {
	return run("ip", "rule", verb, "priority", "1", "iif", m.Name, "to", to, "blackhole")
}
