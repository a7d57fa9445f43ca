package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Ballast is extra data (see --data) that makes the store larger than a member's memory.
const (
	dataPerMemory   = 4
	diskPerData     = 55       // for three members, the backup, and the space that the backup leaves free
	backupMiB       = 64       // of memory that the backup may use on top of the cgroup limit
	openFilesMax    = 4096     // of each server; low enough that the store cannot keep all its files open
	ballastBytes    = 10 << 10 // of each value
	ballastBatch    = 16       // keys per transaction
	ballastInterval = 100 * time.Millisecond
)

// addBallast writes the given number of bytes of ballast. It then overwrites and reads random
// ballast keys in the background until the load stops.
func (l *load) addBallast(bytes int64) error {
	batches := int(bytes / ballastBytes / ballastBatch)
	if batches == 0 {
		return nil
	}
	// The keys of one batch are far apart in key order.
	key := func(batch, n int) string { return fmt.Sprintf("/ballast/%d/%d", n, batch) }
	versions := make([]uint64, batches)
	put := func(batch int) error {
		versions[batch] = rand.Uint64()
		var puts []clientv3.Op
		for n := range ballastBatch {
			puts = append(puts, clientv3.OpPut(key(batch, n), noise(versions[batch], n)))
		}
		// An attempt that timed out could be applied after a later attempt. The revision comparison
		// prevents that.
		return persist("a put of ballast", func(ctx context.Context) error {
			read, err := l.client.Get(ctx, key(batch, 0), clientv3.WithKeysOnly())
			if err != nil {
				return err
			}
			var revision int64
			for _, kv := range read.Kvs {
				revision = kv.ModRevision
			}
			unchanged := clientv3.Compare(clientv3.ModRevision(key(batch, 0)), "=", revision)
			response, err := l.client.Txn(ctx).If(unchanged).Then(puts...).Commit()
			if err == nil && !response.Succeeded {
				return errors.New("an earlier attempt came between")
			}
			return err
		})
	}
	check := func(batch, n int) error {
		var read *clientv3.GetResponse
		err := persist("a get of ballast", func(ctx context.Context) (err error) {
			read, err = l.client.Get(ctx, key(batch, n))
			return err
		})
		if err == nil && (len(read.Kvs) != 1 || string(read.Kvs[0].Value) != noise(versions[batch], n)) {
			return fmt.Errorf("%s does not have its acknowledged value", key(batch, n))
		}
		return err
	}
	for batch := range batches {
		if err := put(batch); err != nil {
			return err
		}
	}
	l.every(ballastInterval, func() error {
		return errors.Join(put(rand.IntN(batches)), check(rand.IntN(batches), rand.IntN(ballastBatch)))
	})
	return nil
}

// noise returns an incompressible value that depends only on its arguments.
func noise(version uint64, n int) string {
	random, value := rand.NewPCG(version, uint64(n)), make([]byte, 0, ballastBytes)
	for len(value) < ballastBytes {
		value = binary.LittleEndian.AppendUint64(value, random.Uint64())
	}
	return string(value)
}

// judgeBounds prints the peak usage of each resource, and returns an error for each resource that
// ever exceeded its bound.
func judgeBounds(out io.Writer, samples []sample, data int64, historyAge time.Duration) (err error) {
	history := float64(historyAge/ballastInterval) * ballastBatch * ballastBytes
	memory, files := float64(data)/dataPerMemory/mebibyte, 2*(float64(data)+history)/mebibyte
	// The WAL has four preallocated segments and a few active ones. A server reserves an eighth of
	// its descriptors for its own files. The load's connections get another 100.
	bounds := [len(resources)]float64{memory + backupMiB, 10 * 64, files, openFilesMax/8 + 100}
	fmt.Fprintf(out, "%-22s %8s %8s\n", "of any member", "most", "bound")
	for kind, r := range resources {
		most := 0.0
		for _, s := range samples {
			most = max(most, slices.Max(s.values[kind][:]))
		}
		fmt.Fprintf(out, "%-22s %8.0f %8.0f %s\n", r.name, most, bounds[kind], r.unit)
		if most > bounds[kind] {
			err = errors.Join(err, fmt.Errorf("not bounded: %s reached %.0f %s", r.name, most, r.unit))
		}
	}
	if err == nil {
		fmt.Fprintln(out, "ok: memory, disk and descriptors stayed within their bounds")
	}
	return err
}

// checkFreeSpace fails if the volume of dir would fill up during a run with this much ballast.
func checkFreeSpace(dir string, data int64) error {
	var volume syscall.Statfs_t
	if err := syscall.Statfs(dir, &volume); err != nil {
		return err
	}
	// Less ballast does not shrink the backup in proportion, because the write rate stays the same.
	needed := diskPerData * max(data, 1024*mebibyte)
	if free := int64(volume.Bavail) * volume.Bsize; free < needed {
		return fmt.Errorf("%s has %d MiB free, but the run needs %d MiB; free some space",
			dir, free/mebibyte, needed/mebibyte)
	}
	return nil
}

// limitOpenFiles sets the limit that the servers inherit.
func limitOpenFiles() error {
	return syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: openFilesMax, Max: openFilesMax})
}

// announceMemoryLimit makes the servers size their buffers for a container with this many bytes of
// memory. It covers the cgroup files in this program's own mount namespace, so nothing enforces the
// limit, and the samples show by how much a server would have exceeded it.
func announceMemoryLimit(bytes int64) error {
	const root = "/sys/fs/cgroup"
	if err := syscall.Mount("tmpfs", root, "tmpfs", 0, ""); err != nil {
		return err
	}
	limit := fmt.Appendln(nil, bytes)
	return errors.Join(
		os.WriteFile(root+"/memory.max", limit, 0o644),
		os.Mkdir(root+"/memory", 0o755),
		os.WriteFile(root+"/memory/memory.limit_in_bytes", limit, 0o644))
}
