// This file converts between the types of the history checker and those of etcd's client.

package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/status"

	"raft/compat/internal/history"
)

const prefix = "k"

// send sends a request to the server, and converts the response.
func send(ctx context.Context, kv clientv3.KV, request history.Request) (history.Response, error) {
	result, err := kv.Do(ctx, operation(request))
	if err != nil {
		return history.Response{}, err
	}
	response := func(revision int64, changed bool, kvs ...*mvccpb.KeyValue) (history.Response, error) {
		r := history.Response{Revision: revision, Changed: changed}
		for _, kv := range kvs {
			if kv != nil {
				r.Records = append(r.Records, recordOf(kv))
			}
		}
		return r, nil
	}
	switch request.Kind {
	case history.Get:
		return response(result.Get().Header.GetRevision(), false, result.Get().Kvs...)
	case history.Put:
		return response(result.Put().Header.GetRevision(), true, result.Put().PrevKv)
	case history.Delete:
		return response(result.Del().Header.GetRevision(), result.Del().Deleted > 0, result.Del().PrevKvs...)
	}
	var read []*mvccpb.KeyValue
	for _, part := range result.Txn().Responses {
		read = append(read, part.GetResponseRange().GetKvs()...)
	}
	return response(result.Txn().Header.GetRevision(), result.Txn().Succeeded, read...)
}

// outcome returns what a call's result guarantees about its effect. The reason is Raftwright's
// "raft-reason" trailer, which can guarantee that a write was not applied even if the etcd error
// does not.
func outcome(err error, reason string) history.Outcome {
	switch {
	case err == nil:
		return history.Done
	case errors.Is(err, rpctypes.ErrNoLeader), errors.Is(err, rpctypes.ErrTooManyRequests), errors.Is(err, rpctypes.ErrNoSpace):
		return history.NotApplied
	case strings.HasPrefix(reason, "not applied:"), strings.HasPrefix(reason, "nothing was sent:"):
		return history.NotApplied
	}
	return history.Unknown
}

// describe formats an error, including its gRPC code if it has one.
func describe(err error) string {
	if etcdError, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return fmt.Sprint(etcdError.Code(), ", ", err)
	}
	if s, ok := status.FromError(err); ok {
		return fmt.Sprint(s.Code(), ", ", s.Message())
	}
	return err.Error()
}

func operation(request history.Request) clientv3.Op {
	key, options := keyRange(request.Key)
	var changes []clientv3.Op
	switch request.Kind {
	case history.Get:
		return clientv3.OpGet(key, options...)
	case history.Put:
		return clientv3.OpPut(key, request.Value, clientv3.WithPrevKV())
	case history.Delete:
		return clientv3.OpDelete(key, clientv3.WithPrevKV())
	case history.Fill:
		for key := range history.Keys {
			changes = append(changes, clientv3.OpPut(keyName(key), request.Value))
		}
		return clientv3.OpTxn(nil, changes, nil)
	case history.Move:
		changes = append(changes, clientv3.OpDelete(keyName(history.NextKey(request.Key))))
	}
	return clientv3.OpTxn(
		[]clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(key), "=", request.Expected)},
		append(changes, clientv3.OpPut(key, request.Value)),
		[]clientv3.Op{clientv3.OpGet(key)})
}

// keyRange returns the key and the options that select one key or all keys.
func keyRange(key int) (string, []clientv3.OpOption) {
	if key == history.AllKeys {
		return prefix, []clientv3.OpOption{clientv3.WithPrefix()}
	}
	return keyName(key), nil
}

func keyName(key int) string {
	return prefix + strconv.Itoa(key)
}

func recordOf(kv *mvccpb.KeyValue) history.Record {
	key, err := strconv.Atoi(strings.TrimPrefix(string(kv.GetKey()), prefix))
	if err != nil {
		// The model has no such key, so the checker reports the record.
		key = history.Keys
	}
	return history.Record{
		Key: key, Value: string(kv.GetValue()),
		Created: kv.GetCreateRevision(), Modified: kv.GetModRevision(), Version: kv.GetVersion(),
	}
}

func batchOf(response *clientv3.WatchResponse, at time.Duration) history.Batch {
	batch := history.Batch{At: at}
	if response.IsProgressNotify() {
		batch.Progress = response.Header.Revision
	}
	for _, change := range response.Events {
		event := history.Event{Record: recordOf(change.Kv), IsDelete: change.Type == clientv3.EventTypeDelete}
		if change.PrevKv != nil {
			event.Previous = recordOf(change.PrevKv)
		}
		batch.Events = append(batch.Events, event)
	}
	return batch
}
