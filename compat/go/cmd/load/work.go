// This file implements the workloads: put, list and mix.

package main

import (
	"context"
	cryptorand "crypto/rand"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// listKeys is the page size that Kubernetes uses for lists.
const listKeys = 500

type key struct {
	name     string
	revision int64
}

type work struct {
	client         *clientv3.Client
	prefix, value  string
	callers        []call
	filled         int64 // the revision at which all keys exist
	watchers       int64
	writes, events atomic.Int64
}

func newWork(client *clientv3.Client, o options) (*work, error) {
	value := make([]byte, o.valueSize)
	cryptorand.Read(value)
	// The prefix includes the key count and value size, so that workloads with different settings
	// can share a cluster.
	w := &work{client: client, prefix: fmt.Sprintf("/registry/pods/go-%dx%d/", o.keys, o.valueSize), value: string(value)}
	do := map[string]func(context.Context, *key) error{"put": w.put, "list": w.list, "mix": w.mix}[o.work]
	if do == nil || o.callers < 1 || o.keys < o.callers || o.valueSize < 1 {
		return nil, errors.New("a load needs a known work, a value, callers, and a key for each caller; see --help")
	}
	keys := make([]key, o.keys)
	for at := range keys {
		keys[at].name = fmt.Sprintf("%sweb-%06d", w.prefix, at)
	}
	// No two callers share a key, so compare-and-swaps never conflict.
	each := o.keys / o.callers
	for own := range slices.Chunk(keys[:each*o.callers], each) {
		w.callers = append(w.callers, func(ctx context.Context) error { return do(ctx, &own[rand.N(each)]) })
	}
	return w, w.fill(keys)
}

func (w *work) fill(keys []key) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	// etcd accepts at most 128 operations and 1.5 MiB per transaction.
	for batch := range slices.Chunk(keys, min(128, max(1, 1<<20/len(w.value)))) {
		var puts []clientv3.Op
		for _, k := range batch {
			puts = append(puts, clientv3.OpPut(k.name, w.value))
		}
		response, err := w.client.Txn(ctx).Then(puts...).Commit()
		if err != nil {
			return fmt.Errorf("putting the keys: %w", err)
		}
		w.filled = response.Header.Revision
		for at := range batch {
			batch[at].revision = w.filled
		}
	}
	return nil
}

func (w *work) put(ctx context.Context, k *key) error {
	_, err := w.client.Put(ctx, k.name, w.value)
	if err == nil {
		w.writes.Add(1)
	}
	return err
}

func (w *work) list(ctx context.Context, _ *key) error {
	return w.read(ctx, listKeys, w.prefix, clientv3.WithPrefix(), clientv3.WithLimit(listKeys))
}

func (w *work) read(ctx context.Context, count int, name string, options ...clientv3.OpOption) error {
	response, err := w.client.Get(ctx, name, options...)
	if err == nil && (len(response.Kvs) != count || string(response.Kvs[0].Value) != w.value) {
		return errors.New("a read did not return its keys with their values")
	}
	return err
}

func (w *work) mix(ctx context.Context, k *key) error {
	if rand.N(2) == 0 {
		return w.read(ctx, 1, k.name)
	}
	unchanged := clientv3.Compare(clientv3.ModRevision(k.name), "=", k.revision)
	response, err := w.client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(k.name, w.value)).Else(clientv3.OpGet(k.name)).Commit()
	if err != nil {
		return err
	}
	if !response.Succeeded {
		// An earlier request may have been applied even though it failed. Refresh the revision, so
		// that later comparisons can succeed.
		for _, found := range response.Responses[0].GetResponseRange().Kvs {
			k.revision = found.ModRevision
		}
		return errors.New("a compare-and-swap found a conflict")
	}
	k.revision = response.Header.Revision
	w.writes.Add(1)
	return nil
}

func (w *work) watch(client *clientv3.Client) {
	w.watchers++
	responses := client.Watch(client.Ctx(), w.prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(w.filled+1))
	go func() {
		for response := range responses {
			w.events.Add(int64(len(response.Events)))
		}
	}()
}

func (w *work) awaitEvents() error {
	for begun := time.Now(); w.events.Load() < w.watchers*w.writes.Load(); time.Sleep(time.Millisecond) {
		if time.Since(begun) > timeout {
			return errors.New("the watchers did not get all events")
		}
	}
	return nil
}
