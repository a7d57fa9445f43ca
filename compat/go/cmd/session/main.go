// Session exercises etcd's Go client library for `compat/run clients`. Each step prints its result,
// which must be the same for etcd and for Raftwright. The cluster must be new.
package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/ordering"
)

var (
	client *v3.Client
	ctx    context.Context
)

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func errorOf[T any](_ T, err error) error { return err }

func list(values ...any) any { return values }

func put(key, value string, options ...v3.OpOption) int64 {
	return must(client.Put(ctx, key, value, options...)).Header.Revision
}

func value(kv v3.KV, key string) string { return string(must(kv.Get(ctx, key)).Kvs[0].Value) }

func count(prefix string) int64 {
	return must(client.Get(ctx, prefix, v3.WithPrefix(), v3.WithCountOnly())).Count
}

// events returns the next events of a watch as text.
func events(watch v3.WatchChan, wanted int) (texts []string) {
	for len(texts) < wanted {
		response, isOpen := <-watch
		if !isOpen {
			panic("the watch has ended")
		}
		check(response.Err())
		for _, event := range response.Events {
			texts = append(texts, fmt.Sprintf("%v %s=%.9s", event.Type, event.Kv.Key, event.Kv.Value))
		}
	}
	return texts
}

// together calls work five times in each of four concurrent goroutines.
func together(work func() error) {
	var group sync.WaitGroup
	errors := make(chan error, 20)
	for worker := 0; worker < 4; worker++ {
		group.Add(1)
		go func() {
			defer group.Done()
			for round := 0; round < 5; round++ {
				errors <- work()
			}
		}()
	}
	group.Wait()
	close(errors)
	for err := range errors {
		check(err)
	}
}

func increment(number string) string { return strconv.Itoa(must(strconv.Atoi(number)) + 1) }

func step(name string, run func() any) {
	var cancel context.CancelFunc
	ctx, cancel = context.WithTimeout(v3.WithRequireLeader(context.Background()), time.Minute)
	defer cancel()
	defer func() {
		if err := recover(); err != nil {
			fmt.Printf("failed %s: %v\n", name, err)
		}
	}()
	fmt.Printf("passed %s: %v\n", name, run())
}

func keys() {
	step("pages at one revision", func() any {
		for at := 0; at < 25; at++ {
			put(fmt.Sprintf("page/%02d", at), "old")
		}
		var pages []any
		for from, revision, more := "page/", int64(0), true; more; {
			page := must(client.Get(ctx, from, v3.WithRange("page0"), v3.WithLimit(10), v3.WithRev(revision)))
			if revision == 0 {
				revision = page.Header.Revision
			}
			last := page.Kvs[len(page.Kvs)-1]
			from, more = string(last.Key)+"\x00", page.More
			pages = append(pages, page.Count, string(last.Value))
			put("page/24", "new")
		}
		return pages
	})
	step("nested transaction", func() any {
		inner := v3.OpTxn([]v3.Cmp{v3.Compare(v3.Version("n"), "=", 0)}, []v3.Op{v3.OpGet("n")}, nil)
		all := v3.Compare(v3.Version("page/"), ">", 0).WithPrefix()
		return must(client.Txn(ctx).If(all).Then(v3.OpGet("n"), v3.OpPut("n", "1"), inner).Commit()).Responses
	})
	step("large transaction", func() any {
		var puts []v3.Op
		for at := 0; at < 128; at++ {
			puts = append(puts, v3.OpPut(fmt.Sprint("many/", at), "x", v3.WithPrevKV()))
		}
		done := must(client.Txn(ctx).Then(puts...).Commit())
		return list(len(done.Responses), errorOf(client.Txn(ctx).Then(append(puts, v3.OpGet("n"))...).Commit()))
	})
	step("large values", func() any {
		first := put("large/", "")
		for at := 0; at < 5; at++ {
			put(fmt.Sprint("large/", at), strings.Repeat("x", 1<<20))
		}
		read := must(client.Txn(ctx).Then(v3.OpGet("large/", v3.WithPrefix())).Commit()).Responses[0]
		deleted := must(client.Delete(ctx, "large/", v3.WithPrefix(), v3.WithPrevKV()))
		watch := client.Watch(ctx, "large/", v3.WithPrefix(), v3.WithRev(first), v3.WithPrevKV(), v3.WithFragment())
		return list(len(read.GetResponseRange().Kvs), len(deleted.PrevKvs), events(watch, 12))
	})
	step("too large request", func() any {
		return errorOf(client.Put(ctx, "large", strings.Repeat("x", 1600<<10))) == rpctypes.ErrRequestTooLarge
	})
	step("error values", func() any {
		revision := put("e", "1")
		must(client.Compact(ctx, revision))
		return list(
			errorOf(client.Put(ctx, "", "1")) == rpctypes.ErrEmptyKey,
			errorOf(client.Put(ctx, "none", "", v3.WithIgnoreValue())) == rpctypes.ErrKeyNotFound,
			errorOf(client.Put(ctx, "e", "1", v3.WithLease(5))) == rpctypes.ErrLeaseNotFound,
			errorOf(client.Get(ctx, "e", v3.WithRev(revision-1))) == rpctypes.ErrCompacted,
			errorOf(client.Get(ctx, "e", v3.WithRev(revision+1))) == rpctypes.ErrFutureRev,
			errorOf(client.Txn(ctx).Then(v3.OpPut("e", ""), v3.OpPut("e", "")).Commit()) == rpctypes.ErrDuplicateKey,
		)
	})
}

func watchesAndLeases() {
	step("watch from a revision", func() any {
		watch := client.Watch(ctx, "w/", v3.WithPrefix(), v3.WithRev(put("w/a", "1")))
		must(client.Txn(ctx).Then(v3.OpPut("w/c", "2"), v3.OpDelete("w/a"), v3.OpPut("w/b", "3")).Commit())
		return events(watch, 4)
	})
	step("watch of a compacted revision", func() any {
		response := <-client.Watch(ctx, "w/", v3.WithRev(2))
		return list(response.Err(), response.CompactRevision, response.Canceled)
	})
	step("progress", func() any {
		watch := client.Watch(ctx, "idle", v3.WithCreatedNotify())
		<-watch
		revision := put("other", "1")
		for {
			check(client.RequestProgress(ctx))
			if response := <-watch; response.Header.Revision == revision {
				return response.IsProgressNotify()
			}
		}
	})
	step("a lease ends unless it is kept alive", func() any {
		kept, lost := must(client.Grant(ctx, 5)).ID, must(client.Grant(ctx, 7)).ID
		renewals := must(client.KeepAlive(ctx, kept))
		put("lease/kept", "1", v3.WithLease(kept))
		watch := client.Watch(ctx, "lease/", v3.WithPrefix(), v3.WithRev(put("lease/lost", "1", v3.WithLease(lost))))
		results := list((<-renewals).TTL, events(watch, 2), count("lease/"), must(client.TimeToLive(ctx, lost)).TTL)
		must(client.Revoke(ctx, kept))
		return list(results, count("lease/"), errorOf(client.KeepAliveOnce(ctx, kept)))
	})
}

func recipes() {
	step("mutex", func() any {
		put("counter", "0")
		together(func() error {
			session := must(concurrency.NewSession(client))
			defer session.Close()
			mutex := concurrency.NewMutex(session, "mutex")
			check(mutex.Lock(ctx))
			put("counter", increment(value(client, "counter")))
			return mutex.Unlock(ctx)
		})
		return value(client, "counter")
	})
	step("software transactional memory", func() any {
		together(func() error {
			return errorOf(concurrency.NewSTM(client, func(memory concurrency.STM) error {
				memory.Put("counter", increment(memory.Get("counter")))
				return nil
			}))
		})
		return value(client, "counter")
	})
	step("election", func() any {
		first := concurrency.NewElection(must(concurrency.NewSession(client)), "vote")
		second := concurrency.NewElection(must(concurrency.NewSession(client)), "vote")
		check(first.Campaign(ctx, "one"))
		leaders := second.Observe(ctx)
		next := func() string { return string((<-leaders).Kvs[0].Value) }
		seen := []string{next()}
		go second.Campaign(ctx, "three")
		check(first.Proclaim(ctx, "two"))
		seen = append(seen, next())
		check(first.Resign(ctx))
		return append(seen, next())
	})
	step("leasing", func() any {
		reader, closeReader, err := leasing.NewKV(client, "leasing/")
		check(err)
		defer closeReader()
		writer, closeWriter, err := leasing.NewKV(client, "leasing/")
		check(err)
		defer closeWriter()
		put("cached", "1")
		before := value(reader, "cached")
		must(writer.Put(ctx, "cached", "2"))
		return list(before, value(reader, "cached"))
	})
	step("namespace and ordering", func() any {
		kv := ordering.NewKV(namespace.NewKV(client.KV, "space/"), ordering.NewOrderViolationSwitchEndpointClosure(client))
		must(kv.Put(ctx, "a", "1"))
		return list(value(kv, "a"), value(client, "space/a"))
	})
	step("mirror", func() any {
		syncer := mirror.NewSyncer(client, "page/", 0)
		pages, errors := syncer.SyncBase(ctx)
		copied := 0
		for page := range pages {
			copied += len(page.Kvs)
		}
		put("page/25", "late")
		return list(copied, <-errors, events(syncer.SyncUpdates(ctx), 1))
	})
}

func main() {
	client = must(v3.New(v3.Config{Endpoints: []string{"127.0.0.1:2379"}}))
	// Discover all three members, so that later steps send their requests to them round-robin.
	step("members", func() any {
		check(client.Sync(ctx))
		return len(client.Endpoints())
	})
	keys()
	watchesAndLeases()
	recipes()
}
