package cluster

import (
	"slices"
	"strings"
)

// Server describes how to start one member. All checks use it, including the Python ones through
// cmd/launch, so Raftwright gets exactly the same flags as etcd.
type Server struct {
	Program        string // path of the raft or etcd binary
	IsEtcd         bool
	Name           string
	DataDir        string
	ClientURL      string
	PeerURL        string
	InitialCluster []string // NAME=PEER_URL for each member
	Flags          []string // additional flags, which override the others
	Variables      []string // NAME=VALUE
}

// Command returns the command line.
func (s Server) Command() []string {
	// Pass the member list in the environment. The Python clients' test suites find a member's
	// process by the name in its command line, so the other members' names must not appear there.
	members := "ETCD_INITIAL_CLUSTER=" + strings.Join(s.InitialCluster, ",")
	command := slices.Concat([]string{"env", members}, s.Variables, []string{s.Program})
	if !s.IsEtcd {
		command = append(command, "etcd")
	}
	return slices.Concat(command, []string{
		"--name", s.Name, "--data-dir", s.DataDir,
		"--listen-client-urls", s.ClientURL, "--advertise-client-urls", s.ClientURL,
		"--listen-peer-urls", s.PeerURL, "--initial-advertise-peer-urls", s.PeerURL,
	}, s.Flags)
}
