package history

import (
	"errors"
	"fmt"
	"io"

	"github.com/anishathalye/porcupine"
)

// The kinds of violation that a history can contain. An error from [Check] wraps one or more of
// them.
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

// Result is the result of checking a history.
type Result struct {
	// Err is nil if the history has no violations.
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
// Trying every possible outcome of every write whose outcome is unknown would take exponential
// time. Instead, Check uses the watch events to determine which revision each such write created,
// if any. For example, if a put of the unique value "3.17" timed out and a watch received that
// value at revision 42, then the put created revision 42.
//
// This does not hide bugs in watches. The calls must still be linearizable with these revisions,
// and each watch must receive exactly the events that the model produces for them.
func Check(h *History) Result {
	return check(h, stepsMax)
}

// Visualize writes Porcupine's HTML page, which shows the calls, the faults, and the longest
// linearizations.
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
	// The expected events are known only if a linearization was found.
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
