// Package history checks a record of what etcd clients observed. Each write must be applied at most
// once, the calls must be linearizable, and each watch must receive every event once and in order.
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

// History is everything that the clients of one cluster observed. Times are relative to the start
// of the recording.
type History struct {
	// First is the revision of the empty store, before the first call.
	First int64
	// Last is the revision of the final call, which starts after all other calls and writes all
	// keys.
	Last    int64
	Calls   []Call
	Watches []Watch
	Leases  []Lease `json:",omitempty"`
	Faults  []Fault
}

// Call is one call to the client library, including any retries that the library made.
type Call struct {
	Client     int
	Start, End time.Duration
	Request    Request
	Outcome    Outcome
	Response   Response `json:",omitzero"`
	Error      string   `json:",omitempty"`
	Reason     string   `json:",omitempty"` // the server's explanation of the error
}

// Outcome is what a client can conclude about a call's effect once the call has returned.
type Outcome string

const (
	Done       Outcome = "done"        // the call took effect once, and has a response
	NotApplied Outcome = "not applied" // the call never takes effect
	Unknown    Outcome = "unknown"     // the call takes effect at most once, at any time after its start
)

// Kind is the method that a request calls.
type Kind string

const (
	Get    Kind = "get"    // reads Key, which may be AllKeys
	Put    Kind = "put"    // sets Key to Value
	Delete Kind = "delete" // deletes Key
	Swap   Kind = "swap"   // sets Key to Value if its mod revision is Expected, and otherwise reads it
	Move   Kind = "move"   // like Swap, but also deletes the next key in the same revision
	Fill   Kind = "fill"   // sets all keys to Value
	Other  Kind = "other"  // creates a revision that changes none of the modeled keys
)

// Request is the input of a call. Each request that writes a value uses a unique one, so a value
// identifies its request.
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
	// Records contains the keys that the call read, or the previous records that a put or delete
	// replaced.
	Records []Record `json:",omitempty"`
}

// Record is the state of a key. Version is 0 if the key does not exist.
type Record struct {
	Key                        int
	Value                      string `json:",omitempty"`
	Created, Modified, Version int64
}

// Event is a change to a key. For a delete, Record contains only the key and the mod revision.
type Event struct {
	Record   Record
	Previous Record `json:",omitzero"`
	IsDelete bool   `json:",omitempty"`
}

// Watch is one watch in the client library, which resumes the watch after a lost connection.
type Watch struct {
	Name string
	Key  int   // may be AllKeys
	From int64 // first revision that the watch asked for
	// IsWhole is true if the watch stayed open until the end of the history. Such a watch must
	// reach History.Last.
	IsWhole bool
	Batches []Batch
}

// Batch is one watch response, which contains either events or a progress notification.
type Batch struct {
	At     time.Duration
	Events []Event `json:",omitempty"`
	// Progress is the revision up to which the server says that it has sent all events.
	Progress int64 `json:",omitempty"`
}

// Fault records an injected fault. It is only used in reports, and does not affect the checks.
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
