// Kubernetes runs a control plane that kubeadm has configured, with Raftwright in place of etcd.
// There are no kubelets, so this program starts the static pods itself.
//
// Run it with `compat/run kubernetes`. See compat/README.md for details.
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

const usage = `usage: compat/run kubernetes [BINARY] [OPTIONS]

Runs Kubernetes as kubeadm configures it, with BINARY (default target/debug/raft) in place of etcd.

`

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run() error {
	flags := flag.NewFlagSet("kubernetes", flag.ExitOnError)
	only := flags.String("only", "", "run only this scenario: grow, move or undo")
	options, err := cluster.ParseArguments(flags, usage)
	if err != nil {
		return err
	}
	checks := []check{{"grow", growSteps}, {"move", moveSteps}}
	if !options.IsEtcd {
		checks = append(checks, check{"undo", undoSteps})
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
	steps = append(steps,
		step{"each watch cache goes on", c.waitForCaches},
		step{"one watch has got each acknowledged write once", func() error { return writer.finish() }},
		step{"no watch cache was rebuilt", func() error { return c.api.checkCachesBuilt(cachesBuilt) }})
	if !c.IsEtcd {
		steps = append(steps, step{"raft top names the API server, and agrees with etcdctl on the keys", c.checkTop})
	}
	return steps
}

// waitForCaches waits until every watch cache has advanced past the current revision, including the
// caches of idle resources. A cache only discovers that it must be rebuilt when its watch resumes.
func (c *controlPlane) waitForCaches() error {
	var now struct{ Header struct{ Revision int } }
	if err := c.ask(&now, c.etcdctl("get", "revision", "-w", "json")...); err != nil {
		return err
	}
	return c.waitFor("news for each cache", func() error {
		name, revision, err := c.api.oldestCache()
		if err == nil && revision <= now.Header.Revision {
			err = fmt.Errorf("the cache %s is at revision %d", name, revision)
		}
		return err
	})
}

func (c *controlPlane) killLeader() error {
	leader, err := c.leader()
	if err != nil {
		return err
	}
	if err := leader.etcd.stop(syscall.SIGKILL); err != nil {
		return err
	}
	// kubeadm configures the API server with only its local member, so pods cannot be added while
	// that member is down.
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

// moveSteps migrates from etcd by restoring a snapshot. The restore loses a pod, but deliberately
// no change to the deployment. The controllers refresh their caches one at a time, so with two
// stale caches they would sometimes create or delete one pod too many, even with etcd.
func moveSteps(c *controlPlane) []step {
	snapshot := filepath.Join(c.dir, "etcd.db")
	return []step{
		{"kubeadm starts the control plane on etcd", func() error { return c.create(c.reference("etcd")) }},
		{"pods are created and scheduled", c.addPod},
		{"a second pod is added", c.addPod},
		{"a pod is deleted, and etcdctl saves a snapshot", func() error { return c.saveWithoutOnePod(snapshot) }},
		// After this step, the controllers have seen revisions and a pod that the restored store
		// does not contain.
		{"the controllers replace it with a pod that is not in the snapshot", func() error { return c.waitForPods(c.pods) }},
		{"the snapshot is restored, and the API server shows its pods", func() error {
			return c.restore(func() error { return c.waitForPods(c.pods - 1) }, snapshot)
		}},
		{"the controllers, which were never restarted, replace the lost pod", func() error { return c.waitForPods(c.pods) }},
		{"they create and schedule another pod", c.addPod},
		{"they give a new namespace its service account", c.addNamespace},
	}
}

func (c *controlPlane) signalControllers(signal syscall.Signal) {
	for _, p := range c.controllers {
		p.command.Process.Signal(signal)
	}
}

func (c *controlPlane) saveWithoutOnePod(snapshot string) error {
	c.signalControllers(syscall.SIGSTOP)
	defer c.signalControllers(syscall.SIGCONT)
	if err := c.api.call("DELETE", "/api/v1/namespaces/default/pods?limit=1", `{"gracePeriodSeconds": 0}`, nil); err != nil {
		return err
	}
	return c.nodes[0].run(c.etcdctl("snapshot", "save", snapshot)...)
}

// restore replaces the first member's data with a snapshot or backup. The controllers are paused
// until the API server has restarted and check has returned.
func (c *controlPlane) restore(check func() error, source string, options ...string) error {
	first := c.nodes[0]
	// Pausing the controllers simulates a load balancer, which would keep them away from an API
	// server that is not ready. Otherwise its errors would make them list everything again, which
	// would hide a revision that moved backwards.
	c.signalControllers(syscall.SIGSTOP)
	defer c.signalControllers(syscall.SIGCONT)
	if err := errors.Join(c.apiServer.stop(syscall.SIGKILL), first.etcd.stop(syscall.SIGTERM)); err != nil {
		return err
	}
	data := filepath.Join(first.dir, "etcd")
	if err := errors.Join(os.Rename(data, data+".old"), os.Mkdir(data, 0o700)); err != nil {
		return err
	}
	peer := "https://" + first.IP + ":2380"
	restore := []string{c.Program, "backup", "restore", source, "--data-dir", data, "--listen", strings.TrimPrefix(peer, "https://")}
	if c.IsEtcd {
		restore = []string{c.reference("etcdutl"), "snapshot", "restore", source, "--data-dir", data, "--name", first.Name,
			"--initial-cluster", first.Name + "=" + peer, "--initial-advertise-peer-urls", peer,
			"--bump-revision", "1000000000", "--mark-compacted"}
	}
	if err := first.run(append(restore, options...)...); err != nil {
		return err
	}
	if err := c.startMember(first, c.Program); err != nil {
		return err
	}
	if err := c.startAPIServer(); err != nil {
		return err
	}
	return check()
}
