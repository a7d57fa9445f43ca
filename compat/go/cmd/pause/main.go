// Pause is the first process of each node and each pod in the checks that run kubelets. It keeps their namespaces
// alive until it receives SIGTERM.
package main

import (
	"os"
	"os/signal"
	"syscall"
)

func main() {
	// Before an upgrade, kubeadm runs a job with the argument -v, and waits for that job to complete.
	if len(os.Args) > 1 {
		return
	}
	// The kernel reaps the children of a process that ignores SIGCHLD, including the orphans that it adopts.
	signal.Ignore(syscall.SIGCHLD)
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGTERM)
	<-stop
}
