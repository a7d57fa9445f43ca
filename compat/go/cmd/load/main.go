// Load generates load on a cluster through etcd's Go client, and prints the results as one line of
// JSON. It is used by bench/etcd.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const warmUp = 200 * time.Millisecond

type options struct {
	endpoints, processes, work         string
	callers, keys, valueSize, watchers int
	rate, light, seconds               float64
}

func main() {
	var o options
	flag.StringVar(&o.endpoints, "endpoints", "127.0.0.1:2379", "comma-separated addresses of the members")
	flag.StringVar(&o.processes, "processes", "", "comma-separated process IDs of the servers, to report their CPU time and disk writes")
	flag.StringVar(&o.work, "work", "put", "workload: put, list, or mix (equal numbers of gets and compare-and-swaps)")
	flag.IntVar(&o.callers, "callers", 256, "number of goroutines that share the client")
	flag.IntVar(&o.keys, "keys", 2048, "number of keys")
	flag.IntVar(&o.valueSize, "value-size", 1024, "size of each value in bytes")
	flag.IntVar(&o.watchers, "watchers", 0, "number of additional clients that watch all keys")
	flag.Float64Var(&o.rate, "rate", 0, "requests/s to send (default: as fast as the cluster responds)")
	flag.Float64Var(&o.light, "light", 0, "requests/s of an additional probe client that reads one key")
	flag.Float64Var(&o.seconds, "seconds", 3, "duration of the measurement")
	flag.Parse()
	if err := run(o); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run(o options) error {
	clients := make([]*clientv3.Client, 2+o.watchers)
	for at := range clients {
		client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(o.endpoints, ","), Logger: zap.NewNop()})
		if err != nil {
			return err
		}
		defer client.Close()
		clients[at] = client
	}
	w, err := newWork(clients[0], o)
	if err != nil {
		return err
	}
	for _, client := range clients[2:] {
		w.watch(client)
	}
	lightCallers := slices.Repeat([]call{func(ctx context.Context) error {
		_, err := clients[1].Get(ctx, "light")
		return err
	}}, int(o.light))

	var failed failures
	phase := func(duration time.Duration) (busy, light tally) {
		var group sync.WaitGroup
		group.Go(func() { light = offer(lightCallers, o.light, duration, &failed) })
		busy = offer(w.callers, o.rate, duration, &failed)
		group.Wait()
		// Wait for all events, or a server could appear to use less CPU by letting its watchers
		// fall behind.
		failed.add(w.awaitEvents())
		return busy, light
	}
	phase(warmUp)
	before, beforeError := costsOf(o.processes)
	busy, light := phase(time.Duration(o.seconds * float64(time.Second)))
	after, afterError := costsOf(o.processes)
	if err := errors.Join(beforeError, afterError); err != nil {
		return err
	}
	if busy.answered == 0 {
		return fmt.Errorf("no call was answered: %s", failed.first)
	}
	figures := map[string]any{
		"per_second": busy.answered / busy.took.Seconds(),
		"p50_us":     busy.percentile(50),
		"p99_us":     busy.percentile(99),
		"server_us":  (after.microseconds - before.microseconds) / busy.answered,
		"disk_bytes": (after.diskBytes - before.diskBytes) / busy.answered,
	}
	if len(light.latencies) > 0 {
		figures["light_p99_us"] = light.percentile(99)
	}
	if failed.count > 0 {
		figures["errors"], figures["first_error"] = failed.count, failed.first
	}
	return json.NewEncoder(os.Stdout).Encode(figures)
}
