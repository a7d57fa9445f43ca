package cluster

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"syscall"
)

// Isolate re-executes this program in new network, mount and PID namespaces, and returns only in
// the re-executed process. The host's network is therefore untouched, and all servers are killed
// when this program exits.
//
// The new network namespace contains the clients, and routes the traffic between the members.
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

// DropTo silently drops the packets from this member to another one. The opposite direction is
// unaffected.
func (m *Member) DropTo(other *Member) error {
	return m.drop(other.IP())
}

// DropToClients drops the packets from this member to the clients. Their requests still arrive.
func (m *Member) DropToClients() error {
	return m.drop(ClientIP)
}

// The addresses are from the block that RFC 2544 reserves for network benchmarks.
const (
	routerIP = "198.18.0.1"
	// ClientIP is a non-loopback address of the program that called [Isolate].
	ClientIP = "198.18.0.2"
)

func createRouter() error {
	return errors.Join(
		run("ip", "link", "set", "lo", "up"),
		run("ip", "address", "add", ClientIP, "dev", "lo"),
		os.WriteFile("/proc/sys/net/ipv4/ip_forward", []byte("1"), 0),
		// Move local delivery behind the rules that drop packets, which have priority 1. Otherwise
		// packets to the clients could not be dropped.
		run("ip", "rule", "add", "priority", "2", "table", "local"),
		run("ip", "rule", "delete", "priority", "0"))
}

// IP returns the address of the member's machine.
func (m *Member) IP() string { return fmt.Sprintf("198.18.1.%d", m.index+1) }

func (m *Member) peerAddress() string { return m.IP() + ":9990" }

// namespace returns the file that holds the member's network namespace.
func (m *Member) namespace() string {
	return m.cluster.path(m.Name + ".net")
}

// inNetwork wraps a command so that it runs in the member's network namespace.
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
		{"ip", "route", "add", m.IP(), "dev", m.Name, "src", ClientIP},
		m.inNetwork("ip", "address", "add", m.IP(), "peer", routerIP, "dev", "eth0"),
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

// changeRule adds or deletes a rule that drops this member's packets to an address. The rule is in
// the router, so that the sender gets no error.
func (m *Member) changeRule(verb, to string) error {
	return run("ip", "rule", verb, "priority", "1", "iif", m.Name, "to", to, "blackhole")
}
