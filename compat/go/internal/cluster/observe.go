// This file reads a member's state: its ID, metrics, resource usage and log.

package cluster

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// ClientMemory is the name of the metric for client memory usage, in bytes.
const ClientMemory = "raft_client_memory_bytes"

// Probe returns a client that connects only to this member. It is closed with the cluster.
func (m *Member) Probe() *clientv3.Client {
	return m.probe
}

// ID queries the member's ID.
func (m *Member) ID(ctx context.Context) (uint64, error) {
	response, err := m.probe.Get(ctx, "id", clientv3.WithSerializable())
	if err != nil {
		return 0, fmt.Errorf("asking %s for its id: %w", m.Name, err)
	}
	return response.Header.MemberId, nil
}

// Get fetches a path such as /readyz on a new connection, as a health probe does. Any status other
// than 200 is an error.
func (m *Member) Get(ctx context.Context, path string) (string, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, m.URL()+path, nil)
	if err != nil {
		return "", err
	}
	transport := http.Transport{TLSClientConfig: m.cluster.tls.Clone(), DisableKeepAlives: true}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return "", fmt.Errorf("%s of %s: %w", path, m.Name, err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s of %s: %s: %.200s", path, m.Name, response.Status, body)
	}
	return string(body), err
}

// Metric returns the value of a metric without labels, and whether the server has it. Only etcd may
// lack it, because a check would otherwise pass without having measured anything.
func (m *Member) Metric(ctx context.Context, name string) (value float64, found bool, err error) {
	text, err := m.Get(ctx, "/metrics")
	match := regexp.MustCompile(`(?m)^` + name + ` (\S+)$`).FindStringSubmatch(text)
	if err == nil && match == nil && !m.cluster.options.IsEtcd {
		err = fmt.Errorf("%s has no metric %s, which the check needs; if it was renamed, update the check", m.Name, name)
	}
	if err != nil || match == nil {
		return 0, false, err
	}
	value, err = strconv.ParseFloat(match[1], 64)
	return value, true, err
}

// PeakMemory returns the peak resident memory of the running server, in bytes.
func (m *Member) PeakMemory() (float64, error) {
	return m.memory("VmHWM")
}

// Memory returns the resident memory of the running server, in bytes.
func (m *Member) Memory() (float64, error) {
	return m.memory("VmRSS")
}

// Descriptors returns the number of open files and sockets of the running server. It leaves out one
// descriptor for each file of the store that still exists, because LSM compaction decides their number.
func (m *Member) Descriptors() (float64, error) {
	open, err := os.ReadDir(m.procPath("fd"))
	storeFiles := map[string]bool{}
	for _, entry := range open {
		// An error means that the server has just closed the descriptor. The path of a deleted file
		// ends in " (deleted)".
		path, _ := os.Readlink(m.procPath("fd") + "/" + entry.Name())
		if strings.HasSuffix(path, ".data") {
			storeFiles[path] = true
		}
	}
	return float64(len(open) - len(storeFiles)), err
}

// DataDir returns the path of the data directory.
func (m *Member) DataDir() string {
	return m.cluster.path(m.Name)
}

func (m *Member) memory(field string) (float64, error) {
	status, err := os.ReadFile(m.procPath("status"))
	match := regexp.MustCompile(field + `:\s*(\d+) kB`).FindSubmatch(status)
	if err != nil || match == nil {
		return 0, fmt.Errorf("%s has ended, see %s", m.Name, m.logPath())
	}
	kibibytes, err := strconv.ParseFloat(string(match[1]), 64)
	return kibibytes * 1024, err
}

// WrittenBytes returns how much the running server has written to disk.
func (m *Member) WrittenBytes() (bytes float64, err error) {
	counters, err := os.ReadFile(m.procPath("io"))
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut(string(counters), "\nwrite_bytes:")
	_, err = fmt.Sscan(rest, &bytes)
	return bytes, err
}

// CheckNoPanic returns an error if the server has logged a panic, even if it kept running.
func (m *Member) CheckNoPanic() error {
	log, err := os.ReadFile(m.logPath())
	if line := regexp.MustCompile(`(?m)^panic: .*|.*panicked.*`).Find(log); line != nil {
		return fmt.Errorf("%s has logged a panic: %.300s", m.Name, line)
	}
	return err
}

func (m *Member) procPath(name string) string {
	return fmt.Sprintf("/proc/%d/%s", m.server.command.Process.Pid, name)
}
