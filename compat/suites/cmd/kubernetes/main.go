// Kubernetes runs a control plane that kubeadm has configured, and does the work of the kubelets.
// The script compat/kubernetes builds and runs it; compat/README.md describes it.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"raft/compat/internal/cluster"
)

const usage = `usage: compat/kubernetes [RAFT] [OPTIONS]

Runs Kubernetes as kubeadm configures it, with RAFT (default target/debug/raft) as the program etcd.

`

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run() error {
	flags := flag.NewFlagSet("kubernetes", flag.ExitOnError)
	only := flags.String("only", "", "the check to run: grow, move or take-over")
	options, err := cluster.ParseArguments(flags, usage)
	if err != nil {
		return err
	}
	checks := []check{{"grow", growSteps}, {"move", moveSteps}}
	if !options.IsEtcd {
		checks = append(checks, check{"take-over", takeOverSteps})
	}
	checks = slices.DeleteFunc(checks, func(c check) bool { return *only != "" && *only != c.name })
	if len(checks) == 0 {
		return fmt.Errorf("there is no check %q for this program; see --help", *only)
	}
	if err := cluster.Isolate(); err != nil {
		return err
	}
	if err := errors.Join(os.RemoveAll(options.Dir), os.MkdirAll(options.Dir, 0o755)); err != nil {
		return err
	}
	machines, err := cluster.NewMachines(options.Dir)
	if err != nil {
		return err
	}
	if err := createMountPoints(options.Dir); err != nil {
		return err
	}
	for _, check := range checks {
		c := newControlPlane(options, check.name, machines)
		for _, s := range check.steps(c) {
			if err := s.run(); err != nil {
				return fmt.Errorf("%s: %s: %w\nthe logs and data are in %s", check.name, s.name, err, c.dir)
			}
			fmt.Printf("ok  %s: %s\n", check.name, s.name)
		}
		c.close()
	}
	return nil
}

type check struct {
	name  string
	steps func(*controlPlane) []step
}

type step struct {
	name string
	run  func() error
}

func growSteps(c *controlPlane) []step {
	var cachesBuilt int
	var writer *writer
	steps := []step{
		{"kubeadm starts the first member and the control plane", func() error { return c.create(c.Program) }},
		{"kubeadm adds the second member as a learner, and promotes it", func() error { return c.join(c.nodes[1], c.Program) }},
		{"kubeadm adds the third member", func() error { return c.join(c.nodes[2], c.Program) }},
		{"pods are created and scheduled", c.addPod},
		{"a client starts to write and to watch", func() (err error) {
			if cachesBuilt, err = c.api.cachesBuilt(); err == nil {
				writer, err = startWriter(c.api)
			}
			return err
		}},
		{"pods are scheduled while the leader is killed, and after its return", c.killLeader},
	}
	for _, n := range c.nodes {
		steps = append(steps, step{"pods are scheduled after a restart of " + n.Name, func() error { return c.restartMember(n) }})
	}
	return append(steps,
		step{"one watch has got each acknowledged write once", func() error { return writer.finish() }},
		step{"no watch cache was rebuilt", func() error { return c.api.checkCachesBuilt(cachesBuilt) }})
}

func (c *controlPlane) killLeader() error {
	leader, err := c.leader()
	if err != nil {
		return err
	}
	if err := leader.etcd.stop(syscall.SIGKILL); err != nil {
		return err
	}
	// kubeadm gives the API server only the member on its own machine.
	if leader != c.nodes[0] {
		if err := c.addPod(); err != nil {
			return err
		}
	}
	if err := c.startMember(leader, c.Program); err != nil {
		return err
	}
	return c.addPod()
}

func (c *controlPlane) restartMember(n *node) error {
	if err := n.etcd.stop(syscall.SIGTERM); err != nil {
		return err
	}
	if err := c.startMember(n, c.Program); err != nil {
		return err
	}
	return c.addPod()
}

func moveSteps(c *controlPlane) []step {
	first, snapshot := c.nodes[0], filepath.Join(c.dir, "etcd.db")
	return []step{
		{"kubeadm starts the control plane on etcd", func() error { return c.create(c.reference("etcd")) }},
		{"pods are created and scheduled", c.addPod},
		{"etcdctl saves a snapshot", func() error { return first.run(c.etcdctl("snapshot", "save", snapshot)...) }},
		// The controllers then know of revisions and of a pod that the restored store never had.
		{"a pod is added that is not in the snapshot", c.addPod},
		{"the snapshot is restored, and the API server starts on it", func() error { return c.restore(snapshot) }},
		{"the deployment is back at its size in the snapshot", func() error {
			c.pods--
			return c.waitForPods()
		}},
		{"the controllers, which were never restarted, create and schedule a pod", c.addPod},
		{"they give a new namespace its service account", c.addNamespace},
	}
}

func (c *controlPlane) restore(snapshot string) error {
	first := c.nodes[0]
	// Behind a load balancer, they would not reach an API server that is not ready. Its refusals would
	// make them list everything again, and so hide a revision that went back.
	for _, p := range c.controllers {
		p.command.Process.Signal(syscall.SIGSTOP)
		defer p.command.Process.Signal(syscall.SIGCONT)
	}
	if err := errors.Join(c.apiServer.stop(syscall.SIGKILL), first.etcd.stop(syscall.SIGTERM)); err != nil {
		return err
	}
	data := filepath.Join(first.dir, "etcd")
	if err := errors.Join(os.Rename(data, data+".old"), os.Mkdir(data, 0o700)); err != nil {
		return err
	}
	peer := "https://" + first.IP + ":2380"
	restore := []string{c.Program, "snapshot", "restore", snapshot, "--data-dir", data, "--listen", strings.TrimPrefix(peer, "https://")}
	if c.IsEtcd {
		restore = []string{c.reference("etcdutl"), "snapshot", "restore", snapshot, "--data-dir", data, "--name", first.Name,
			"--initial-cluster", first.Name + "=" + peer, "--initial-advertise-peer-urls", peer,
			"--bump-revision", "1000000000", "--mark-compacted"}
	}
	if err := first.run(restore...); err != nil {
		return err
	}
	if err := c.startMember(first, c.Program); err != nil {
		return err
	}
	return c.startAPIServer()
}
