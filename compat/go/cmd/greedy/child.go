package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"os/exec"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"raft/compat/internal/cluster"
)

// childMark is an environment variable that makes this program run as the greedy client.
const childMark = "RAFT_COMPAT_GREEDY"

// A child is the process of a greedy client. It prints one line when it starts, and its counters
// when its standard input is closed.
type child struct {
	command *exec.Cmd
	input   io.Closer
	output  io.Reader
}

// work counts the operations that a greedy client completed or failed.
type work struct {
	done, failed int
	firstError   string
}

func startChild(s scenario, m *cluster.Member) (*child, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	command := exec.Command("chrt", "--idle", "0", self, s.name, m.ClientAddress())
	command.Env, command.Stderr = append(os.Environ(), childMark+"=1"), os.Stderr
	input, inputError := command.StdinPipe()
	output, outputError := command.StdoutPipe()
	if err := errors.Join(inputError, outputError, command.Start()); err != nil {
		return nil, err
	}
	if _, err := fmt.Fscanln(output, new(string)); err != nil {
		return nil, errors.Join(errors.New("the greedy client did not start"), command.Wait())
	}
	return &child{command, input, output}, nil
}

func (c *child) stop() (work work, err error) {
	c.input.Close()
	_, err = fmt.Fscanf(c.output, "%d %d %q\n", &work.done, &work.failed, &work.firstError)
	return work, errors.Join(err, c.command.Wait())
}

func runChild() (err error) {
	at := slices.IndexFunc(scenarios, func(s scenario) bool { return s.name == os.Args[1] })
	g := &greedy{address: os.Args[2]}
	g.connection, err = grpc.NewClient(g.address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.ForceCodecV2(cheapCodec{})))
	if err != nil {
		return err
	}
	fmt.Println("begin")
	scenarios[at].start(g)
	_, err = io.Copy(io.Discard, os.Stdin)
	firstError, _ := g.firstError.Load().(string)
	fmt.Printf("%d %d %q\n", g.done.Load(), g.failed.Load(), firstError)
	return err
}

// greedy is a client with one gRPC connection. It keeps sending requests until its process exits.
type greedy struct {
	address      string
	connection   *grpc.ClientConn
	done, failed atomic.Int64
	firstError   atomic.Value
}

// repeat starts `parallel` goroutines that each call work in an endless loop.
func (g *greedy) repeat(parallel int, work func() error) {
	for range parallel {
		go func() {
			for {
				g.count(work())
			}
		}()
	}
}

func (g *greedy) count(err error) {
	if err == nil {
		g.done.Add(1)
	} else if g.failed.Add(1) == 1 {
		g.firstError.Store(err.Error())
	}
}

// open starts a call, and sends its first request.
func (g *greedy) open(ctx context.Context, method string, isStream bool, request []byte) (grpc.ClientStream, error) {
	stream, err := g.connection.NewStream(ctx, &grpc.StreamDesc{ClientStreams: isStream, ServerStreams: isStream}, method)
	if err != nil {
		return nil, err
	}
	return stream, stream.SendMsg(request)
}

// cheapCodec sends pre-encoded requests and does not decode responses. This lets the client create
// a heavy load on the server with the little CPU time that it gets.
type cheapCodec struct{}

func (cheapCodec) Name() string                         { return "proto" }
func (cheapCodec) Unmarshal(mem.BufferSlice, any) error { return nil }
func (cheapCodec) Marshal(request any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(request.([]byte))}, nil
}

func encode(request proto.Message) []byte {
	bytes, err := proto.Marshal(request)
	if err != nil {
		panic(err)
	}
	return bytes
}
