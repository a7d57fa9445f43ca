// Load generates load on a cluster through etcd's Go client, and prints the results as one line of
// JSON. It is used by bench/etcd.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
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
	flag.StringVar(&o.work, "work", "put", "workload: put, list, mix (equal numbers of gets and compare-and-swaps), lease-time or status")
	flag.IntVar(&o.callers, "callers", 256, "number of goroutines that share the client")
	flag.IntVar(&o.keys, "keys", 2048, "number of keys")
	flag.IntVar(&o.valueSize, "value-size", 1024, "size of each value in bytes")
	flag.IntVar(&o.watchers, "watchers", 0, "number of additional clients that watch all keys")
	flag.Float64Var(&o.rate, "rate", 0, "requests/s to send (default: as fast as the cluster responds)")
	flag.Float64Var(&o.light, "light", 0, "puts/s of an additional probe client that uses one key")
	flag.Float64Var(&o.seconds, "seconds", 3, "duration of the measurement")
	flag.Parse()
	found, err := run(o)
	if err == nil {
		err = json.NewEncoder(os.Stdout).Encode(found)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

// figures are the results of a measurement, by name.
type figures map[string]any

func (o options) connect() (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: strings.Split(o.endpoints, ","), Logger: zap.NewNop()})
}

func (o options) duration() time.Duration {
	return time.Duration(o.seconds * float64(time.Second))
}

func run(o options) (figures, error) {
	clients := make([]*clientv3.Client, 2+o.watchers)
	for at := range clients {
		client, err := o.connect()
		if err != nil {
			return nil, err
		}
		defer client.Close()
		clients[at] = client
	}
	w, err := newWork(clients[0], o)
	if err != nil {
		return nil, err
	}
	lightCallers := slices.Repeat([]call{func(ctx context.Context) error {
		_, err := clients[1].Put(ctx, "light", "value")
		return err
	}}, int(o.light))

	var failed failures
	var delivery figures
	phase := func(duration time.Duration) (busy, light tally) {
		var group sync.WaitGroup
		group.Go(func() { light = offer(lightCallers, o.light, duration, &failed) })
		busy = offer(w.callers, o.rate, duration, &failed)
		group.Wait()
		delivery, err = w.events.finish()
		failed.add(err)
		return busy, light
	}
	phase(warmUp)
	// A watcher that has once caught up while its client was idle has a large flow-control window from
	// then on. That would hide the delays of a watcher that has only ever been under load.
	for _, client := range clients[2:] {
		if err := w.watch(client); err != nil {
			return nil, err
		}
	}
	w.reads, w.writes = tally{}, tally{}
	var light tally
	found, err := measureCalls(o, &failed, func() (busy tally) {
		busy, light = phase(o.duration())
		return busy
	})
	if err != nil {
		return nil, err
	}
	if len(light.latencies) > 0 {
		found["light_max_us"] = light.percentile(100)
	}
	for name, calls := range map[string]tally{"read_p50_us": w.reads, "write_p50_us": w.writes} {
		if slices.Sort(calls.latencies); len(calls.latencies) > 0 {
			found[name] = calls.percentile(50)
		}
	}
	maps.Copy(found, delivery)
	return found, nil
}

// measureCalls returns the throughput, the latencies and the servers' costs of the calls that `send` makes.
func measureCalls(o options, failed *failures, send func() tally) (figures, error) {
	before, beforeError := costsOf(o.processes)
	busy := send()
	after, afterError := costsOf(o.processes)
	if err := errors.Join(beforeError, afterError); err != nil {
		return nil, err
	}
	if busy.answered == 0 {
		return nil, fmt.Errorf("no call was answered: %s", failed.first)
	}
	found := figures{
		"per_second": busy.answered / busy.took.Seconds(),
		"p50_us":     busy.percentile(50),
		"p99_us":     busy.percentile(99),
		"p999_us":    busy.percentile(99.9),
		"max_us":     busy.percentile(100),
		"server_us":  (after.microseconds - before.microseconds) / busy.answered,
		"disk_bytes": (after.diskBytes - before.diskBytes) / busy.answered,
	}
	if failed.count > 0 {
		found["errors"], found["first_error"] = failed.count, failed.first
	}
	return found, nil
}
