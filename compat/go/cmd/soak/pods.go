// This file simulates Kubernetes controllers that write pods, and watch caches that follow them.

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/cluster"
)

const (
	podPrefix = "/registry/pods/"
	pageSize  = 500
)

func namespacePrefix(number int) string {
	return fmt.Sprintf("%sns-%d/", podPrefix, number)
}

// pod is the last acknowledged state of a key. A revision of 0 means that the key does not exist.
type pod struct {
	key, value string
	revision   int64
}

// controller is the only writer of the pods in one namespace, so it knows the expected state of
// each pod.
type controller struct {
	load      *load
	namespace int
	pods      [podsOfEach]pod
	steps     int
}

// step creates, changes or deletes the next pod. No name is used twice.
func (c *controller) step() error {
	c.steps++
	p := &c.pods[c.steps%len(c.pods)]
	if p.revision == 0 {
		p.key = fmt.Sprint(namespacePrefix(c.namespace), "pod-", c.steps)
	} else if rand.IntN(8) == 0 {
		return c.swap(p, clientv3.OpDelete(p.key))
	}
	return c.swap(p, clientv3.OpPut(p.key, object(fmt.Sprint(c.steps), 800)))
}

// swap changes a pod if the pod still has its last acknowledged revision. If the comparison fails,
// the only valid cause is that an earlier attempt at the same change was applied.
func (c *controller) swap(p *pod, change clientv3.Op) error {
	var response *clientv3.TxnResponse
	attempts := 0
	err := persist("a change of "+p.key, func(ctx context.Context) (err error) {
		attempts++
		unchanged := clientv3.Compare(clientv3.ModRevision(p.key), "=", p.revision)
		response, err = c.load.client.Txn(ctx).If(unchanged).Then(change).Else(clientv3.OpGet(p.key)).Commit()
		return err
	})
	if err != nil {
		return err
	}
	now := pod{key: p.key}
	if !response.Succeeded {
		for _, kv := range response.Responses[0].GetResponseRange().Kvs {
			now = podOf(kv)
		}
		if attempts == 1 || now.value != string(change.ValueBytes()) {
			return fmt.Errorf("%s was acknowledged at revision %d, but has revision %d", p.key, p.revision, now.revision)
		}
	} else if change.IsPut() {
		now = pod{p.key, string(change.ValueBytes()), response.Header.Revision}
	}
	*p = now
	c.load.writes.Add(1)
	return nil
}

func podOf(kv *mvccpb.KeyValue) pod {
	return pod{string(kv.Key), string(kv.Value), kv.ModRevision}
}

// checkPods checks that a member has exactly the acknowledged pods. The load must have stopped.
func (l *load) checkPods(m *cluster.Member) error {
	var stored map[string]*mvccpb.KeyValue
	err := persist("the last list", func(ctx context.Context) (err error) {
		stored, _, err = l.list(ctx, m.Probe(), podPrefix)
		return err
	})
	if err != nil {
		return err
	}
	return comparePods(l.owners, stored)
}

func comparePods(owners []*controller, stored map[string]*mvccpb.KeyValue) error {
	count := 0
	for _, owner := range owners {
		for _, p := range owner.pods {
			if p.revision == 0 {
				continue
			}
			if count++; stored[p.key] == nil || podOf(stored[p.key]) != p {
				return fmt.Errorf("the write of %s at revision %d is lost", p.key, p.revision)
			}
		}
	}
	if len(stored) != count {
		return fmt.Errorf("%d deleted pods are back", len(stored)-count)
	}
	return nil
}

// list reads all keys with a prefix, page by page. It returns the keys and the revision at which
// they were read.
func (l *load) list(ctx context.Context, client *clientv3.Client, prefix string) (map[string]*mvccpb.KeyValue, int64, error) {
	found, end := map[string]*mvccpb.KeyValue{}, clientv3.GetPrefixRangeEnd(prefix)
	for from, revision := prefix, int64(0); ; {
		page, err := client.Get(ctx, from, clientv3.WithRange(end), clientv3.WithLimit(pageSize), clientv3.WithRev(revision))
		if err != nil {
			return nil, 0, err
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		for _, kv := range page.Kvs {
			found[string(kv.Key)], from = kv, string(kv.Key)+"\x00"
		}
		if !page.More {
			l.lists.Add(1)
			return found, revision, nil
		}
	}
}

// inform lists and then watches a prefix on a new connection, like a Kubernetes watch cache. A
// fault may interrupt it, so it only returns an error for an incorrect event.
func (l *load) inform(config clientv3.Config, prefix string, lifetime time.Duration) error {
	ctx, cancel := context.WithTimeout(l.running, lifetime)
	defer cancel()
	config.Context = ctx
	client, err := clientv3.New(config)
	if err != nil {
		return nil
	}
	defer client.Close()
	cache, revision, err := l.list(ctx, client, prefix)
	if err != nil {
		// Back off, or a member that rejects requests immediately would be flooded with
		// connections.
		time.Sleep(time.Second)
		return nil
	}
	l.connections.Add(1)
	responses := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(revision+1),
		clientv3.WithPrevKV(), clientv3.WithProgressNotify())
	go func() {
		for ctx.Err() == nil {
			time.Sleep(time.Second)
			client.RequestProgress(ctx)
		}
	}()
	for response := range responses {
		if response.IsProgressNotify() {
			l.notifications.Add(1)
		}
		for _, event := range response.Events {
			if err := apply(cache, event); err != nil {
				return fmt.Errorf("a watch at %s: %w", config.Endpoints[0], err)
			}
			l.changes.Add(1)
		}
	}
	return nil
}

// apply applies an event to a cache. It returns an error if the event does not directly follow the
// cached version of the key.
func apply(cache map[string]*mvccpb.KeyValue, event *clientv3.Event) error {
	key := string(event.Kv.Key)
	had := cache[key].GetVersion()
	switch {
	case event.Type == clientv3.EventTypeDelete && had > 0:
		delete(cache, key)
	case event.Type == clientv3.EventTypePut && event.Kv.Version == had+1:
		cache[key] = event.Kv
	default:
		return fmt.Errorf("%v of %s at revision %d does not follow version %d", event.Type, key, event.Kv.ModRevision, had)
	}
	return nil
}
