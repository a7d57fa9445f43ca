package main

import (
	"encoding/json"
	"fmt"
	"io"
	"time"

	"raft/compat/internal/cluster"
)

const configMaps = "/api/v1/namespaces/default/configmaps"

// writer continuously creates config maps while faults occur. It also runs one watch, which must
// survive the faults and see each acknowledged write exactly once.
type writer struct {
	api          *api
	watch        io.ReadCloser
	stop         chan struct{}
	stopped      chan struct{}
	seen         map[string]int
	watched      chan error
	acknowledged []string // the names of the config maps that were created
}

func startWriter(a *api) (*writer, error) {
	watch, err := a.open("GET", configMaps+"?watch=true", "")
	if err != nil {
		return nil, err
	}
	w := &writer{api: a, watch: watch, stop: make(chan struct{}), stopped: make(chan struct{}),
		seen: map[string]int{}, watched: make(chan error, 1)}
	go w.write()
	go func() { w.watched <- w.readUntil("last") }()
	return w, nil
}

func (w *writer) create(name string) error {
	err := w.api.call("POST", configMaps, fmt.Sprintf(`{"metadata": {"name": %q}}`, name), nil)
	if err == nil {
		w.acknowledged = append(w.acknowledged, name)
	}
	return err
}

func (w *writer) write() {
	defer close(w.stopped)
	for number := 0; ; number++ {
		// A write may fail while the member that the API server uses is down.
		w.create(fmt.Sprint("map-", number))
		select {
		case <-w.stop:
			return
		case <-time.After(50 * time.Millisecond):
		}
	}
}

func (w *writer) readUntil(name string) error {
	for events := json.NewDecoder(w.watch); w.seen[name] == 0; {
		var event struct {
			Type   string
			Object struct {
				Message  string
				Metadata struct{ Name string }
			}
		}
		if err := events.Decode(&event); err != nil {
			return fmt.Errorf("the watch has ended: %w", err)
		}
		if event.Type == "ERROR" {
			return fmt.Errorf("the watch has failed: %s", event.Object.Message)
		}
		w.seen[event.Object.Metadata.Name]++
	}
	return nil
}

func (w *writer) finish() error {
	close(w.stop)
	<-w.stopped
	if err := w.create("last"); err != nil {
		return err
	}
	defer w.watch.Close()
	time.AfterFunc(cluster.Timeout, func() { w.watch.Close() })
	if err := <-w.watched; err != nil {
		return err
	}
	for _, name := range w.acknowledged {
		if w.seen[name] != 1 {
			return fmt.Errorf("the watch has got %s %d times", name, w.seen[name])
		}
	}
	return nil
}
