package main

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"sigs.k8s.io/yaml"

	"raft/compat/internal/cluster"
)

const pki = "/etc/kubernetes/pki/etcd/"

// node is a simulated machine. Its /etc/kubernetes and /var/lib/etcd are bind mounts of the
// subdirectories "kubernetes" and "etcd" of dir.
type node struct {
	cluster.Machine
	dir  string
	etcd *process
}

// createMountPoints creates the directories that kubeadm uses under /etc and /var/lib. They are in
// overlay mounts, so only this program and its children see them.
func createMountPoints(dir string) error {
	const script = `set -e; mkdir "$1"; mount -t tmpfs tmpfs "$1"; cd "$1"
		mkdir -p etc/kubernetes lib/etcd lib/kubelet
		mount -t overlay overlay -o lowerdir=etc:/etc /etc
		mount -t overlay overlay -o lowerdir=lib:/var/lib /var/lib`
	if output, err := exec.Command("sh", "-c", script, "sh", filepath.Join(dir, "mounts")).CombinedOutput(); err != nil {
		return fmt.Errorf("mounting over /etc and /var/lib: %w\n%s", err, output)
	}
	return nil
}

// command returns a command that runs on this node. The wrappers exec the given program, so signals
// reach it directly.
func (n *node) command(arguments ...string) *exec.Cmd {
	const script = `set -e; for folder in /etc/kubernetes /var/lib/etcd /var/lib/kubelet; do
		mkdir -p "$0/${folder##*/}"; mount -n --bind "$0/${folder##*/}" $folder; done; exec "$@"`
	all := append(n.InNetwork("unshare", "--mount", "sh", "-c", script, n.dir), arguments...)
	return exec.Command(all[0], all[1:]...)
}

func (n *node) run(arguments ...string) error {
	if output, err := n.command(arguments...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s on %s: %w\n%s", arguments, n.Name, err, output)
	}
	return nil
}

// readManifest reads a static pod that kubeadm has written.
func (n *node) readManifest(name string, pod any) error {
	text, err := os.ReadFile(filepath.Join(n.dir, "kubernetes/manifests", name+".yaml"))
	if err != nil {
		return err
	}
	return yaml.Unmarshal(text, pod)
}

// podArguments returns the arguments in a static pod's command, without the program name.
func (n *node) podArguments(name string) ([]string, error) {
	var pod struct {
		Spec struct{ Containers []struct{ Command []string } }
	}
	if err := n.readManifest(name, &pod); err != nil {
		return nil, err
	}
	if len(pod.Spec.Containers) != 1 {
		return nil, fmt.Errorf("the manifest of %s on %s has no single container", name, n.Name)
	}
	return pod.Spec.Containers[0].Command[1:], nil
}

// startPod starts a binary under the name and with the arguments of a static pod.
func (n *node) startPod(name, program string) (*process, error) {
	arguments, err := n.podArguments(name)
	if err != nil {
		return nil, err
	}
	link := filepath.Join(n.dir, "bin", name)
	os.Remove(link)
	if err := errors.Join(os.MkdirAll(filepath.Dir(link), 0o755), os.Symlink(program, link)); err != nil {
		return nil, err
	}
	return n.start(name, append([]string{link}, arguments...)...)
}

// start starts a program, and appends its output to NAME.log.
func (n *node) start(name string, arguments ...string) (*process, error) {
	log, err := os.OpenFile(filepath.Join(n.dir, name+".log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	p := &process{command: n.command(arguments...), log: log.Name(), ended: make(chan struct{})}
	p.command.Stdout, p.command.Stderr = log, log
	if err := p.command.Start(); err != nil {
		return nil, err
	}
	go func() {
		p.command.Wait()
		close(p.ended)
	}()
	return p, nil
}

type process struct {
	command   *exec.Cmd
	log       string
	ended     chan struct{}
	isStopped bool
}

// checkAlive returns an error if the process has exited unexpectedly. p may be nil.
func (p *process) checkAlive() error {
	if p == nil || p.isStopped {
		return nil
	}
	select {
	case <-p.ended:
		return fmt.Errorf("a program ended by itself (%v), see %s", p.command.ProcessState, p.log)
	default:
		return nil
	}
}

// stop sends a signal, and waits for the process to exit.
func (p *process) stop(signal syscall.Signal) error {
	if err := p.checkAlive(); err != nil || p == nil {
		return err
	}
	p.isStopped = true
	p.command.Process.Signal(signal)
	return p.wait()
}

func (p *process) wait() error {
	select {
	case <-p.ended:
		return nil
	case <-time.After(cluster.Timeout):
		return fmt.Errorf("a program still runs after %v, see %s", cluster.Timeout, p.log)
	}
}
