// This file checks that the calls of a history are linearizable, using Porcupine.

package history

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// stepsMax limits the length of the search, and thereby its memory, because Porcupine stores one
// bit per call for each step. A time limit would make the result depend on the machine's speed.
const stepsMax = 500_000

// state is the state of the search.
type state struct {
	store
	// reads counts the calls that changed nothing since the last change.
	reads int
}

// linearize searches for an order of the calls in which the model produces the recorded responses.
func linearize(h *History, revisions map[int]int64, stepsMax int) Result {
	all := operations(h, revisions)
	reads := countReads(all)
	result := Result{model: porcupine.Model{
		Init: func() any { return state{store: store{revision: h.First}} },
		Step: func(before, input, _ any) (bool, any) { return before.(state).step(input.(*Call), reads) },
		DescribeOperation: func(input, _ any) string {
			return fmt.Sprint(input.(*Call).Request, ": ", input.(*Call).Response)
		},
	}}
	limited := result.model
	limited.Step = func(before, input, output any) (bool, any) {
		fits, after := result.model.Step(before, input, output)
		if !fits || result.Steps == stepsMax {
			return false, before
		}
		result.Steps++
		return true, after
	}
	verdict, linearization := porcupine.CheckOperationsVerbose(limited, all, 0)
	if verdict != porcupine.Ok {
		rule := ErrNotLinearizable
		if result.Steps == stepsMax {
			rule = ErrUndecided
		}
		result.Err = fmt.Errorf("%w: the longest order ends before %v", rule, firstUnexplained(all, linearization))
	}
	linearization.AddAnnotations(annotations(h, revisions))
	result.linearization = linearization
	return result
}

// step applies a call to the model, and reports whether the recorded response matches the model's.
func (s state) step(call *Call, reads map[int64]int) (bool, state) {
	after, response, _ := s.apply(call.Request)
	fits := response.Revision == call.Response.Revision && response.Changed == call.Response.Changed &&
		(call.Outcome == Unknown || slices.Equal(response.Records, call.Response.Records))
	if !response.Changed {
		return fits, state{after, s.reads + 1}
	}
	// Allow a write only after all reads of the current revision, because those reads cannot be
	// ordered after it. Without this pruning, the search would discover the conflict only when such
	// a read returns, many steps later.
	return fits && s.reads >= reads[s.revision], state{after, 0}
}

// countReads returns, for each revision, the number of calls that observed it without changing
// anything. It omits stale reads, so that the search fails at the stale read itself rather than at
// the next write.
func countReads(all []porcupine.Operation) map[int64]int {
	response := func(operation porcupine.Operation) Response { return operation.Input.(*Call).Response }
	newestFirst := slices.SortedFunc(slices.Values(all), func(a, b porcupine.Operation) int {
		return cmp.Compare(response(b).Revision, response(a).Revision)
	})
	reads := map[int64]int{}
	// outdated is the earliest return time of any call with a higher revision. firstEnd is the
	// earliest return time of all calls visited so far.
	var outdated, firstEnd int64 = math.MaxInt64, math.MaxInt64
	for index, operation := range newestFirst {
		revision := response(operation).Revision
		if index > 0 && revision != response(newestFirst[index-1]).Revision {
			outdated = firstEnd
		}
		if !response(operation).Changed && operation.Call <= outdated {
			reads[revision]++
		}
		firstEnd = min(firstEnd, operation.Return)
	}
	return reads
}

// operations returns the calls that have a response or are known to have created a revision. All
// other calls had no effect.
func operations(h *History, revisions map[int]int64) (all []porcupine.Operation) {
	var end time.Duration
	lanes := 0
	for _, call := range h.Calls {
		end, lanes = max(end, call.End), max(lanes, call.Client+1)
	}
	for index, call := range h.Calls {
		operation := porcupine.Operation{ClientId: call.Client, Input: &call, Call: int64(call.Start), Return: int64(call.End)}
		if revision, found := revisions[index]; found && call.Outcome == Unknown {
			// The write may take effect after its client has moved on to other calls, so it needs
			// its own lane in the visualization.
			call.Response = Response{Revision: revision, Changed: true}
			operation.ClientId, operation.Return = lanes, int64(end)
			lanes++
		} else if call.Outcome != Done {
			continue
		}
		all = append(all, operation)
	}
	return all
}

// firstUnexplained returns the earliest-returning call that is not part of the longest
// linearization.
func firstUnexplained(all []porcupine.Operation, info porcupine.LinearizationInfo) *Call {
	explained := map[int]bool{}
	if orders := info.PartialLinearizations()[0]; len(orders) > 0 {
		for _, index := range slices.MaxFunc(orders, func(a, b []int) int { return len(a) - len(b) }) {
			explained[index] = true
		}
	}
	first := -1
	for index, operation := range all {
		if !explained[index] && (first < 0 || operation.Return < all[first].Return) {
			first = index
		}
	}
	return all[first].Input.(*Call)
}

// annotations returns the faults and the calls that had no effect, for display in the
// visualization.
func annotations(h *History, revisions map[int]int64) (all []porcupine.Annotation) {
	for _, fault := range h.Faults {
		all = append(all, porcupine.Annotation{
			Tag: "faults", Start: int64(fault.Start), End: int64(fault.End), Description: fault.What,
		})
	}
	for index, call := range h.Calls {
		if _, found := revisions[index]; !found && call.Outcome != Done {
			all = append(all, porcupine.Annotation{
				ClientId: call.Client, Start: int64(call.Start), End: int64(call.End),
				Description: fmt.Sprint(call.Request, ": ", call.Outcome), Details: call.Error,
			})
		}
	}
	return all
}
