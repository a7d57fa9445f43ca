// Kubeload generates load on a real kube-apiserver, and prints the results as one line of JSON. It is
// used by bench/etcd and bench/kubernetes.
package main

import (
	"bytes"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const timeout = time.Minute

const (
	jsonType     = "application/json"
	patchType    = "application/merge-patch+json"
	protobufType = "application/vnd.kubernetes.protobuf"
)

type options struct {
	server, token, work               string
	nodes, pods, objects, objectBytes int
	seconds                           float64
}

// figures are the results of a workload, by name.
type figures map[string]any

func main() {
	var o options
	flag.StringVar(&o.server, "server", "https://127.0.0.1:6443", "URL of the API server")
	flag.StringVar(&o.token, "token", "", "bearer token of an administrator")
	flag.StringVar(&o.work, "work", "steady", "create (nodes and pods), steady (their updates), fill (ConfigMaps) or list (them)")
	flag.IntVar(&o.nodes, "nodes", 5000, "number of nodes")
	flag.IntVar(&o.pods, "pods", 30000, "number of pods")
	flag.IntVar(&o.objects, "objects", 1000, "number of ConfigMaps")
	flag.IntVar(&o.objectBytes, "object-bytes", 200_000, "size of each ConfigMap")
	flag.Float64Var(&o.seconds, "seconds", 30, "duration of the steady load, which also ends at SIGTERM")
	flag.Parse()
	if err := run(o); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run(o options) error {
	work := map[string]func(*client) (figures, error){"create": create, "steady": steady, "fill": fill, "list": list}[o.work]
	if work == nil || o.nodes < 1 || o.pods < 1 {
		return fmt.Errorf("a load needs a known work, nodes and pods; see --help")
	}
	// The API server has made up its own certificate.
	transport := &http.Transport{ForceAttemptHTTP2: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	c := &client{options: o, http: &http.Client{Transport: transport, Timeout: timeout}}
	begun := time.Now()
	found, err := work(c)
	if err != nil {
		return err
	}
	slices.Sort(c.latencies)
	found["requests"], found["total_s"] = len(c.latencies), time.Since(begun).Seconds()
	for name, percent := range map[string]float64{"p50_us": 50, "p99_us": 99, "p999_us": 99.9, "max_us": 100} {
		found[name] = percentile(c.latencies, percent)
	}
	if c.errors > 0 {
		found["errors"], found["first_error"] = c.errors, c.firstError
	}
	return json.NewEncoder(os.Stdout).Encode(found)
}

func percentile(sorted []time.Duration, percent float64) int64 {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[min(len(sorted)-1, int(float64(len(sorted))*percent/100))].Microseconds()
}

// client sends requests, and records their latencies and errors.
type client struct {
	options
	http       *http.Client
	lock       sync.Mutex
	latencies  []time.Duration
	errors     int
	firstError string
}

// open returns the body of a successful response.
func (c *client) open(with *http.Client, method, path, accept, contentType string, body []byte) (io.ReadCloser, error) {
	request, err := http.NewRequest(method, c.server+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header = http.Header{
		"Authorization": {"Bearer " + c.token}, "Accept": {accept}, "Accept-Encoding": {"identity"}, "Content-Type": {contentType},
	}
	response, err := with.Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode >= 300 {
		defer response.Body.Close()
		text, err := io.ReadAll(io.LimitReader(response.Body, 300))
		return nil, fmt.Errorf("%s %s: %s %q, %v", method, path, response.Status, text, err)
	}
	return response.Body, nil
}

// send sends a request that was due at `due`, and writes the response to `to`. It reports whether the
// request has succeeded.
func (c *client) send(due time.Time, method, path, contentType string, body []byte, to io.Writer) bool {
	response, err := c.open(c.http, method, path, protobufType, contentType, body)
	if err == nil {
		_, err = io.Copy(to, response)
		response.Close()
	}
	latency := time.Since(due)
	c.lock.Lock()
	defer c.lock.Unlock()
	if err != nil {
		if c.errors++; c.errors == 1 {
			c.firstError = err.Error()
		}
	}
	c.latencies = append(c.latencies, latency)
	return err == nil
}

// inParallel calls `do` for the numbers from 0 to count-1, from a fixed number of goroutines.
func inParallel(callers, count int, do func(number int)) {
	var taken atomic.Int64
	var group sync.WaitGroup
	for range callers {
		group.Go(func() {
			for number := int(taken.Add(1)) - 1; number < count; number = int(taken.Add(1)) - 1 {
				do(number)
			}
		})
	}
	group.Wait()
}
