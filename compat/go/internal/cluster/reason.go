package cluster

import (
	"context"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

type reasonKey struct{}

// WithReason returns a context that captures the "raft-reason" trailer, in which Raftwright
// explains an error. A client from [Cluster.Client] stores the trailer of a call's last attempt in
// *reason. etcd's client would otherwise discard it.
func WithReason(ctx context.Context, reason *string) context.Context {
	return context.WithValue(ctx, reasonKey{}, reason)
}

func storeReason(ctx context.Context, method string, request, reply any, connection *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	var trailer metadata.MD
	err := invoke(ctx, method, request, reply, connection, append(options, grpc.Trailer(&trailer))...)
	if reason, ok := ctx.Value(reasonKey{}).(*string); ok {
		*reason = strings.Join(trailer.Get("raft-reason"), "")
	}
	return err
}
