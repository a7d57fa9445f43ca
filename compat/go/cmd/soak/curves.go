// This file samples the members' resource usage, and detects leaks in the resulting curves.

package main

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"raft/compat/internal/cluster"
)

const mebibyte = 1 << 20

// judgedMin is the shortest run that has enough samples after its warm-up.
const judgedMin = time.Hour

// resource is something that a member could leak. Its usage counts as flat if it grows by at most
// slack plus the fraction `share` of its earlier level.
type resource struct {
	name, unit   string
	slack, share float64
	// refills is true if a restart resets the usage, which then takes minutes to reach its old level.
	refills bool
	measure func(*cluster.Member) (float64, error)
}

// The WAL is measured separately from the other files, because it grows in large steps that would
// hide a leak of other files.
var resources = [...]resource{
	{"memory", "MiB", 8, 0.1, true, func(m *cluster.Member) (float64, error) {
		bytes, err := m.Memory()
		return bytes / mebibyte, err
	}},
	// WAL segments are 64 MiB each, and are reused. Every restart starts a new segment, so a few
	// restarts between two snapshots can raise the peak. If reuse were broken, the WAL would grow
	// by one segment every six minutes.
	{"log", "MiB", 3 * 64, 0, false, func(m *cluster.Member) (float64, error) { return diskUse(m, true) }},
	// The store's size varies, because it holds between five and ten minutes of history.
	{"store", "MiB", 8, 0.5, false, func(m *cluster.Member) (float64, error) { return diskUse(m, false) }},
	// Each WAL segment uses two file descriptors.
	{"descriptors", "open", 10, 0, false, (*cluster.Member).Descriptors},
}

// sample holds each member's usage of each resource at one point in time.
type sample struct {
	at     time.Duration
	values [len(resources)][cluster.Size]float64
}

func takeSample(c *cluster.Cluster, at time.Duration) (s sample, err error) {
	s.at = at
	for kind, r := range resources {
		for member, m := range c.Members {
			if s.values[kind][member], err = r.measure(m); err != nil {
				return s, err
			}
		}
	}
	return s, nil
}

func (s sample) String() string {
	var texts []string
	for kind, r := range resources {
		texts = append(texts, fmt.Sprintf("%s %3.0f", r.name, s.values[kind]))
	}
	return strings.Join(texts, "  ")
}

// diskUse returns the size of a member's WAL files if ofLog is true, and otherwise the size of all
// its other files, in MiB.
func diskUse(m *cluster.Member, ofLog bool) (total float64, err error) {
	err = filepath.Walk(m.DataDir(), func(path string, file fs.FileInfo, err error) error {
		if errors.Is(err, fs.ErrNotExist) {
			return nil // The server has just deleted the file.
		}
		if err == nil && (filepath.Base(filepath.Dir(path)) == "wal") == ofLog {
			total += float64(file.Size()) / mebibyte
		}
		return err
	})
	return total, err
}

// warmUp returns the initial period during which resource usage may grow. The MVCC history reaches
// its full size after ten minutes, and the WAL a few snapshots later.
func warmUp(duration time.Duration) time.Duration {
	return max(duration/3, judgedMin/2)
}

// judge prints a table, and returns an error for each resource whose usage keeps growing. It
// compares the first and the last third of the time after the warm-up. It uses medians, so that
// spikes caused by faults are ignored.
func judge(out io.Writer, samples []sample, duration time.Duration) (err error) {
	start := warmUp(duration)
	third := (duration - start) / 3
	early, late := between(samples, start, start+third), between(samples, duration-third, duration)
	if len(early) == 0 || len(late) == 0 {
		return errors.New("there are too few samples after the warm-up")
	}
	fmt.Fprintf(out, "%-22s %8s %8s %8s\n", "median", "early", "late", "limit")
	for kind, r := range resources {
		for member := range cluster.Size {
			before, after := median(early, kind, member), median(late, kind, member)
			level := before
			if r.refills {
				// The median of a member that restarts depends on when its restarts happened. It may
				// rise to the level of the first member, which never restarts.
				level = max(before, median(early, kind, 0))
			}
			limit := level*(1+r.share) + r.slack
			name := fmt.Sprintf("%s of n%d", r.name, member+1)
			fmt.Fprintf(out, "%-22s %8.1f %8.1f %8.1f %s\n", name, before, after, limit, r.unit)
			if after > limit {
				err = errors.Join(err, fmt.Errorf("not flat: %s, from %.1f to %.1f %s", name, before, after, r.unit))
			}
		}
	}
	return err
}

func between(samples []sample, from, to time.Duration) []sample {
	return slices.DeleteFunc(slices.Clone(samples), func(s sample) bool { return s.at < from || s.at > to })
}

func median(samples []sample, kind, member int) float64 {
	var values []float64
	for _, s := range samples {
		values = append(values, s.values[kind][member])
	}
	slices.Sort(values)
	return values[len(values)/2]
}
