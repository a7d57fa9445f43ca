package history

import (
	"cmp"
	"fmt"
	"slices"
)

// store is the sequential model of etcd's key-value store.
type store struct {
	revision int64
	records  [Keys]Record
}

// apply executes a request. It returns the new store, the response, and the events sorted by key.
func (s store) apply(request Request) (store, Response, []Event) {
	var records []Record
	var events []Event
	switch request.Kind {
	case Get:
		records = s.read(request.Key)
	case Put:
		records, events = s.read(request.Key), s.put(request.Key, request.Value)
	case Delete:
		records, events = s.read(request.Key), s.delete(request.Key)
	case Swap, Move:
		if s.records[request.Key].Modified != request.Expected {
			records = s.read(request.Key)
			break
		}
		events = s.put(request.Key, request.Value)
		if request.Kind == Move {
			events = append(events, s.delete(NextKey(request.Key))...)
		}
	case Fill:
		for key := range Keys {
			events = append(events, s.put(key, request.Value)...)
		}
	case Other:
		s.revision++
		return s, Response{Revision: s.revision, Changed: true}, nil
	}
	for _, event := range events {
		s.revision = event.revision()
		s.records[event.Record.Key] = event.Record
		if event.IsDelete {
			s.records[event.Record.Key] = Record{}
		}
	}
	return s, Response{s.revision, len(events) > 0, records}, sortedByKey(events)
}

func (s store) read(key int) (records []Record) {
	for _, record := range s.records {
		if record.Version != 0 && (key == AllKeys || key == record.Key) {
			records = append(records, record)
		}
	}
	return records
}

// put returns the event that a put would produce.
func (s store) put(key int, value string) []Event {
	previous, revision := s.records[key], s.revision+1
	return []Event{{Record{key, value, cmp.Or(previous.Created, revision), revision, previous.Version + 1}, previous, false}}
}

// delete returns the event that a delete would produce, or nil if the key does not exist.
func (s store) delete(key int) []Event {
	if s.records[key].Version == 0 {
		return nil
	}
	return []Event{{Record{Key: key, Modified: s.revision + 1}, s.records[key], true}}
}

func (s store) String() string {
	return fmt.Sprint("revision ", s.revision, " ", s.read(AllKeys))
}

func sortedByKey(events []Event) []Event {
	return slices.SortedFunc(slices.Values(events), func(a, b Event) int { return a.Record.Key - b.Record.Key })
}
