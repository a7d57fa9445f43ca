// This file imitates the writes of kubelets: each renews its node's lease every 10 s, and pods change
// at a tenth of that rate.

package main

import (
	"context"
	cryptorand "crypto/rand"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os/signal"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	leasesPath = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
	podsPath   = "/api/v1/namespaces/default/pods"

	renewalInterval = 10 * time.Second
	microTime       = "2006-01-02T15:04:05.000000Z07:00"
)

// padding returns random text, which gives an object the size of a real one.
func padding(length int) string {
	bytes := make([]byte, length*3/4)
	cryptorand.Read(bytes)
	return base64.RawURLEncoding.EncodeToString(bytes)
}

func create(c *client) (figures, error) {
	post := func(path, format string, values ...any) {
		c.send(time.Now(), "POST", path, jsonType, fmt.Appendf(nil, format, values...), io.Discard)
	}
	inParallel(32, c.nodes, func(node int) {
		post("/api/v1/nodes", `{"metadata": {"name": "node-%d", "annotations": {"padding": %q}}}`, node, padding(4000))
		post(leasesPath, `{"metadata": {"name": "node-%d"}, "spec": {"holderIdentity": "node-%[1]d", "leaseDurationSeconds": 40}}`, node)
	})
	inParallel(32, c.pods, func(pod int) {
		post(podsPath, `{"metadata": {"name": "pod-%d", "annotations": {"padding": %q}},
			"spec": {"nodeName": "node-%d", "containers": [{"name": "web", "image": "web"}]}}`, pod, padding(6000), pod%c.nodes)
	})
	return figures{}, nil
}

func steady(c *client) (figures, error) {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	watch, err := watchLeases(c)
	if err != nil {
		return nil, err
	}
	var renewed atomic.Int64
	var group sync.WaitGroup
	begun, step := time.Now(), renewalInterval/time.Duration(c.nodes)
	for number, due := 0, begun; ctx.Err() == nil && due.Sub(begun).Seconds() < c.seconds; number, due = number+1, due.Add(step) {
		time.Sleep(time.Until(due))
		group.Go(func() {
			patch := fmt.Appendf(nil, `{"spec": {"renewTime": %q}}`, due.UTC().Format(microTime))
			if c.send(due, "PATCH", fmt.Sprint(leasesPath, "/node-", number%c.nodes), patchType, patch, io.Discard) {
				renewed.Add(1)
			}
		})
		if number%10 == 0 {
			group.Go(func() {
				patch := fmt.Appendf(nil, `{"status": {"message": %q}}`, padding(16))
				c.send(due, "PATCH", fmt.Sprint(podsPath, "/pod-", rand.N(c.pods), "/status"), patchType, patch, io.Discard)
			})
		}
	}
	group.Wait()
	return watch.finish(int(renewed.Load()))
}

// leaseWatch receives the renewals, as the node controller does. The delay of an event counts from the
// time at which its renewal was due.
type leaseWatch struct {
	lock   sync.Mutex
	delays []time.Duration
	err    error
}

func watchLeases(c *client) (*leaseWatch, error) {
	var first struct {
		Metadata struct{ ResourceVersion string }
	}
	body, err := c.open(c.http, "GET", leasesPath+"?limit=1", jsonType, jsonType, nil)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(json.NewDecoder(body).Decode(&first), body.Close()); err != nil {
		return nil, err
	}
	w := &leaseWatch{}
	go func() {
		var err error
		// The API server ends a watch that lags for a moment, and its clients then resume.
		for version := first.Metadata.ResourceVersion; err == nil; {
			version, err = w.follow(c, version)
		}
		w.lock.Lock()
		defer w.lock.Unlock()
		w.err = err
	}()
	return w, nil
}

// follow receives the events after `version` until the API server ends the watch, and returns the version
// of the last one.
func (w *leaseWatch) follow(c *client, version string) (string, error) {
	withoutTimeout := &http.Client{Transport: c.http.Transport}
	events, err := c.open(withoutTimeout, "GET", leasesPath+"?watch=1&resourceVersion="+version, jsonType, jsonType, nil)
	if err != nil {
		return version, err
	}
	defer events.Close()
	for decoder := json.NewDecoder(events); ; {
		var event struct {
			Type   string
			Object struct {
				Message  string
				Metadata struct{ ResourceVersion string }
				Spec     struct{ RenewTime time.Time }
			}
		}
		if err := decoder.Decode(&event); err == io.EOF {
			return version, nil
		} else if err != nil {
			return version, err
		}
		if event.Type == "ERROR" {
			return version, errors.New(event.Object.Message)
		}
		version = event.Object.Metadata.ResourceVersion
		w.lock.Lock()
		w.delays = append(w.delays, time.Since(event.Object.Spec.RenewTime))
		w.lock.Unlock()
	}
}

func (w *leaseWatch) state() ([]time.Duration, error) {
	w.lock.Lock()
	defer w.lock.Unlock()
	return slices.Clone(w.delays), w.err
}

// finish waits for the events of all `renewed` leases.
func (w *leaseWatch) finish(renewed int) (figures, error) {
	delays, err := w.state()
	inTime := len(delays)
	for begun := time.Now(); len(delays) < renewed; delays, err = w.state() {
		if err != nil || time.Since(begun) > timeout {
			return nil, fmt.Errorf("the watch has received %d of %d events: %v", len(delays), renewed, err)
		}
		time.Sleep(10 * time.Millisecond)
	}
	slices.Sort(delays)
	return figures{"delivered_percent": 100 * float64(inTime) / float64(max(renewed, 1)), "event_max_us": percentile(delays, 100)}, nil
}
