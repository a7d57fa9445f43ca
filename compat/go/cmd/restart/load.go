package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	callers = 12
	prefix  = "load/"
	// The TTL is long enough that no lease expires, however slow the machine is.
	leaseTTL = 24 * 3600
)

// A load is one etcd client that runs concurrent callers, watches all their writes, and keeps
// leases alive.
type load struct {
	client     *clientv3.Client
	timeout    time.Duration
	stop       atomic.Bool
	callers    sync.WaitGroup
	keepAlives []<-chan *clientv3.LeaseKeepAliveResponse

	lock     sync.Mutex // guards the fields below
	phase    string
	failures map[string]int // how often each error has occurred
	answers  map[uint64]int // the number of responses, by member ID
	written  []string       // the values of acknowledged writes, which are all distinct
	watched  map[string]int // how often the watch has reported each value
	revision int64          // of the last event
	grants   int
}

func startLoad(client *clientv3.Client, timeout time.Duration) (*load, error) {
	l := &load{client: client, timeout: timeout, phase: "start",
		failures: map[string]int{}, answers: map[uint64]int{}, watched: map[string]int{}}
	ctx, cancel := l.call()
	defer cancel()
	response, err := client.Get(ctx, prefix)
	if err != nil {
		return nil, err
	}
	l.revision = response.Header.Revision
	go l.follow(client.Watch(client.Ctx(), prefix, clientv3.WithPrefix(), clientv3.WithRev(l.revision+1)))
	for caller := range callers {
		l.callers.Go(func() {
			for turn := 0; !l.stop.Load(); turn++ {
				l.fail(l.takeTurn(fmt.Sprint(prefix, caller), fmt.Sprint(caller, "/", turn)))
			}
		})
	}
	return l, nil
}

// takeTurn sends a put, a get, a compare-and-swap and a lease grant. No other caller writes its
// key.
func (l *load) takeTurn(key, name string) error {
	ctx, cancel := l.call()
	defer cancel()
	first, second := "put "+name, "swap "+name
	put, err := l.client.Put(ctx, key, first)
	if err != nil {
		return fmt.Errorf("a put failed: %w", err)
	}
	l.locked(func() { l.written = append(l.written, first); l.answers[put.Header.MemberId]++ })
	get, err := l.client.Get(ctx, key)
	if err != nil {
		return fmt.Errorf("a get failed: %w", err)
	}
	l.locked(func() { l.answers[get.Header.MemberId]++ })
	if len(get.Kvs) != 1 || string(get.Kvs[0].Value) != first {
		return errors.New("a get did not return the last put")
	}
	unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", put.Header.Revision)
	swap, err := l.client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, second)).Commit()
	if err != nil {
		return fmt.Errorf("a compare-and-swap failed: %w", err)
	}
	if !swap.Succeeded {
		return errors.New("a compare-and-swap found a revision that its caller had not written")
	}
	l.locked(func() { l.written = append(l.written, second) })
	_, err = l.grant(ctx)
	return err
}

func (l *load) grant(ctx context.Context) (clientv3.LeaseID, error) {
	lease, err := l.client.Grant(ctx, leaseTTL)
	if err != nil {
		return 0, fmt.Errorf("a lease grant failed: %w", err)
	}
	l.locked(func() { l.grants++ })
	return lease.ID, nil
}

// follow consumes the watch. Each write puts one watched key, so each revision must have exactly one
// event.
func (l *load) follow(watch clientv3.WatchChan) {
	for response := range watch {
		if err := response.Err(); err != nil {
			l.fail(fmt.Errorf("the watch failed: %w", err))
		}
		for _, event := range response.Events {
			// Reading l.revision without the lock is safe, because no other goroutine writes it.
			if event.Kv.ModRevision != l.revision+1 {
				l.fail(fmt.Errorf("the watch went from revision %d to %d", l.revision, event.Kv.ModRevision))
			}
			l.locked(func() { l.revision = event.Kv.ModRevision; l.watched[string(event.Kv.Value)]++ })
		}
	}
}

// keepLeaseAlive adds a new lease to the client's keep-alive stream, and waits for its first
// renewal. This proves that the stream works, without relying on a short TTL that a slow machine
// could miss.
func (l *load) keepLeaseAlive() error {
	ctx, cancel := l.call()
	defer cancel()
	id, err := l.grant(ctx)
	if err != nil {
		return err
	}
	renewals, err := l.client.KeepAlive(l.client.Ctx(), id)
	if err != nil {
		return err
	}
	l.keepAlives = append(l.keepAlives, renewals)
	select {
	case renewal := <-renewals:
		if renewal != nil {
			return nil
		}
	case <-ctx.Done():
	}
	return errors.New("a lease was not renewed")
}

// finish stops the callers, checks the leases and writes, and returns all recorded errors.
func (l *load) finish() error {
	l.stop.Store(true)
	l.callers.Wait()
	l.setPhase("end")
	l.fail(l.checkLeases())
	l.fail(l.checkWrites())
	l.lock.Lock()
	defer l.lock.Unlock()
	var errs []error
	for _, failure := range slices.Sorted(maps.Keys(l.failures)) {
		errs = append(errs, fmt.Errorf("%s (%d times)", failure, l.failures[failure]))
	}
	return errors.Join(errs...)
}

func (l *load) checkLeases() error {
	if err := l.keepLeaseAlive(); err != nil {
		return err
	}
	for _, renewals := range l.keepAlives {
		select {
		case _, open := <-renewals:
			if !open {
				return errors.New("the client has given up a lease")
			}
		default:
		}
	}
	ctx, cancel := l.call()
	defer cancel()
	list, err := l.client.Leases(ctx)
	if err != nil {
		return err
	}
	if listed := len(list.Leases); listed != l.grants {
		return fmt.Errorf("%d grants were acknowledged, but there are %d leases", l.grants, listed)
	}
	return nil
}

func (l *load) checkWrites() error {
	ctx, cancel := l.call()
	defer cancel()
	last, err := l.client.Get(ctx, prefix)
	if err != nil {
		return err
	}
	complete := poll(ctx, func() (done bool) {
		l.locked(func() { done = l.revision >= last.Header.Revision })
		return done
	})
	l.lock.Lock()
	defer l.lock.Unlock()
	if !complete {
		return fmt.Errorf("the watch has stopped at revision %d of %d", l.revision, last.Header.Revision)
	}
	for _, value := range l.written {
		if l.watched[value] != 1 {
			return fmt.Errorf("the write %q was applied %d times", value, l.watched[value])
		}
	}
	return nil
}

func (l *load) call() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), l.timeout)
}

func (l *load) answersOf(member uint64) (count int) {
	l.locked(func() { count = l.answers[member] })
	return count
}

func (l *load) setPhase(phase string) {
	l.locked(func() { l.phase = phase })
}

// fail records an error, if there is one.
func (l *load) fail(err error) {
	if err != nil {
		l.locked(func() { l.failures[fmt.Sprintf("%s: %v", l.phase, err)]++ })
	}
}

func (l *load) locked(change func()) {
	l.lock.Lock()
	defer l.lock.Unlock()
	change()
}
