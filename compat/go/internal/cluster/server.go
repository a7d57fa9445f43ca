package cluster

import (
	"slices"
	"strings"
)

// Server is how a check starts one member. All checks use it, those in Python through cmd/launch, so raft gets exactly
// the flags that etcd gets.
type Server struct {
	Program        string // path of raft or of etcd
	IsEtcd         bool
	Name           string
	DataDir        string
	ClientURL      string
	PeerURL        string
	InitialCluster []string // NAME=PEER_URL for each member
	Flags          []string // further flags, which override the others
	Variables      []string // NAME=VALUE
}

// Command returns the command line.
func (s Server) Command() []string {
	// The Python suites find a member by its name in the command line, so the other names must not be there.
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
