// This file matches each revision to the write that created it.

package history

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
)

// reportsMax limits the number of reported violations, because the first few are enough to diagnose
// a failure.
const reportsMax = 10

// changes maps each revision to its events, sorted by key.
type changes map[int64][]Event

// attribute finds the call that created each revision. It checks that no call was applied twice, or
// applied although its client was told otherwise. The result maps call indexes to revisions.
func attribute(h *History) (map[int]int64, error) {
	a := newAttribution(h)
	seen := watchedChanges(h)
	var errs []error
	for revision := h.First + 1; revision <= h.Last; revision++ {
		if err := a.explain(revision, seen[revision]); err != nil && len(errs) < reportsMax {
			errs = append(errs, err)
		}
	}
	return a.revisions, errors.Join(errs...)
}

type attribution struct {
	calls        []Call
	revisions    map[int]int64  // by the index of the call
	byValue      map[string]int // index of the call that writes a value
	acknowledged map[int64]bool // revisions that a response claims
	deletes      map[int][]int  // for each key, the unmatched deletes with an unknown outcome, oldest first
}

func newAttribution(h *History) *attribution {
	a := &attribution{h.Calls, map[int]int64{}, map[string]int{}, map[int64]bool{}, map[int][]int{}}
	for index, call := range h.Calls {
		if call.Request.Value != "" {
			a.byValue[call.Request.Value] = index
		}
		if call.Outcome == Done && call.Response.Changed {
			a.revisions[index] = call.Response.Revision
			a.acknowledged[call.Response.Revision] = true
		}
		if call.Outcome == Unknown && call.Request.Kind == Delete {
			a.deletes[call.Request.Key] = append(a.deletes[call.Request.Key], index)
		}
	}
	for _, deletes := range a.deletes {
		slices.SortFunc(deletes, func(i, j int) int { return cmp.Compare(h.Calls[i].Start, h.Calls[j].Start) })
	}
	return a
}

// explain finds the call that created a revision with these events.
func (a *attribution) explain(revision int64, events []Event) error {
	for _, event := range events {
		if index, found := a.byValue[event.Record.Value]; found {
			return a.assign(index, revision)
		}
	}
	if a.acknowledged[revision] {
		return nil
	}
	if len(events) == 0 {
		return fmt.Errorf("%w: %d, which no watch got", ErrNoWriter, revision)
	}
	// Deletes of the same key differ only in their start time. Choosing the oldest is always safe,
	// because it can explain any revision that a later one can.
	if record := events[0].Record; events[0].IsDelete && len(a.deletes[record.Key]) > 0 {
		index := a.deletes[record.Key][0]
		a.deletes[record.Key] = a.deletes[record.Key][1:]
		return a.assign(index, revision)
	}
	return fmt.Errorf("%w: %v", ErrNoWriter, events[0])
}

func (a *attribution) assign(index int, revision int64) error {
	call := a.calls[index]
	other, hasRevision := a.revisions[index]
	switch {
	case hasRevision && other != revision:
		return fmt.Errorf("%w: revisions %d and %d are both from %v",
			ErrAppliedTwice, min(other, revision), max(other, revision), call)
	case !hasRevision && call.Outcome != Unknown:
		return fmt.Errorf("%w: revision %d is from %v", ErrNotApplied, revision, call)
	}
	a.revisions[index] = revision
	return nil
}

// watchedChanges returns the events of each revision, taken from the first watch of all keys that
// received the revision.
func watchedChanges(h *History) changes {
	all := changes{}
	for _, watch := range h.Watches {
		if watch.Key != AllKeys {
			continue
		}
		for _, batch := range watch.Batches {
			for _, events := range byRevision(batch.Events) {
				if revision := events[0].revision(); all[revision] == nil {
					all[revision] = events
				}
			}
		}
	}
	return all
}

// replay applies the writes to the model in revision order, and returns the events that it
// produces.
func replay(h *History, revisions map[int]int64) changes {
	requests := map[int64]Request{}
	for index, revision := range revisions {
		requests[revision] = h.Calls[index].Request
	}
	all, state := changes{}, store{revision: h.First}
	for revision := h.First + 1; revision <= h.Last; revision++ {
		state, _, all[revision] = state.apply(requests[revision])
	}
	return all
}
