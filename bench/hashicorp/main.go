// This program is the hashicorp/raft side of the bench/library benchmark. The Raftwright side is
// crates/lib/raftwright/examples/throughput.rs.
//
// Usage: hashicorp DIRECTORY ADDRESS MEMBER,... CALLERS SECONDS
package main

import (
	"encoding/binary"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
)

const (
	commandBytes = 256
	warmUp       = 500 * time.Millisecond
)

// total is the state machine, which sums the sizes of all commands in bytes. A copy of the value
// serves as a snapshot.
type total uint64

func (t *total) Apply(entry *raft.Log) any {
	*t += total(len(entry.Data))
	return *t
}

func (t *total) Restore(from io.ReadCloser) error   { return binary.Read(from, binary.BigEndian, t) }
func (t total) Snapshot() (raft.FSMSnapshot, error) { return t, nil }
func (t total) Release()                            {}

func (t total) Persist(to raft.SnapshotSink) error {
	check(binary.Write(to, binary.BigEndian, t))
	return to.Close()
}

func main() {
	if len(os.Args) != 6 {
		log.Fatal("bench/library runs this program")
	}
	callers, err := strconv.Atoi(os.Args[4])
	check(err)
	duration, err := time.ParseDuration(os.Args[5] + "s")
	check(err)

	var servers []raft.Server
	for address := range strings.SplitSeq(os.Args[3], ",") {
		servers = append(servers, serverAt(address))
	}
	leader := start(os.Args[1], serverAt(os.Args[2]))
	check(leader.BootstrapCluster(raft.Configuration{Servers: servers}).Error())
	// Only the member that becomes the leader continues.
	<-leader.LeaderCh()
	early := write(leader, callers, warmUp)
	begun := time.Now()
	latencies := write(leader, callers, duration)
	rate := float64(len(latencies)) / time.Since(begun).Seconds()
	slices.Sort(latencies)
	fmt.Printf(`{"writes": %d, "per_second": %f, "p99_us": %d}`+"\n",
		len(early)+len(latencies), rate, latencies[len(latencies)*99/100].Microseconds())
}

func serverAt(address string) raft.Server {
	return raft.Server{ID: raft.ServerID(address), Address: raft.ServerAddress(address)}
}

func start(home string, server raft.Server) *raft.Raft {
	config := raft.DefaultConfig()
	config.LocalID = server.ID
	config.LogLevel = "error"
	// The default settings batch fewer commands per fsync, which would bias the comparison in favor
	// of Raftwright.
	config.BatchApplyCh = true
	config.MaxAppendEntries = 1024
	snapshots, err := raft.NewFileSnapshotStore(home, 1, os.Stderr)
	check(err)
	store, err := wal.Open(home)
	check(err)
	cached, err := raft.NewLogCache(4*config.MaxAppendEntries, store)
	check(err)
	transport, err := raft.NewTCPTransport(string(server.Address), nil, 3, 10*time.Second, os.Stderr)
	check(err)
	member, err := raft.NewRaft(config, new(total), cached, store, snapshots, transport)
	check(err)
	return member
}

// write applies commands from concurrent callers for the given duration, and returns the latency of
// each write.
func write(leader *raft.Raft, callers int, duration time.Duration) []time.Duration {
	begun, latencies := time.Now(), make([][]time.Duration, callers)
	var group sync.WaitGroup
	for at := range latencies {
		group.Go(func() {
			for time.Since(begun) < duration {
				sent := time.Now()
				check(leader.Apply(make([]byte, commandBytes), 0).Error())
				latencies[at] = append(latencies[at], time.Since(sent))
			}
		})
	}
	group.Wait()
	return slices.Concat(latencies...)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
