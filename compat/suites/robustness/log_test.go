package robustness

import (
	"fmt"
	"slices"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

type call struct {
	request  model.EtcdRequest
	response model.MaybeEtcdResponse
}

// reconstructLog returns the requests that the servers applied, in order. etcd's own tests read
// this list from etcd's WAL, but this function derives it from the responses. Each revision belongs
// to the request whose response contains that revision. If the response was lost, the revision
// belongs to the request that explains its watch events.
func reconstructLog(reports []report.ClientReport) (log []model.EtcdRequest, err error) {
	var all, lostCompactions []model.EtcdRequest
	var writes []call
	for _, client := range reports {
		for _, operation := range client.KeyValue {
			c := call{operation.Input.(model.EtcdRequest), operation.Output.(model.MaybeEtcdResponse)}
			all = append(all, c.request)
			switch c.request.Type {
			case model.LeaseGrant:
				log = append(log, c.request)
			case model.Txn, model.LeaseRevoke:
				writes = append(writes, c)
			case model.Compact:
				if c.isLost() {
					lostCompactions = append(lostCompactions, c.request)
				}
			}
		}
	}
	// Try the most reliable evidence first. A revocation ranks below a transaction, because its
	// response does not say whether it changed anything.
	slices.SortStableFunc(writes, func(a, b call) int { return a.doubt() - b.doubt() })

	// Start from an empty state that already knows the names of all keys.
	state, err := model.NewReplay(all).StateForRevision(1)
	if err != nil {
		return nil, err
	}
	for _, grant := range log {
		state, _ = state.Step(grant)
	}
	events := eventsByRevision(reports)
	for last := report.OperationsMaxRevision(reports); state.Revision < last; {
		next := state.Revision + 1
		index := slices.IndexFunc(writes, func(c call) bool { return c.follows(state, events[next]) })
		if index < 0 {
			return nil, fmt.Errorf("no request explains revision %d, whose events are %+v", next, events[next])
		}
		log = append(log, writes[index].request)
		state, _ = state.Step(writes[index].request)
		writes = slices.Delete(writes, index, index+1)
	}
	// Include compactions whose response was lost, because the validation assumes that any request
	// missing from the log had no effect.
	return append(log, lostCompactions...), nil
}

func (c call) isLost() bool { return c.response.Error != "" }

func (c call) doubt() int {
	switch {
	case c.isLost():
		return 2
	case c.request.Type == model.LeaseRevoke:
		return 1
	}
	return 0
}

// follows reports whether this call created the revision that follows the given state.
func (c call) follows(state model.EtcdState, events []model.WatchEvent) bool {
	if !c.isLost() && c.response.Revision != state.Revision+1 {
		return false
	}
	next, response := state.Step(c.request)
	if next.Revision == state.Revision {
		return false
	}
	if c.doubt() == 0 {
		return model.Match(response, c.response)
	}
	for _, event := range events {
		value, exists := next.GetValue(event.Key)
		if exists != (event.Type == model.PutOperation) || exists && value.Value != event.Value {
			return false
		}
	}
	return len(events) > 0 || !c.isLost()
}

func eventsByRevision(reports []report.ClientReport) map[int64][]model.WatchEvent {
	events := map[int64][]model.WatchEvent{}
	for _, client := range reports {
		for _, watch := range client.Watch {
			for _, response := range watch.Responses {
				for _, event := range response.Events {
					events[event.Revision] = append(events[event.Revision], event)
				}
			}
		}
	}
	return events
}
