// This file checks that `raft status` reports each fault and nothing else, and that the backup works.

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"raft/compat/internal/cluster"
)

// aftermath is how long the diagnosis may still report the packets that a fault has dropped. Its loss
// rate covers the last 10 s.
const aftermath = 20 * time.Second

// finding is one problem in the output of `raft status -o json`.
type finding struct {
	Kind, Member, Cause string
}

// names returns true if the finding is about a member, or about its link to another member.
func (f finding) names(m *cluster.Member) bool {
	return strings.Contains(f.Member+" "+f.Cause, m.IP()+":")
}

// diagnose runs `raft status` against one member.
func (s *soak) diagnose(via *cluster.Member) ([]finding, error) {
	// The command also fails if it finds a problem.
	output, err := s.cluster.OutputVia(via, "status", "-o", "json")
	var status struct{ Findings *[]finding }
	if json.Unmarshal(output, &status) != nil || status.Findings == nil {
		return nil, fmt.Errorf("raft status: %v: %.500s", err, output)
	}
	return *status.Findings, nil
}

// checkReported waits until the diagnosis blames the victim of a fault, and nobody else. An election
// causes other findings for a moment.
func (s *soak) checkReported(victim *cluster.Member) error {
	via := cluster.Without(s.cluster.Members, victim)[0]
	return s.cluster.WaitFor("a diagnosis that names only "+victim.Name, func(context.Context) error {
		findings, err := s.diagnose(via)
		isOther := func(f finding) bool { return !f.names(victim) }
		if err == nil && (len(findings) == 0 || slices.ContainsFunc(findings, isOther)) {
			err = fmt.Errorf("the findings are %v", findings)
		}
		return err
	})
}

// checkHealthy returns an error if the diagnosis has any finding, except for an aftereffect of the
// last fault.
func (s *soak) checkHealthy(context.Context) error {
	findings, err := s.diagnose(s.cluster.Members[0])
	if time.Since(s.healed) < aftermath {
		findings = slices.DeleteFunc(findings, func(f finding) bool { return f.Kind == "bad_link" && f.names(s.victim) })
	}
	if len(findings) > 0 {
		return errors.Join(err, fmt.Errorf("findings without a fault: %v", findings))
	}
	return err
}

// checkBackup restores the continuous backup, and compares it with what the cluster has verified.
func (s *soak) checkBackup() error {
	output, err := s.cluster.OutputVia(s.cluster.Members[0], "backup", "verify", s.backup, "--backup-key", s.backupKey())
	fmt.Printf("%s", output)
	return err
}
