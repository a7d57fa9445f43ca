package cluster

import (
	"errors"
	"slices"
)

// Fault is a kind of fault that can be injected into a member. [Member.Heal] undoes any fault.
type Fault struct {
	Name     string
	Restarts bool // whether the server exits and is restarted
	Inject   func(victim *Member, others []*Member) error
}

// The kinds of faults.
var (
	Kill      = Fault{"kill", true, alone((*Member).Kill)}
	Terminate = Fault{"terminate", true, alone((*Member).Terminate)}
	Pause     = Fault{"pause", false, alone((*Member).Pause)}
	Stall     = Fault{"stall the disk of", false, alone((*Member).StallDisk)}
	Mute      = Fault{"drop the responses of", false, alone((*Member).DropToClients)}
	Partition = Fault{"isolate", false, func(m *Member, others []*Member) error {
		return errors.Join(cut(m, others[0]), cut(m, others[1]))
	}}
	CutOne = Fault{"cut one link of", false, func(m *Member, others []*Member) error {
		return cut(m, others[0])
	}}
	Deafen = Fault{"drop the peers' packets to", false, func(m *Member, others []*Member) error {
		return errors.Join(others[0].DropTo(m), others[1].DropTo(m))
	}}
	Faults = []Fault{Kill, Terminate, Pause, Stall, Mute, Partition, CutOne, Deafen}
)

// Without returns a copy of members without m.
func Without(members []*Member, m *Member) []*Member {
	return slices.DeleteFunc(slices.Clone(members), func(other *Member) bool { return other == m })
}

// alone adapts a fault that involves only the victim to the signature of Fault.Inject.
func alone(inject func(*Member) error) func(*Member, []*Member) error {
	return func(m *Member, _ []*Member) error { return inject(m) }
}

func cut(a, b *Member) error {
	return errors.Join(a.DropTo(b), b.DropTo(a))
}
