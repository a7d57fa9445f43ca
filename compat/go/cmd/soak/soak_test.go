package main

import (
	"io"
	"math"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"raft/compat/internal/cluster"
)

const (
	memory = iota
	log
	snapshots
	descriptors
)

// healthy returns two hours of samples without a leak: usage rises at first, and then follows the
// sawtooth pattern of history compaction. The result of `added` is added to the first member's
// usage of the resource `kind`.
func healthy(kind int, added func(minute float64) float64) (samples []sample) {
	for at := time.Duration(0); at < 2*time.Hour; at += sampleInterval {
		s, minute := sample{at: at}, at.Minutes()
		history := 4 * min(minute, 5+math.Mod(minute, 5))
		for member := range cluster.Size {
			for kind, value := range []float64{30 + history, min(24*minute, 448), 2 * history, 50} {
				s.values[kind][member] = value
			}
		}
		s.values[kind][0] += added(minute)
		samples = append(samples, s)
	}
	return samples
}

func TestOnlyLastingGrowthIsALeak(t *testing.T) {
	during := func(from, to, amount float64) func(float64) float64 {
		return func(minute float64) float64 {
			if from <= minute && minute < to {
				return amount
			}
			return 0
		}
	}
	eachMinute := func(amount float64) func(float64) float64 {
		return func(minute float64) float64 { return amount * minute }
	}
	for _, c := range []struct {
		name  string
		kind  int
		added func(float64) float64
		leak  string
	}{
		{"nothing", memory, eachMinute(0), ""},
		{"growth in the warm-up", memory, during(35, 120, 500), ""},
		{"a peak at the end", memory, during(115, 120, 500), ""},
		{"a fall", memory, during(0, 80, 500), ""},
		{"one more segment", log, during(80, 120, 64), ""},
		{"120 bytes for each write", memory, eachMinute(120 * 3000.0 / mebibyte), "memory of n1"},
		{"a step that stays", memory, during(80, 120, 30), "memory of n1"},
		{"a segment for each fourth fault", log, eachMinute(16), "log of n1"},
		{"each second snapshot", snapshots, eachMinute(3), "store of n1"},
		{"a descriptor for each fourth fault", descriptors, eachMinute(0.25), "descriptors of n1"},
	} {
		err := judge(io.Discard, healthy(c.kind, c.added), 2*time.Hour)
		if (err == nil) != (c.leak == "") || err != nil && !strings.Contains(err.Error(), c.leak) {
			t.Errorf("%s: the verdict is %v", c.name, err)
		}
	}
}

func TestARestartedMemberMayRefillButNotGrowFurther(t *testing.T) {
	for added, isLeak := range map[float64]bool{0: false, 30: true} {
		samples := healthy(memory, func(float64) float64 { return 0 })
		for i, s := range samples {
			if s.at < 80*time.Minute {
				samples[i].values[memory][1] /= 2
			} else {
				samples[i].values[memory][1] += added
			}
		}
		if err := judge(io.Discard, samples, 2*time.Hour); (err != nil) != isLeak {
			t.Errorf("%.0f MiB above the first member: the verdict is %v", added, err)
		}
	}
}

func TestMissingSamplesAreNotFlat(t *testing.T) {
	if judge(io.Discard, healthy(memory, math.Sin), 4*time.Hour) == nil {
		t.Error("the second half has no samples, and passes")
	}
}

func TestALostWriteOrDeleteIsFound(t *testing.T) {
	owners := []*controller{{pods: [podsOfEach]pod{{"a", "new", 7}, {key: "deleted"}}}}
	type store = map[string]*mvccpb.KeyValue
	current := &mvccpb.KeyValue{Key: []byte("a"), Value: []byte("new"), ModRevision: 7}
	old := &mvccpb.KeyValue{Key: []byte("a"), Value: []byte("old"), ModRevision: 5}
	for number, stored := range []store{{"a": current}, {}, {"a": old}, {"a": current, "deleted": old}} {
		if err := comparePods(owners, stored); (err == nil) != (number == 0) {
			t.Errorf("store %d: the verdict is %v", number, err)
		}
	}
}

func TestAMissedOrRepeatedEventIsFound(t *testing.T) {
	for version := int64(1); version <= 3; version++ {
		cache := map[string]*mvccpb.KeyValue{"a": {Version: 1}}
		err := apply(cache, &clientv3.Event{Kv: &mvccpb.KeyValue{Key: []byte("a"), Version: version}})
		if (err == nil) != (version == 2) {
			t.Errorf("version %d after 1: the verdict is %v", version, err)
		}
	}
}
