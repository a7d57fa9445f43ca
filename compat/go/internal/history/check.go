package history

import (
	"errors"
	"fmt"
	"io"

	"github.com/anishathalye/porcupine"
)

// The rules that a history can break. Each error of [Check] wraps one of them or more.
var (
	ErrAppliedTwice    = errors.New("a write was applied more than once")
	ErrNotApplied      = errors.New("a write was applied, but its client was told otherwise")
	ErrNoWriter        = errors.New("no call explains a revision")
	ErrNotLinearizable = errors.New("the calls are not linearizable")
	ErrUndecided       = errors.New("the search for a linearization gave up")
	ErrWatchOrder      = errors.New("a watch repeated an event, or got it out of order")
	ErrWatchGap        = errors.New("a watch missed an event")
	ErrWatchEvent      = errors.New("a watch got wrong events")
	ErrLeaseEarly      = errors.New("a lease ended early")
	ErrLeaseBack       = errors.New("a lease came back after its end")
	ErrLeaseEndless    = errors.New("a lease or its key did not end")
)

// Result is the verdict on a history.
type Result struct {
	// Err is nil if the history keeps all rules.
	Err error
	// UnknownApplied is the number of writes with an unknown outcome that took effect.
	UnknownApplied int
	// Steps is the number of steps that the search for a linearization took.
	Steps int

	model         porcupine.Model
	linearization porcupine.LinearizationInfo
}

// Check checks a history against all rules.
//
// A search through all outcomes of all unknown writes would take exponential time. So the watches
// say which revision each of these writes made, if any. That hides no fault of a watch: the calls
// must be linearizable with these revisions, and each watch must get exactly the events that the
// model makes of them.
func Check(h *History) Result {
	return check(h, stepsMax)
}

// Visualize writes Porcupine's page with the calls, the faults, and the longest linearizations.
func (r Result) Visualize(page io.Writer) error {
	return porcupine.Visualize(r.model, r.linearization, page)
}

func check(h *History, stepsMax int) Result {
	revisions, writesErr := attribute(h)
	result := linearize(h, revisions, stepsMax)
	for index := range revisions {
		if h.Calls[index].Outcome == Unknown {
			result.UnknownApplied++
		}
	}
	result.Err = errors.Join(writesErr, result.Err)
	// Without a linearization, the right events are not known.
	var events changes
	if result.Err == nil {
		events = replay(h, revisions)
	}
	for _, watch := range h.Watches {
		if err := checkWatch(h, watch, events); err != nil {
			result.Err = errors.Join(result.Err, fmt.Errorf("%s: %w", watch.Name, err))
		}
	}
	result.Err = errors.Join(result.Err, checkLeases(h.Leases))
	return result
}
