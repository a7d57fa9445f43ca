// Slow simulates a slow disk or a high-latency network link for any server. It is used by
// bench/etcd and by the greedy check.
package main

import (
	"errors"
	"fmt"
	"os"
	"time"
)

var errUsage = errors.New(`usage:
  slow syncs DELAY PROGRAM [ARGUMENT...]  exec PROGRAM, with a delay before each fsync and fdatasync
  slow link DELAY LISTEN TARGET           relay TCP, with a delay in each direction`)

func main() {
	fmt.Fprintln(os.Stderr, "error:", run(os.Args[1:]))
	os.Exit(1)
}

// run returns only if it fails.
func run(words []string) error {
	if len(words) < 2 {
		return errUsage
	}
	delay, err := time.ParseDuration(words[1])
	switch {
	case err != nil:
		return err
	case words[0] == "syncs" && len(words) > 2:
		return execWithSlowSyncs(delay, words[2:])
	case words[0] == supervisor:
		return supervise(delay)
	case words[0] == "link" && len(words) == 4:
		return relay(delay, words[2], words[3])
	}
	return errUsage
}
