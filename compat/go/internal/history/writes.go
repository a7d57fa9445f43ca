package history

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
)

// reportsMax limits the violations that attribute reports, since the first ones tell the story.
const reportsMax = 10

// changes has the events of each revision, in the order of their keys.
type changes map[int64][]Event

// attribute finds the call that made each revision, and checks that no call made more than it may.
// It returns the revisions by the index of the call.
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
	deletes      map[int][]int  // for each key, the unknown deletes without a revision, oldest first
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

// explain finds the call that made these events.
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
	// Deletes of one key differ only in their start. The oldest one fits wherever another one does.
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

// watchedChanges returns each revision as the first watch of all keys got it.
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

// replay returns the events that the model makes of the writes, in the order of their revisions.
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
