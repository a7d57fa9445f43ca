package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"raft/compat/internal/cluster"
)

// cutover holds the state of the cutover scenario, which migrates a running control plane from etcd
// to a Raftwright standby.
type cutover struct {
	*controlPlane
	cachesBuilt int
	writer      *writer
	before      pb.RangeResponse // all keys of etcd, shortly before the cutover
	leases      map[int64]lease  // the leases of the Events among those keys
	revision    int              // the last revision of etcd
}

type lease struct {
	TTL        int
	GrantedTTL int `json:"granted-ttl"`
	Keys       [][]byte
}

func cutoverSteps(c *controlPlane) []step {
	c.hasLeaderElection = true
	t, etcd := &cutover{controlPlane: c, leases: map[int64]lease{}}, c.reference("etcd")
	return []step{
		{"kubeadm starts the control plane on etcd", func() error { return c.create(etcd) }},
		{"kubeadm adds the second member", func() error { return c.join(c.nodes[1], etcd) }},
		{"kubeadm adds the third member", func() error { return c.join(c.nodes[2], etcd) }},
		{"pods are created and scheduled", c.addPod},
		{"a client starts to write and to watch", t.startWriter},
		{"etcd keeps only the history that the watch caches need", t.compact},
		{"a standby starts on the same nodes, with etcd's flags, and follows", t.startStandby},
		{"pods are scheduled meanwhile", c.addPod},
		{"etcdctl reads all keys, and the leases of Events", t.readEtcd},
		{"one command takes over", t.run},
		{"the probes of etcd's pods succeed again", t.waitForAllProbes},
		{"the controllers, which were never restarted, create and schedule a pod", c.addPod},
		{"they give a new namespace its service account", c.addNamespace},
		{"each watch cache goes on, and none was rebuilt", t.checkCaches},
		{"one watch has got each acknowledged write once", t.finishWriter},
		{"keys and resourceVersions are equal", t.checkKeys},
		{"Events have kept their leases", t.checkLeases},
		{"raft top names the API server, and agrees with etcdctl on the keys", t.checkTop},
		{"the API server is ready", func() error {
			return c.waitFor("the API server", func() error { return c.api.call("GET", "/readyz", "", nil) })
		}},
	}
}

func (t *cutover) startWriter() (err error) {
	if t.cachesBuilt, err = t.api.cachesBuilt(); err == nil {
		t.writer, err = startWriter(t.api)
	}
	return err
}

// compact compacts etcd's history now, which the API server would only do after ten minutes.
func (t *cutover) compact() error {
	_, revision, err := t.api.oldestCache()
	if err != nil {
		return err
	}
	return t.nodes[0].run(t.etcdctl("compact", "--physical", strconv.Itoa(revision))...)
}

// list formats a string for each node, and joins the results with commas. In the format, %[1]s is
// the node's IP address and %[2]s is its name.
func (t *cutover) list(format string) string {
	var texts []string
	for _, n := range t.nodes {
		texts = append(texts, fmt.Sprintf(format, n.IP, n.Name))
	}
	return strings.Join(texts, ",")
}

// raft returns a command line for the raft binary, with the environment variables that the
// standby's servers and client commands need.
func (t *cutover) raft(words ...string) []string {
	return append([]string{
		"env", "RAFT_SECRET_FILE=" + filepath.Join(t.dir, "secret"), "RAFT_SOURCE=" + t.list("https://%[1]s:2379"),
		"RAFT_SOURCE_CA=" + pki + "ca.crt",
		"RAFT_SOURCE_CERT=" + pki + "healthcheck-client.crt", "RAFT_SOURCE_KEY=" + pki + "healthcheck-client.key",
		t.Program,
	}, words...)
}

// ask runs a command on the first node, and decodes its output.
func (t *cutover) ask(result any, command ...string) error {
	output, err := t.nodes[0].command(command...).Output()
	if failure, ok := err.(*exec.ExitError); ok {
		return fmt.Errorf("%s: %w\n%s", command, err, failure.Stderr)
	}
	return errors.Join(err, json.Unmarshal(output, result))
}

func (t *cutover) startStandby() error {
	if err := t.nodes[0].run(t.raft("auth", "secret")...); err != nil {
		return err
	}
	for _, n := range t.nodes {
		flags, err := n.podArguments("etcd")
		if err != nil {
			return err
		}
		// These flags override etcd's, because the last occurrence of a flag wins.
		peer := "https://" + n.IP + ":2390"
		flags = append(flags, "--data-dir="+filepath.Join(n.dir, "standby"),
			"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer,
			"--initial-cluster="+t.list("%[2]s=https://%[1]s:2390"), "--initial-cluster-state=new")
		if n.standby, err = n.start("standby", append(t.raft("etcd"), flags...)...); err != nil {
			return err
		}
	}
	return t.waitFor("the import", func() error {
		var status struct {
			Standby struct{ Phase, Problem string }
		}
		// Rely on the output rather than the exit code, because the command also fails on warnings.
		command := t.raft("status", "--endpoints", t.list("%[1]s:2390"), "-o", "json")
		output, runError := t.nodes[0].command(command...).Output()
		if err := json.Unmarshal(output, &status); err != nil {
			return fmt.Errorf("raft status: %w", errors.Join(err, runError))
		}
		if status.Standby.Phase != "following" {
			return fmt.Errorf("the standby is %+v", status.Standby)
		}
		return nil
	})
}

func (t *cutover) readKeys(result *pb.RangeResponse, options ...string) error {
	return t.ask(result, append(t.etcdctl("get", "", "--prefix", "-w", "json"), options...)...)
}

func (t *cutover) readLease(id int64) (result lease, err error) {
	err = t.ask(&result, t.etcdctl("lease", "timetolive", strconv.FormatInt(id, 16), "--keys", "-w", "json")...)
	return result, err
}

func (t *cutover) readEtcd() (err error) {
	if err := t.readKeys(&t.before); err != nil {
		return err
	}
	for _, kv := range t.before.Kvs {
		if _, isKnown := t.leases[kv.Lease]; !isKnown && bytes.HasPrefix(kv.Key, []byte("/registry/events/")) {
			if t.leases[kv.Lease], err = t.readLease(kv.Lease); err != nil {
				return err
			}
		}
	}
	if len(t.leases) == 0 {
		return errors.New("there are no Events")
	}
	return nil
}

func (t *cutover) run() error {
	stop := "kill -KILL"
	for _, n := range t.nodes {
		stop += fmt.Sprint(" ", n.etcd.command.Process.Pid)
		n.etcd.isStopped = true
	}
	var result struct {
		Revision int
		FencedMs int `json:"fenced_ms"`
	}
	command := t.raft("standby", "cutover", "--endpoints", t.list("%[1]s:2390"), "--stop", stop, "-o", "json")
	if err := t.ask(&result, append([]string{"timeout", fmt.Sprint(cluster.Timeout.Seconds())}, command...)...); err != nil {
		return err
	}
	if t.revision = result.Revision; t.revision < int(t.before.Header.Revision) {
		return fmt.Errorf("the result names revision %d, but etcd had %d before", t.revision, t.before.Header.Revision)
	}
	fmt.Printf("    at revision %d, %d ms after the fence\n", result.Revision, result.FencedMs)
	for _, n := range t.nodes {
		if err := n.etcd.wait(); err != nil {
			return err
		}
	}
	return nil
}

func (t *cutover) waitForAllProbes() error {
	for _, n := range t.nodes {
		if err := t.waitForProbes(n); err != nil {
			return err
		}
	}
	return nil
}

// checkCaches checks that no watch cache was rebuilt. It first waits until every cache has advanced
// past the cutover, including the caches of idle resources, because a cache only discovers that it
// must be rebuilt when its watch resumes.
func (t *cutover) checkCaches() error {
	err := t.waitFor("news for each cache", func() error {
		name, revision, err := t.api.oldestCache()
		if err == nil && revision <= t.revision {
			err = fmt.Errorf("the cache %s is at revision %d", name, revision)
		}
		return err
	})
	return errors.Join(err, t.api.checkCachesBuilt(t.cachesBuilt))
}

func (t *cutover) finishWriter() error {
	err := t.writer.finish()
	fmt.Printf("    %d writes were acknowledged, %d failed; the longest pause was %v\n",
		len(t.writer.acknowledged), t.writer.failed, t.writer.longestPause.Round(time.Millisecond))
	return err
}

// checkKeys checks that the cutover preserved all keys and revisions. It reads from the store
// directly, because the API server would respond from its caches.
func (t *cutover) checkKeys() error {
	var then, now pb.RangeResponse
	if err := errors.Join(t.readKeys(&then, fmt.Sprint("--rev=", t.before.Header.Revision)), t.readKeys(&now)); err != nil {
		return err
	}
	if len(then.Kvs) != len(t.before.Kvs) {
		return fmt.Errorf("there are %d keys at revision %d, but etcd had %d", len(then.Kvs), t.before.Header.Revision, len(t.before.Kvs))
	}
	for index, kv := range t.before.Kvs {
		if then.Kvs[index].String() != kv.String() {
			return fmt.Errorf("etcd had\n%v\nbut now it is\n%v", kv, then.Kvs[index])
		}
	}
	versions := map[string]string{}
	for _, kv := range now.Kvs {
		versions[string(kv.Key)] = fmt.Sprint(kv.ModRevision)
	}
	for name, version := range t.writer.acknowledged {
		if stored := versions["/registry/configmaps/default/"+name]; stored != version {
			return fmt.Errorf("%s was acknowledged with the resourceVersion %s, but has %q", name, version, stored)
		}
	}
	return nil
}

func (t *cutover) checkLeases() error {
	for id, before := range t.leases {
		now, err := t.readLease(id)
		if err != nil {
			return err
		}
		if now.TTL <= 0 || now.GrantedTTL != before.GrantedTTL {
			return fmt.Errorf("lease %x was granted for %d s, and now has %d of %d s", id, before.GrantedTTL, now.TTL, now.GrantedTTL)
		}
		// A repeated Event may move to a newer lease. Read the keys after the lease, so that such
		// an Event shows up as changed and is skipped.
		var keys pb.RangeResponse
		if err := t.readKeys(&keys); err != nil {
			return err
		}
		for _, kv := range keys.Kvs {
			isKey := func(key []byte) bool { return bytes.Equal(key, kv.Key) }
			isUnchanged := kv.ModRevision <= t.before.Header.Revision
			if isUnchanged && slices.ContainsFunc(before.Keys, isKey) && (kv.Lease != id || !slices.ContainsFunc(now.Keys, isKey)) {
				return fmt.Errorf("%s has left its lease %x", kv.Key, id)
			}
		}
	}
	return nil
}
