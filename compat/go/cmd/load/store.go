// This file implements the scenarios that test the store on disk. Each needs a new cluster.

package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

var scenarios = map[string]func(options) (figures, error){
	"fill":      withClient(fill),
	"resume":    withClient(resume),
	"first-job": withClient(firstJob),
}

// scenarioTimeout limits the steps that take long, such as the compaction of a large history.
const scenarioTimeout = 10 * time.Minute

func withClient(scenario func(context.Context, *clientv3.Client, options) (figures, error)) func(options) (figures, error) {
	return func(o options) (figures, error) {
		client, err := o.connect()
		if err != nil {
			return nil, err
		}
		defer client.Close()
		ctx, cancel := context.WithTimeout(context.Background(), scenarioTimeout)
		defer cancel()
		return scenario(ctx, client, o)
	}
}

// numbered returns a function that names keys by formatting their number.
func numbered(format string) func(int) string {
	return func(key int) string { return fmt.Sprintf(format, key) }
}

// fill only puts the keys.
func fill(_ context.Context, client *clientv3.Client, o options) (figures, error) {
	_, err := putAll(client, o.keys, o.valueSize, numbered("/registry/pods/web-%08d"))
	return figures{}, err
}

// resume measures the CPU time for watchers of one key each that resume from the first revision.
// The history consists of o.keys updates of other keys, followed by one event for each watcher.
func resume(ctx context.Context, client *clientv3.Client, o options) (figures, error) {
	const pods, streams = 5000, 10
	watched := numbered("/config/%d")
	_, historyError := putAll(client, o.keys, o.valueSize, func(put int) string { return fmt.Sprint("/pods/", put%pods) })
	_, eventError := putAll(client, o.watchers, 1, watched)
	// Let the background work for the puts finish, so that it does not count for the watchers.
	time.Sleep(o.duration())
	before, err := costsOf(o.processes)
	if err := errors.Join(historyError, eventError, err); err != nil {
		return nil, err
	}
	received := make(chan clientv3.WatchResponse)
	for key := range o.watchers {
		// The client opens one stream for each distinct metadata.
		stream := metadata.AppendToOutgoingContext(ctx, "stream", fmt.Sprint(key%streams))
		go func() { received <- <-client.Watch(stream, watched(key), clientv3.WithRev(1)) }()
	}
	for range o.watchers {
		if response := <-received; len(response.Events) != 1 {
			return nil, fmt.Errorf("a watcher received %d events instead of 1: %v", len(response.Events), response.Err())
		}
	}
	after, err := costsOf(o.processes)
	return figures{"total_us": after.microseconds - before.microseconds}, err
}

// firstJob measures reads of the first key of a queue that was drained to ten keys and compacted.
func firstJob(ctx context.Context, client *clientv3.Client, o options) (figures, error) {
	// Other values make up most of the store, o.valueSize bytes for each job. The tombstones are
	// then only a small part of it, and a store that looks only at bytes would keep them.
	const blobBytes = 32 << 10
	job := numbered("/queue/%09d")
	first := job(o.keys - 10)
	_, blobError := putAll(client, o.keys*o.valueSize/blobBytes, blobBytes, numbered("/blobs/%d"))
	_, jobError := putAll(client, o.keys, 3, job)
	if err := errors.Join(blobError, jobError); err != nil {
		return nil, err
	}
	// Drain in parts, because deleting all jobs at once would exceed the servers' request timeout.
	var revision int64
	for end := 0; end < o.keys-10; {
		start := end
		end = min(start+10_000, o.keys-10)
		var err error
		if revision, err = commit(client, clientv3.OpDelete(job(start), clientv3.WithRange(job(end)))); err != nil {
			return nil, err
		}
	}
	if _, err := client.Compact(ctx, revision, clientv3.WithCompactPhysical()); err != nil {
		return nil, err
	}
	read := func(ctx context.Context) error {
		response, err := client.Get(ctx, "/queue/", clientv3.WithPrefix(), clientv3.WithLimit(1))
		if err == nil && (len(response.Kvs) != 1 || string(response.Kvs[0].Key) != first) {
			return errors.New("a read did not return the first job")
		}
		return err
	}
	var failed failures
	return measureCalls(o, &failed, func() tally { return offer([]call{read}, 0, o.duration(), &failed) })
}
