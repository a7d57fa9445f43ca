package cluster

import "fmt"

// Machine is the network of a member, for a check that starts its programs itself. It ends with
// the program that has called [Isolate].
type Machine struct {
	Name, IP string
	member   *Member
}

// NewMachines creates [Size] machines that reach each other, with their files in this folder.
func NewMachines(dir string) (machines []Machine, err error) {
	c := &Cluster{options: Options{Dir: dir}}
	for index := range Size {
		m := &Member{Name: fmt.Sprint("n", index+1), index: index, cluster: c}
		if err := m.createNetwork(); err != nil {
			return nil, err
		}
		machines = append(machines, Machine{m.Name, m.ip(), m})
	}
	return machines, nil
}

// InNetwork returns a command that runs on this machine.
func (m Machine) InNetwork(command ...string) []string {
	return m.member.inNetwork(command...)
}
