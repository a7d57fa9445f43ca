// This file defines the steps of the differential test.

package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

type step struct {
	name  string
	count int // how often the step runs in each round
	run   func(*pair) error
}

var steps = []step{
	{"put a small value", 40, (*pair).putPod},
	{"create or delete a key", 10, (*pair).togglePod},
	{"put a huge value", 4, (*pair).putBlob},
	{"append a few jobs", 10, func(p *pair) error { return p.enqueue(1 + p.IntN(50)) }},
	{"append many jobs", 3, func(p *pair) error { return p.enqueue(1000 + p.IntN(3000)) }},
	{"remove the oldest jobs", 5, (*pair).dequeue},
	{"delete a range", 3, (*pair).deleteRange},
	{"revoke the lease", 1, (*pair).replaceLease},
	{"read a range", 60, (*pair).readRange},
	{"read the first job", 10, (*pair).readFirstJob},
	{"sort by revision", 3, (*pair).readNewestPods},
	{"resume watchers", 3, (*pair).resumeWatchers},
	{"compact", 1, (*pair).compact},
	{"defragment", 1, (*pair).defragment},
	{"stop or start a member", 2, (*pair).stopOrStart},
	{"restart all members", 1, (*pair).restartAll},
}

// A span is a key and a range end, as in etcd's requests.
type span struct{ key, end string }

func prefix(key string) span { return span{key, clientv3.GetPrefixRangeEnd(key)} }
func job(number int) string  { return fmt.Sprintf("/queue/%09d", number) }
func (p *pair) pod() string  { return fmt.Sprintf("/pods/%03d", p.IntN(100)) }
func (p *pair) blob() string { return fmt.Sprint("/blobs/", p.IntN(6)) }

// span returns a single key, a narrow range or a wide range.
func (p *pair) span() span {
	first := p.IntN(p.nextJob + 1)
	return pick(p.generator, span{key: p.pod()}, span{key: p.blob()}, span{key: job(first)}, prefix(p.pod()[:8]),
		span{job(first), job(first + 1 + p.IntN(500))}, prefix("/pods/"), prefix("/blobs/"), prefix("/queue/"), span{"/", "/r"})
}

// value returns random bytes, or bytes that compress well.
func (p *pair) value(size int) string {
	if p.IntN(3) == 0 {
		return strings.Repeat("v", size)
	}
	value := make([]byte, size)
	for at := range value {
		value[at] = byte(p.Uint32())
	}
	return string(value)
}

// sometimes returns each of the options with a probability of one third.
func (p *pair) sometimes(options ...clientv3.OpOption) (chosen []clientv3.OpOption) {
	for _, option := range options {
		if p.IntN(3) == 0 {
			chosen = append(chosen, option)
		}
	}
	return chosen
}

// oldRevision returns a revision that is usually available, but sometimes just compacted.
func (p *pair) oldRevision() int64 {
	return max(1, pick(p.generator, p.compacted+p.Int64N(3)-1, p.between(), p.between(), p.between()))
}

// between returns a revision after the last compaction, or else the current revision.
func (p *pair) between() int64 {
	return min(p.revision, p.compacted+1+p.Int64N(p.revision-p.compacted+1))
}

func (p *pair) putPod() error {
	value := p.value(pick(p.generator, 0, 1, 100, 5000))
	return p.write(clientv3.OpPut(p.pod(), value, p.sometimes(clientv3.WithPrevKV(), clientv3.WithLease(p.lease))...))
}

// togglePod puts and deletes the same key in nested transactions that exclude each other.
func (p *pair) togglePod() error {
	key := p.pod()
	ifVersion := func(operator string, op clientv3.Op) clientv3.Op {
		return clientv3.OpTxn([]clientv3.Cmp{clientv3.Compare(clientv3.Version(key), operator, 0)}, []clientv3.Op{op}, nil)
	}
	remove := clientv3.OpDelete(key, p.sometimes(clientv3.WithPrevKV(), clientv3.WithPrefix())...)
	return p.write(ifVersion("=", clientv3.OpPut(key, p.value(100))), clientv3.OpGet(key), ifVersion(">", remove))
}

// putBlob writes a value of up to almost the request limit, next to a tiny one.
func (p *pair) putBlob() error {
	key, value := p.blob(), p.value(pick(p.generator, 70_000, 300_000, 1_500_000))
	return p.write(clientv3.OpPut(key, value, p.sometimes(clientv3.WithPrevKV())...), clientv3.OpPut(key+"/size", fmt.Sprint(len(value))))
}

// enqueue appends jobs in one revision. Their order in the transaction differs from the key order.
func (p *pair) enqueue(count int) error {
	suffix, lease := strings.Repeat("k", pick(p.generator, 0, 0, 40, 100_000/count)), p.sometimes(clientv3.WithLease(p.lease))
	var puts []clientv3.Op
	for _, at := range p.Perm(count) {
		puts = append(puts, clientv3.OpPut(job(p.nextJob+at)+suffix[:min(len(suffix), 9000)], p.value(p.IntN(4)), lease...))
	}
	p.nextJob += count
	return p.write(puts...)
}

// dequeue deletes some or all jobs. It also reads the first job before and after, as locks do.
func (p *pair) dequeue() error {
	waiting := p.nextJob - p.firstJob
	p.firstJob += pick(p.generator, min(1, waiting), waiting/2, max(0, waiting-10), waiting)
	first := clientv3.OpGet("/queue/", clientv3.WithFirstKey()...)
	oldest := clientv3.OpDelete("/queue/", append(p.sometimes(clientv3.WithPrevKV()), clientv3.WithRange(job(p.firstJob)))...)
	return p.write(first, oldest, first)
}

func (p *pair) deleteRange() error {
	keys := p.span()
	return p.write(clientv3.OpDelete(keys.key, append(p.sometimes(clientv3.WithPrevKV()), clientv3.WithRange(keys.end))...))
}

func (p *pair) grantLease() error {
	p.lease++
	return p.change(rpctypes.ErrLeaseExist, func(ctx context.Context, client *clientv3.Client) error {
		// The lease must not expire, because the two systems would delete its keys at different times.
		grant := &pb.LeaseGrantRequest{ID: int64(p.lease), TTL: 1_000_000}
		_, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseGrant(ctx, grant)
		return rpctypes.Error(err)
	})
}

func (p *pair) replaceLease() error {
	err := p.change(rpctypes.ErrLeaseNotFound, func(ctx context.Context, client *clientv3.Client) error {
		_, err := client.Revoke(ctx, p.lease)
		return err
	})
	// The empty write finds out the new revision.
	return errors.Join(err, p.grantLease(), p.write())
}

func (p *pair) readRange() error {
	keys := p.span()
	query := &pb.RangeRequest{
		Key: []byte(keys.key), RangeEnd: []byte(keys.end),
		Revision: pick(p.generator, 0, p.oldRevision()), Limit: pick[int64](p.generator, 0, 1, 7, 500),
	}
	switch p.IntN(8) {
	case 0:
		query.CountOnly = true
	case 1:
		query.KeysOnly = true
	case 2:
		query.SortOrder = pb.RangeRequest_DESCEND
	case 3:
		query.MinModRevision = p.between()
	case 4:
		query.MaxCreateRevision = p.between()
	}
	return p.read(pick(p.generator, p.running()...), query)
}

func (p *pair) readFirstJob() error {
	return p.read(pick(p.generator, p.running()...), &pb.RangeRequest{Key: []byte("/queue/"), RangeEnd: []byte("/queue0"), Limit: 1})
}

// readNewestPods sorts by revision. It leaves out the marks of the watchers, because they share a
// revision, and the order of equal revisions is not defined.
func (p *pair) readNewestPods() error {
	return p.read(pick(p.generator, p.running()...), &pb.RangeRequest{
		Key: []byte("/pods/"), RangeEnd: []byte("/pods0"), Limit: pick[int64](p.generator, 0, 5), MinModRevision: p.marked + 1,
		SortTarget: pb.RangeRequest_MOD, SortOrder: pb.RangeRequest_DESCEND,
	})
}

// readEverything compares all keys on each running member. The reads are linearizable, so each
// member has applied all earlier requests afterwards.
func (p *pair) readEverything() error {
	for _, m := range p.running() {
		if err := p.read(m, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}); err != nil {
			return err
		}
	}
	return nil
}

func (p *pair) compact() error {
	// Whether a compaction cancels a watcher that lags behind depends on timing, so none may lag.
	if err := p.resumeWatchers(); err != nil {
		return err
	}
	p.compacted = pick(p.generator, p.revision, p.between())
	err := p.change(rpctypes.ErrCompacted, func(ctx context.Context, client *clientv3.Client) error {
		_, err := client.Compact(ctx, p.compacted, clientv3.WithCompactPhysical())
		return err
	})
	return errors.Join(err, p.readEverything())
}

func (p *pair) defragment() error {
	_, err := retry(pick(p.generator, p.running()...).Probe(), func(ctx context.Context, client *clientv3.Client) error {
		_, err := client.Defragment(ctx, client.Endpoints()[0])
		return err
	})
	return errors.Join(err, p.readEverything())
}

// stopOrStart stops a member, or starts the stopped one, which has missed the steps in between.
func (p *pair) stopOrStart() error {
	if stopped := p.down; stopped != nil {
		p.down = nil
		return errors.Join(stopped.Start(), p.readEverything())
	}
	p.down = pick(p.generator, p.cluster.Members...)
	return pick(p.generator, p.down.Kill, p.down.Terminate)()
}

func (p *pair) restartAll() error {
	p.down = nil
	if err := killAndStart(p.cluster); err != nil {
		return err
	}
	return p.readEverything()
}
