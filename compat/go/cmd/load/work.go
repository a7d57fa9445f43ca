// This file implements the workloads: put, list, mix, lease-time and status.

package main

import (
	"cmp"
	"context"
	cryptorand "crypto/rand"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// listKeys is the page size that Kubernetes uses for lists.
const listKeys = 500

// randomBytes is the source of all values. It is so large that compression finds no repetitions.
var randomBytes = func() string {
	bytes := make([]byte, 8<<20)
	cryptorand.Read(bytes)
	return string(bytes)
}()

// valueOf returns the value of the key with this number.
func valueOf(key, size int) string {
	return randomBytes[key*size%(len(randomBytes)-size):][:size]
}

// work is a workload. Its keys are numbered from 0.
type work struct {
	client    *clientv3.Client
	prefix    string
	valueSize int
	callers   []call
	leases    []clientv3.LeaseID // for lease-time: the lease of each key
	revisions []int64            // the last known revision of each key
	events    events

	// The latencies of the mix, from the time of sending.
	lock          sync.Mutex
	reads, writes tally
}

func newWork(client *clientv3.Client, o options) (w *work, err error) {
	// The prefix includes the key count and value size, so that workloads with different settings
	// can share a cluster.
	w = &work{client: client, prefix: fmt.Sprintf("/registry/pods/go-%dx%d/", o.keys, o.valueSize), valueSize: o.valueSize}
	do := map[string]func(context.Context, int) error{
		"put": w.put, "list": w.list, "mix": w.mix, "lease-time": w.leaseTime, "status": w.status,
	}[o.work]
	if do == nil || o.callers < 1 || o.keys < o.callers || o.valueSize < 1 {
		return nil, errors.New("a load needs a known work, a value, callers, and a key for each caller; see --help")
	}
	// No two callers share a key, so compare-and-swaps never conflict.
	each := o.keys / o.callers
	for caller := range o.callers {
		w.callers = append(w.callers, func(ctx context.Context) error { return do(ctx, caller*each+rand.N(each)) })
	}
	if w.revisions, err = putAll(client, o.keys, o.valueSize, w.name); err != nil {
		return nil, err
	}
	if o.work == "lease-time" {
		return w, w.grantLeases(o.keys)
	}
	return w, nil
}

// grantLeases attaches each key to a lease of its own, which outlasts the workload.
func (w *work) grantLeases(count int) error {
	ctx, cancel := context.WithTimeout(context.Background(), 6*timeout)
	defer cancel()
	for key := range count {
		lease, err := w.client.Grant(ctx, 3600)
		if err != nil {
			return err
		}
		if _, err := w.client.Put(ctx, w.name(key), "", clientv3.WithLease(lease.ID)); err != nil {
			return err
		}
		w.leases = append(w.leases, lease.ID)
	}
	return nil
}

func (w *work) leaseTime(ctx context.Context, key int) error {
	response, err := w.client.TimeToLive(ctx, w.leases[key])
	if err == nil && response.TTL <= 0 {
		return errors.New("a lease has expired")
	}
	return err
}

// status asks a member for its status, as Kubernetes does to learn the size of the database.
func (w *work) status(ctx context.Context, _ int) error {
	_, err := etcdserverpb.NewMaintenanceClient(w.client.ActiveConnection()).Status(ctx, &etcdserverpb.StatusRequest{})
	return err
}

func (w *work) name(key int) string {
	return fmt.Sprintf("%sweb-%08d", w.prefix, key)
}

// putAll puts `count` keys in concurrent transactions, and returns the revision of each put.
func putAll(client *clientv3.Client, count, valueSize int, name func(int) string) ([]int64, error) {
	// etcd keeps its last 5,000 transactions in memory, so much larger ones would exhaust its limit.
	const writers, transactionBytes = 16, 64 << 10
	batch := max(1, transactionBytes/(len(name(0))+valueSize))
	revisions, errs := make([]int64, count), make([]error, writers)
	var taken atomic.Int64
	var group sync.WaitGroup
	for writer := range writers {
		group.Go(func() {
			for errs[writer] == nil {
				first := int(taken.Add(int64(batch))) - batch
				if first >= count {
					return
				}
				var puts []clientv3.Op
				for key := first; key < min(count, first+batch); key++ {
					puts = append(puts, clientv3.OpPut(name(key), valueOf(key, valueSize)))
				}
				revision, err := commit(client, puts...)
				if err != nil {
					errs[writer] = fmt.Errorf("after %d keys: %w", first, err)
				}
				for at := range puts {
					revisions[first+at] = revision
				}
			}
		})
	}
	group.Wait()
	return revisions, cmp.Or(errs...)
}

// commit runs a transaction, and returns its revision.
func commit(client *clientv3.Client, ops ...clientv3.Op) (int64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*timeout)
	defer cancel()
	response, err := client.Txn(ctx).Then(ops...).Commit()
	if err != nil {
		return 0, err
	}
	return response.Header.Revision, nil
}

func (w *work) put(ctx context.Context, key int) error {
	sent := time.Now()
	response, err := w.client.Put(ctx, w.name(key), valueOf(key, w.valueSize))
	if err == nil {
		w.events.written(response.Header.Revision, sent)
	}
	return err
}

func (w *work) list(ctx context.Context, _ int) error {
	return w.read(ctx, 0, listKeys, w.prefix, clientv3.WithPrefix(), clientv3.WithLimit(listKeys))
}

func (w *work) read(ctx context.Context, first, count int, name string, options ...clientv3.OpOption) error {
	response, err := w.client.Get(ctx, name, options...)
	if err == nil && (len(response.Kvs) != count || string(response.Kvs[0].Value) != valueOf(first, w.valueSize)) {
		return errors.New("a read did not return its keys with their values")
	}
	return err
}

func (w *work) mix(ctx context.Context, key int) error {
	if rand.N(2) == 0 {
		defer w.note(&w.reads, time.Now())
		return w.read(ctx, key, 1, w.name(key))
	}
	defer w.note(&w.writes, time.Now())
	unchanged := clientv3.Compare(clientv3.ModRevision(w.name(key)), "=", w.revisions[key])
	put := clientv3.OpPut(w.name(key), valueOf(key, w.valueSize))
	sent := time.Now()
	response, err := w.client.Txn(ctx).If(unchanged).Then(put).Else(clientv3.OpGet(w.name(key))).Commit()
	if err != nil {
		return err
	}
	if !response.Succeeded {
		// An earlier request may have been applied even though it failed. Refresh the revision, so
		// that later comparisons can succeed.
		for _, found := range response.Responses[0].GetResponseRange().Kvs {
			w.revisions[key] = found.ModRevision
		}
		return errors.New("a compare-and-swap found a conflict")
	}
	w.revisions[key] = response.Header.Revision
	w.events.written(response.Header.Revision, sent)
	return nil
}

// note records the latency of a request that has just been answered.
func (w *work) note(calls *tally, sent time.Time) {
	w.lock.Lock()
	defer w.lock.Unlock()
	calls.latencies = append(calls.latencies, time.Since(sent))
}

func (w *work) watch(client *clientv3.Client) error {
	responses := client.Watch(client.Ctx(), w.prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	if response := <-responses; !response.Created {
		return fmt.Errorf("a watcher was not created: %v", response.Err())
	}
	w.events.receive(responses)
	return nil
}
