package cluster

import "fmt"

// Machine is a member's network namespace, for checks that start their own processes. It exists
// until the program that called [Isolate] exits.
type Machine struct {
	Name, IP string
	member   *Member
}

// NewMachines creates [Size] machines that can reach each other. Their namespace files are stored
// in dir.
func NewMachines(dir string) (machines []Machine, err error) {
	c := &Cluster{options: Options{Dir: dir}}
	for index := range Size {
		m := &Member{Name: fmt.Sprint("n", index+1), index: index, cluster: c}
		if err := m.createNetwork(); err != nil {
			return nil, err
		}
		machines = append(machines, Machine{m.Name, m.IP(), m})
	}
	return machines, nil
}

// InNetwork wraps a command so that it runs in this machine's network namespace.
func (m Machine) InNetwork(command ...string) []string {
	return m.member.inNetwork(command...)
}
