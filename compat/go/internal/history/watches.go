package history

import (
	"fmt"
	"slices"
)

// checkWatch checks that a watch received its events in revision order. If `right` is not nil, it
// also checks that the watch received exactly those expected events, and that no revision was split
// across responses.
func checkWatch(h *History, watch Watch, right changes) error {
	reached := watch.From - 1
	for _, batch := range watch.Batches {
		for _, events := range byRevision(batch.Events) {
			revision := events[0].revision()
			if revision <= reached {
				return fmt.Errorf("%w: %v came after revision %d", ErrWatchOrder, events[0], reached)
			}
			if err := checkNothingMissed(watch, right, reached, min(revision-1, h.Last)); err != nil {
				return err
			}
			expected := watch.selectFrom(right[revision])
			if right != nil && revision <= h.Last && !slices.Equal(sortedByKey(events), expected) {
				return fmt.Errorf("%w: %v instead of %v", ErrWatchEvent, events, expected)
			}
			reached = revision
		}
		if err := checkNothingMissed(watch, right, reached, min(batch.Progress, h.Last)); err != nil {
			return fmt.Errorf("%w, before the progress notification for %d", err, batch.Progress)
		}
		reached = max(reached, batch.Progress)
	}
	if watch.IsWhole && reached < h.Last {
		return fmt.Errorf("%w: it ends at revision %d of %d", ErrWatchGap, reached, h.Last)
	}
	return nil
}

// checkNothingMissed checks that the revisions in (after, until] contain no event that the watch
// should have received.
func checkNothingMissed(watch Watch, right changes, after, until int64) error {
	for revision := after + 1; revision <= until; revision++ {
		if missed := watch.selectFrom(right[revision]); len(missed) > 0 {
			return fmt.Errorf("%w: %v", ErrWatchGap, missed[0])
		}
	}
	return nil
}

// selectFrom returns the events of the watched keys.
func (w Watch) selectFrom(events []Event) []Event {
	return slices.DeleteFunc(slices.Clone(events), func(e Event) bool {
		return w.Key != AllKeys && w.Key != e.Record.Key
	})
}

// byRevision splits events wherever the revision changes.
func byRevision(events []Event) (groups [][]Event) {
	for index, event := range events {
		if index == 0 || event.revision() != events[index-1].revision() {
			groups = append(groups, nil)
		}
		groups[len(groups)-1] = append(groups[len(groups)-1], event)
	}
	return groups
}
