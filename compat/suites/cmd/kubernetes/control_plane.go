package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"raft/compat/internal/cluster"
)

// controlPlane is a Kubernetes control plane with an etcd or Raftwright member on each node. The
// Kubernetes components run on the first node.
type controlPlane struct {
	cluster.Options
	dir         string
	nodes       []*node
	api         *api
	apiServer   *process
	controllers []*process
	pods        int // the number of replicas in the deployment
}

// Leader election is disabled, because it makes the controllers exit if they cannot write for ten
// seconds.
const initConfig = `apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: %[2]s}
nodeRegistration: {name: %[1]s}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: %[3]s
controlPlaneEndpoint: %[2]s:6443
controllerManager: {extraArgs: [{name: leader-elect, value: "false"}]}
scheduler: {extraArgs: [{name: leader-elect, value: "false"}]}
`

const joinConfig = `apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
controlPlane: {localAPIEndpoint: {advertiseAddress: %[2]s}}
nodeRegistration: {name: %[1]s}
discovery: {file: {kubeConfigPath: /etc/kubernetes/admin.conf}}
`

func newControlPlane(options cluster.Options, name string, machines []cluster.Machine) *controlPlane {
	c := &controlPlane{Options: options, dir: filepath.Join(options.Dir, name)}
	for _, machine := range machines {
		c.nodes = append(c.nodes, &node{Machine: machine, dir: filepath.Join(c.dir, machine.Name)})
	}
	return c
}

// reference returns the path of a binary from the reference etcd release, such as etcdctl.
func (c *controlPlane) reference(name string) string {
	return filepath.Join(c.Dir, "../bin", name)
}

// localMember has the flags with which a client reaches the node's local member, using kubeadm's
// health check certificate.
var localMember = []string{
	"--endpoints", "https://127.0.0.1:2379",
	"--cacert", pki + "ca.crt", "--cert", pki + "healthcheck-client.crt", "--key", pki + "healthcheck-client.key",
}

// etcdctl returns an etcdctl command for the node's local member.
func (c *controlPlane) etcdctl(words ...string) []string {
	return slices.Concat([]string{c.reference("etcdctl"), "--dial-timeout", cluster.Timeout.String()}, localMember, words)
}

// ask runs a command on the first node, and decodes its output.
func (c *controlPlane) ask(result any, command ...string) error {
	output, err := c.nodes[0].command(command...).Output()
	if failure, ok := err.(*exec.ExitError); ok {
		return fmt.Errorf("%s: %w\n%s", command, err, failure.Stderr)
	}
	return errors.Join(err, json.Unmarshal(output, result))
}

// kubernetes returns the path of a Kubernetes binary.
func (c *controlPlane) kubernetes(name string) string {
	return filepath.Join(c.Dir, "../kubernetes-programs/bin", name)
}

func (c *controlPlane) processes() []*process {
	all := append(slices.Clone(c.controllers), c.apiServer)
	for _, n := range c.nodes {
		all = append(all, n.etcd)
	}
	return all
}

func (c *controlPlane) close() {
	for _, p := range c.processes() {
		p.stop(syscall.SIGKILL)
	}
}

// waitFor polls until the condition returns no error. It fails immediately if a process has exited
// unexpectedly.
func (c *controlPlane) waitFor(what string, condition func() error) error {
	for deadline := time.Now().Add(cluster.Timeout); ; time.Sleep(250 * time.Millisecond) {
		for _, p := range c.processes() {
			if err := p.checkAlive(); err != nil {
				return err
			}
		}
		err := condition()
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("waited %v for %s: %w", cluster.Timeout, what, err)
		}
	}
}

// kubeadm returns a kubeadm command that uses this node's configuration.
func (c *controlPlane) kubeadm(n *node, words ...string) []string {
	return slices.Concat([]string{c.kubernetes("kubeadm")}, words, []string{"--config", filepath.Join(n.dir, "kubeadm.yaml")})
}

func (n *node) configure(config string) error {
	if err := os.MkdirAll(filepath.Join(n.dir, "kubernetes/pki/etcd"), 0o700); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(n.dir, "kubeadm.yaml"), []byte(config), 0o600)
}

// create runs the phases of `kubeadm init` on the first node, and starts the control plane with the
// given etcd binary.
func (c *controlPlane) create(etcd string) error {
	n := c.nodes[0]
	version, err := n.command(c.kubernetes("kubeadm"), "version", "-o", "short").Output()
	if err != nil {
		return fmt.Errorf("asking kubeadm for its version: %w", err)
	}
	if err := n.configure(fmt.Sprintf(initConfig, n.Name, n.IP, bytes.TrimSpace(version))); err != nil {
		return err
	}
	phases := func(phases ...string) error {
		for _, phase := range phases {
			if err := n.run(c.kubeadm(n, strings.Fields("init phase "+phase)...)...); err != nil {
				return err
			}
		}
		return nil
	}
	if err := phases("certs all", "kubeconfig all", "etcd local", "control-plane all"); err != nil {
		return err
	}
	if c.api, err = newAPI(n); err != nil {
		return err
	}
	if err := c.startMember(n, etcd); err != nil {
		return err
	}
	if err := c.startAPIServer(); err != nil {
		return err
	}
	for _, name := range []string{"kube-controller-manager", "kube-scheduler"} {
		p, err := n.startPod(name, c.kubernetes(name))
		if err != nil {
			return err
		}
		c.controllers = append(c.controllers, p)
	}
	if err := phases("upload-config all", "bootstrap-token"); err != nil {
		return err
	}
	return errors.Join(c.register(n), c.api.call("POST", deployments, deployment, nil))
}

// join runs the phases of `kubeadm join --control-plane` that concern etcd.
func (c *controlPlane) join(n *node, etcd string) error {
	if err := n.configure(fmt.Sprintf(joinConfig, n.Name, n.IP)); err != nil {
		return err
	}
	for _, name := range []string{"admin.conf", "pki/ca.crt", "pki/ca.key", "pki/front-proxy-ca.crt", "pki/front-proxy-ca.key",
		"pki/sa.key", "pki/sa.pub", "pki/etcd/ca.crt", "pki/etcd/ca.key"} {
		if err := os.Link(filepath.Join(c.nodes[0].dir, "kubernetes", name), filepath.Join(n.dir, "kubernetes", name)); err != nil {
			return err
		}
	}
	if err := n.run(c.kubeadm(n, "join", "phase", "control-plane-prepare", "certs")...); err != nil {
		return err
	}
	// kubeadm adds the learner, writes the manifest, and waits until it can promote the learner.
	kubeadm, err := n.start("kubeadm", c.kubeadm(n, "join", "phase", "etcd-join", "-v=5")...)
	if err != nil {
		return err
	}
	var pod struct{ Status any } // status is the last field, so it marks a complete manifest
	err = c.waitFor("the manifest, see "+kubeadm.log, func() error {
		if err := n.readManifest("etcd", &pod); err != nil || pod.Status != nil {
			return err
		}
		return errors.New("it is not complete")
	})
	if err != nil {
		return err
	}
	if err := errors.Join(c.startMember(n, etcd), kubeadm.wait()); err != nil {
		return err
	}
	if !kubeadm.command.ProcessState.Success() {
		return fmt.Errorf("kubeadm has failed, see %s", kubeadm.log)
	}
	return c.register(n)
}

// startMember starts the static etcd pod with the given binary, and waits until its probes succeed.
func (c *controlPlane) startMember(n *node, program string) (err error) {
	if n.etcd, err = n.startPod("etcd", program); err != nil {
		return err
	}
	return c.waitFor("the probes of "+n.Name, func() error {
		return n.run("curl", "-sS", "--fail-early", "--fail-with-body", "--max-time", "15",
			"http://127.0.0.1:2381/readyz", "http://127.0.0.1:2381/livez")
	})
}

func (c *controlPlane) leader() (leader *node, err error) {
	err = c.waitFor("a leader", func() error {
		for _, leader = range c.nodes {
			var status []struct{ Status pb.StatusResponse }
			output, _ := leader.command(c.etcdctl("endpoint", "status", "-w", "json")...).Output()
			if json.Unmarshal(output, &status) == nil && len(status) == 1 && status[0].Status.Leader == status[0].Status.Header.MemberId {
				return nil
			}
		}
		return errors.New("no member says that it leads")
	})
	return leader, err
}

func (c *controlPlane) startAPIServer() (err error) {
	if c.apiServer, err = c.nodes[0].startPod("kube-apiserver", c.kubernetes("kube-apiserver")); err != nil {
		return err
	}
	return c.waitFor("the API server", func() error { return c.api.call("GET", "/readyz", "", nil) })
}
