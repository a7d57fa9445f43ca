// Package history checks what etcd clients saw: each write was applied at most once, the calls
// are linearizable, and watches are ordered, complete and without duplicates.
package history

import (
	"fmt"
	"strings"
	"time"
)

// Keys is the number of keys. A key is a number from 0 to Keys-1.
const Keys = 4

// AllKeys stands for all keys in a get or in a watch.
const AllKeys = -1

// History is everything that the clients of one cluster saw. Times count from its beginning.
type History struct {
	// First is the revision of the empty store, before the first call.
	First int64
	// Last is the revision of the last call, which began after all others and changed all keys.
	Last    int64
	Calls   []Call
	Watches []Watch
	Leases  []Lease `json:",omitempty"`
	Faults  []Fault
}

// Call is one call of the client library, with all attempts that the library made.
type Call struct {
	Client     int
	Start, End time.Duration
	Request    Request
	Outcome    Outcome
	Response   Response `json:",omitzero"`
	Error      string   `json:",omitempty"`
	Reason     string   `json:",omitempty"` // the server's explanation of the error
}

// Outcome is what a client may conclude from the end of a call.
type Outcome string

const (
	Done       Outcome = "done"        // it took effect once, and there is a response
	NotApplied Outcome = "not applied" // it never takes effect
	Unknown    Outcome = "unknown"     // it takes effect at most once, at any time after its start
)

// Kind is the method that a request calls.
type Kind string

const (
	Get    Kind = "get"    // reads Key, which may be AllKeys
	Put    Kind = "put"    // sets Key to Value
	Delete Kind = "delete" // deletes Key
	Swap   Kind = "swap"   // if Key has the mod revision Expected, sets it to Value; else reads it
	Move   Kind = "move"   // as Swap, but also deletes the next key in the same revision
	Fill   Kind = "fill"   // sets all keys to Value
	Other  Kind = "other"  // makes a revision that changes none of these keys
)

// Request is the input of a call. No two requests have the same value.
type Request struct {
	Kind     Kind
	Key      int
	Value    string `json:",omitempty"`
	Expected int64  `json:",omitempty"`
}

// Response is the output of a call.
type Response struct {
	Revision int64
	// Changed is true if the response says that the call has changed a key.
	Changed bool
	// Records has the keys that the call read, or that a put or a delete replaced.
	Records []Record `json:",omitempty"`
}

// Record is the state of a key. Version is 0 if the key does not exist.
type Record struct {
	Key                        int
	Value                      string `json:",omitempty"`
	Created, Modified, Version int64
}

// Event is a change of a key. After a delete, Record has only the key and the mod revision.
type Event struct {
	Record   Record
	Previous Record `json:",omitzero"`
	IsDelete bool   `json:",omitempty"`
}

// Watch is one watch of the client library, which resumes it after a lost connection.
type Watch struct {
	Name string
	Key  int   // may be AllKeys
	From int64 // first revision that the watch asked for
	// IsWhole is true if the watch stayed open to the end, so that it must reach History.Last.
	IsWhole bool
	Batches []Batch
}

// Batch is one response of a watch: events, or else a progress notification.
type Batch struct {
	At     time.Duration
	Events []Event `json:",omitempty"`
	// Progress is the revision up to which the server says that it has sent all events.
	Progress int64 `json:",omitempty"`
}

// Fault is a fault that was injected. It is only there for people.
type Fault struct {
	Start, End time.Duration
	What       string
}

// NextKey returns the key that a move deletes.
func NextKey(key int) int {
	return (key + 1) % Keys
}

func (c Call) String() string {
	result := string(c.Outcome) + ": " + c.Error
	if c.Outcome == Done {
		result = c.Response.String()
	}
	return fmt.Sprintf("%v of client %d, %.3f s to %.3f s (%s)",
		c.Request, c.Client, c.Start.Seconds(), c.End.Seconds(), result)
}

func (r Request) String() string {
	if r.Kind == Other {
		return "change of another key"
	}
	text := fmt.Sprint(r.Kind, " ", keyName(r.Key))
	if r.Value != "" {
		text += "=" + r.Value
	}
	if r.Kind == Swap || r.Kind == Move {
		text += fmt.Sprint(" if modified at ", r.Expected)
	}
	return text
}

func (r Response) String() string {
	parts := []string{fmt.Sprint("no change, revision ", r.Revision)}
	if r.Changed {
		parts[0] = fmt.Sprint("made revision ", r.Revision)
	}
	for _, record := range r.Records {
		parts = append(parts, "saw "+record.String())
	}
	return strings.Join(parts, ", ")
}

func (r Record) String() string {
	if r.Version == 0 {
		return "no " + keyName(r.Key)
	}
	return fmt.Sprintf("%s=%s [created %d, modified %d, version %d]",
		keyName(r.Key), r.Value, r.Created, r.Modified, r.Version)
}

func (e Event) String() string {
	text := fmt.Sprintf("revision %d: %v", e.revision(), e.Record)
	if e.Previous.Version != 0 {
		text += fmt.Sprint(", before ", e.Previous)
	}
	return text
}

func (e Event) revision() int64 {
	return e.Record.Modified
}

func keyName(key int) string {
	if key == AllKeys {
		return "*"
	}
	return fmt.Sprint("k", key)
}
