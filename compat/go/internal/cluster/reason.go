package cluster

import (
	"context"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

type reasonKey struct{}

// WithReason returns a context in which a client of [Cluster.Client] stores the header
// "raft-reason" of a call's last attempt. etcd's client itself drops the headers.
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
