// Launch execs a server, so that checks that are not written in Go start servers with the same
// command line as those that are. Its argument is a [cluster.Server] in JSON.
package main

import (
	"encoding/json"
	"log"
	"os"
	"os/exec"
	"syscall"

	"raft/compat/internal/cluster"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: launch JSON")
	}
	var server cluster.Server
	if err := json.Unmarshal([]byte(os.Args[1]), &server); err != nil {
		log.Fatal(err)
	}
	command := server.Command()
	program, err := exec.LookPath(command[0])
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(syscall.Exec(program, command, os.Environ()))
}
