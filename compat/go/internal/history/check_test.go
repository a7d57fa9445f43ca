package history

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"
)

var rules = []error{
	ErrAppliedTwice, ErrNotApplied, ErrNoWriter, ErrNotLinearizable, ErrUndecided,
	ErrWatchOrder, ErrWatchGap, ErrWatchEvent, ErrLeaseEarly, ErrLeaseBack, ErrLeaseEndless,
}

// The indexes of the calls in the history that sample returns.
const (
	firstPut = iota
	secondPut
	get
	failedSwap
	move
	deletion
	fill
)

// sample returns a correct history in which no calls overlap. It is written by hand, so that it
// also tests the model.
func sample() *History {
	a, b, c := Record{1, "a", 2, 2, 1}, Record{1, "b", 2, 3, 2}, Record{0, "c", 4, 4, 1}
	h := &History{First: 1, Last: 6}
	add := func(request Request, revision int64, changed bool, records ...Record) {
		start := time.Duration(len(h.Calls)) * 10 * time.Second
		h.Calls = append(h.Calls, Call{
			Start: start, End: start + time.Second, Request: request, Outcome: Done,
			Response: Response{revision, changed, records},
		})
	}
	add(Request{Put, 1, "a", 0}, 2, true)
	add(Request{Put, 1, "b", 0}, 3, true, a)
	add(Request{Get, AllKeys, "", 0}, 3, false, b)
	add(Request{Swap, 1, "lost", 2}, 3, false, b)
	add(Request{Move, 0, "c", 0}, 4, true)
	add(Request{Delete, 0, "", 0}, 5, true, c)
	add(Request{Fill, AllKeys, "z", 0}, 6, true)
	last := func(key int) Event { return Event{Record: Record{key, "z", 6, 6, 1}} }
	batches := func() []Batch {
		return []Batch{
			{Events: []Event{{Record: a}}},
			{Events: []Event{{Record: b, Previous: a}}},
			{Events: []Event{{Record{Key: 1, Modified: 4}, b, true}, {Record: c}}},
			{Events: []Event{{Record{Key: 0, Modified: 5}, c, true}}},
			{Events: []Event{last(0), last(1), last(2), last(3)}},
		}
	}
	h.Watches = []Watch{
		{"first", AllKeys, 2, true, batches()},
		{"second", AllKeys, 2, true, batches()},
		{"one key", 0, 5, true, []Batch{{Progress: 4}, batches()[3], {Events: []Event{last(0)}}}},
	}
	return h
}

func fail(h *History, index int, outcome Outcome) {
	h.Calls[index].Outcome, h.Calls[index].Response = outcome, Response{}
}

// addFailed adds a call that has no response, and is concurrent with the call at the index
// `beside`.
func addFailed(h *History, beside int, request Request, outcome Outcome) {
	h.Calls = append(h.Calls, Call{Client: 1, Start: h.Calls[beside].Start, End: h.Calls[beside].End, Request: request, Outcome: outcome})
}

// writeFirstValueTwice changes the history so that revision 3 repeats the first put.
func writeFirstValueTwice(h *History) {
	for _, watch := range h.Watches[:2] {
		watch.Batches[1].Events[0].Record.Value = "a"
	}
	h.Calls = slices.Delete(h.Calls, secondPut, move)
}

func TestRightHistoriesPass(t *testing.T) {
	for name, change := range map[string]func(*History){
		"no errors":                  func(*History) {},
		"an unknown put was applied": func(h *History) { fail(h, secondPut, Unknown) },
		"all writes are unknown": func(h *History) {
			for _, index := range []int{firstPut, secondPut, failedSwap, move, deletion} {
				fail(h, index, Unknown)
			}
		},
		"an unknown put was not applied": func(h *History) { addFailed(h, get, Request{Put, 1, "x", 0}, Unknown) },
		"a refused put was not applied":  func(h *History) { addFailed(h, get, Request{Put, 1, "x", 0}, NotApplied) },
		"an unknown delete was applied long after its end": func(h *History) {
			fail(h, deletion, NotApplied)
			addFailed(h, firstPut, Request{Kind: Delete}, Unknown)
		},
		"only the older one of two unknown deletes fits": func(h *History) {
			addFailed(h, deletion, Request{Kind: Delete}, Unknown)
			fail(h, deletion, Unknown)
			h.Calls[deletion].Start, h.Calls[deletion].End = time.Hour, time.Hour
		},
		"an unknown put was applied after the last call": func(h *History) {
			addFailed(h, get, Request{Put, 1, "x", 0}, Unknown)
			h.Watches[0].Batches = append(h.Watches[0].Batches, Batch{Events: []Event{{Record: Record{1, "x", 6, 7, 2}}}})
		},
		"a slow get has an old revision": func(h *History) { h.Calls[get].End = time.Hour },
		"a short watch ends early": func(h *History) {
			h.Watches[1].IsWhole, h.Watches[1].Batches = false, h.Watches[1].Batches[:2]
		},
	} {
		t.Run(name, func(t *testing.T) {
			h := sample()
			change(h)
			expectRules(t, Check(h))
		})
	}
}

type badCase struct {
	name   string
	change func(*History)
	broken []error
}

func expectBad(t *testing.T, cases []badCase) {
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			h := sample()
			c.change(h)
			expectRules(t, Check(h), c.broken...)
		})
	}
}

func TestWritesAreAppliedAtMostOnce(t *testing.T) {
	expectBad(t, []badCase{
		{"an acknowledged put was applied twice", writeFirstValueTwice, []error{ErrAppliedTwice, ErrNotLinearizable}},
		{"an unknown put was applied twice", func(h *History) {
			writeFirstValueTwice(h)
			fail(h, firstPut, Unknown)
		}, []error{ErrAppliedTwice, ErrNotLinearizable}},
		{"a refused put was applied", func(h *History) { fail(h, secondPut, NotApplied) }, []error{ErrNotApplied, ErrNotLinearizable}},
		{"a refused delete was applied", func(h *History) { fail(h, deletion, NotApplied) }, []error{ErrNoWriter, ErrNotLinearizable}},
		{"a repeated transaction reports that its comparison failed", func(h *History) {
			h.Calls[move].Response = Response{4, false, []Record{{0, "c", 4, 4, 1}}}
		}, []error{ErrNotApplied, ErrNotLinearizable}},
		{"a repeated delete reports that it found no key", func(h *History) {
			h.Calls[deletion].Response = Response{Revision: 5}
		}, []error{ErrNoWriter, ErrNotLinearizable}},
		{"nobody wrote a value", func(h *History) { h.Calls = h.Calls[1:] }, []error{ErrNoWriter, ErrNotLinearizable}},
		{"all watches miss an unknown put", func(h *History) {
			fail(h, firstPut, Unknown)
			h.Watches[0].Batches, h.Watches[1].Batches = h.Watches[0].Batches[1:], h.Watches[1].Batches[1:]
		}, []error{ErrNoWriter, ErrNotLinearizable}},
	})
}

func TestCallsAreLinearizable(t *testing.T) {
	broken := []error{ErrNotLinearizable}
	expectBad(t, []badCase{
		{"a stale read", func(h *History) { h.Calls[get].Response = Response{2, false, []Record{{1, "a", 2, 2, 1}}} }, broken},
		{"a read from the future", func(h *History) { h.Calls[get].Response = Response{4, false, []Record{{0, "c", 4, 4, 1}}} }, broken},
		{"a lost key", func(h *History) { h.Calls[get].Response.Records = nil }, broken},
		{"a wrong version", func(h *History) { h.Calls[get].Response.Records[0].Version = 3 }, broken},
		{"a wrong create revision", func(h *History) { h.Calls[get].Response.Records[0].Created = 3 }, broken},
		{"a wrong revision in the header", func(h *History) { h.Calls[get].Response.Revision = 2 }, broken},
		{"a wrong previous value", func(h *History) { h.Calls[secondPut].Response.Records = nil }, broken},
		{"a right comparison failed", func(h *History) { h.Calls[failedSwap].Request.Expected = 3 }, broken},
		{"a wrong comparison succeeded", func(h *History) { h.Calls[move].Request.Expected = 3 }, broken},
		{"an unknown transaction succeeded with a wrong comparison", func(h *History) {
			fail(h, move, Unknown)
			h.Calls[move].Request.Expected = 3
		}, broken},
		{"an acknowledged put was lost, and its revision used again", func(h *History) {
			lost := h.Calls[secondPut]
			lost.Request.Value = "x"
			h.Calls = append(h.Calls, lost)
		}, broken},
		{"an unknown put was applied before its start", func(h *History) {
			fail(h, secondPut, Unknown)
			h.Calls[secondPut].Start, h.Calls[secondPut].End = time.Hour, time.Hour
		}, broken},
	})
}

func TestWatchesGetEachEventOnceAndInOrder(t *testing.T) {
	// with makes the second watch receive only the batches with these indexes, in this order.
	with := func(indexes ...int) func(*History) {
		return func(h *History) {
			h.Watches[1].Batches = nil
			for _, index := range indexes {
				h.Watches[1].Batches = append(h.Watches[1].Batches, h.Watches[0].Batches[index])
			}
		}
	}
	order, gap, wrong := []error{ErrWatchOrder}, []error{ErrWatchGap}, []error{ErrWatchEvent}
	expectBad(t, []badCase{
		{"a duplicate", with(0, 1, 1, 2, 3, 4), order},
		{"an old event", with(0, 1, 2, 0, 3, 4), order},
		{"two events change places", with(0, 2, 1, 3, 4), gap},
		{"no beginning", with(1, 2, 3, 4), gap},
		{"a gap", with(0, 1, 3, 4), gap},
		{"no end", with(0, 1, 2, 3), gap},
		{"no events", with(), gap},
		{"an event before the start", func(h *History) { h.Watches[1].From = 3 }, order},
		{"progress overtakes an event", func(h *History) { h.Watches[2].Batches[0].Progress = 5 }, gap},
		{"a duplicate in one response", func(h *History) {
			batch := &h.Watches[1].Batches[0]
			batch.Events = append(batch.Events, batch.Events[0])
		}, wrong},
		{"a transaction in two responses", func(h *History) {
			events := h.Watches[1].Batches[2].Events
			h.Watches[1].Batches = slices.Replace(h.Watches[1].Batches, 2, 3, Batch{Events: events[:1]}, Batch{Events: events[1:]})
		}, wrong},
		{"an event of another key", func(h *History) { h.Watches[2].Batches[2] = h.Watches[0].Batches[4] }, wrong},
		{"a delete as a put", func(h *History) { h.Watches[1].Batches[3].Events[0].IsDelete = false }, wrong},
		{"all watches have the same wrong previous value", func(h *History) {
			h.Watches[0].Batches[1].Events[0].Previous.Value = "x"
			h.Watches[1].Batches[1].Events[0].Previous.Value = "x"
		}, wrong},
	})
}

func TestASearchThatGivesUpFails(t *testing.T) {
	expectRules(t, check(sample(), 3), ErrUndecided)
}

func TestTheReportNamesAStaleRead(t *testing.T) {
	h := sample()
	h.Calls[get].Start, h.Calls[get].End = 55*time.Second, 56*time.Second
	h.Faults = []Fault{{0, time.Second, "pause n1"}}
	result := Check(h)
	if !strings.Contains(fmt.Sprint(result.Err), h.Calls[get].String()) {
		t.Errorf("the error does not name the get: %v", result.Err)
	}
	var page strings.Builder
	if err := result.Visualize(&page); err != nil || !strings.Contains(page.String(), "pause n1") {
		t.Errorf("the page does not show the fault: %v", err)
	}
}

// The calls overlap much more than in a real round, and a tenth of them have an unknown outcome.
func TestALongHistoryTakesOneStepForEachCall(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	h, model := &History{First: 1}, store{revision: 1}
	watch := Watch{Key: AllKeys, From: 2, IsWhole: true}
	for number := range 10_000 {
		request := Request{Kind: []Kind{Get, Put, Delete, Swap, Move}[random.IntN(5)], Key: random.IntN(Keys)}
		if request.Kind != Get && request.Kind != Delete {
			request.Value, request.Expected = fmt.Sprint(number), model.records[request.Key].Modified*random.Int64N(2)
		}
		at := time.Duration(number)
		call := Call{Start: at - time.Duration(random.IntN(50)), End: at + time.Duration(random.IntN(50)), Request: request, Outcome: Done}
		var events []Event
		if model, call.Response, events = model.apply(request); random.IntN(10) == 0 {
			call.Outcome, call.Response, call.End = Unknown, Response{}, call.Start
		}
		h.Calls, h.Last = append(h.Calls, call), model.revision
		watch.Batches = append(watch.Batches, Batch{Events: events})
	}
	h.Watches = []Watch{watch}
	expectRules(t, check(h, len(h.Calls)))
}

// expectRules checks that a history breaks exactly these rules.
func expectRules(t *testing.T, result Result, broken ...error) {
	t.Helper()
	for _, rule := range rules {
		if errors.Is(result.Err, rule) != slices.Contains(broken, rule) {
			t.Fatalf("expected %q, got: %v", broken, result.Err)
		}
	}
}
