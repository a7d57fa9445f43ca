// Package robustness runs the parts of etcd's robustness tests that need neither failpoints in the
// server nor access to its WAL files. The traffic, the faults and the validation all come from
// etcd.
package robustness

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap/zaptest"
	"golang.org/x/sync/errgroup"

	"go.etcd.io/etcd/tests/v3/framework"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

func TestMain(m *testing.M) { framework.E2eTestRunner.TestMain(m) }

func TestEtcdPut(t *testing.T) { testFaults(t, traffic.EtcdPut, traffic.KeyValueHigh) }

func TestEtcdPutDeleteLease(t *testing.T) {
	testFaults(t, traffic.EtcdPutDeleteLease, traffic.KeyValueMedium)
}

func TestKubernetes(t *testing.T) { testFaults(t, traffic.Kubernetes, traffic.KeyValueHigh) }

func testFaults(t *testing.T, requests traffic.Traffic, rate traffic.KeyValue) {
	for _, s := range []scenario{
		{"KillOfOnlyMember", 1, failpoint.KillFailpoint},
		{"Kill", 3, failpoint.KillFailpoint},
		{"Blackhole", 3, failpoint.BlackholePeerNetwork},
		{"Delay", 3, failpoint.DelayPeerNetwork},
		{"Drop", 3, failpoint.DropPeerNetwork},
		{"MemberReplace", 3, failpoint.MemberReplace},
	} {
		profile := traffic.Profile{KeyValue: &rate, Watch: &traffic.WatchDefault}
		// Do not compact a single-member cluster. While its member is down, no watcher is
		// connected, so a write could be compacted before any watcher sees it.
		if s.members > 1 {
			profile.Compaction = &traffic.CompactionDefault
		}
		t.Run(s.name, func(t *testing.T) { s.test(t, requests, profile) })
	}
}

type scenario struct {
	name    string
	members int
	fault   failpoint.Failpoint
}

func (s scenario) test(t *testing.T, requests traffic.Traffic, profile traffic.Profile) {
	// With a small cache, the server reads from its files even though the tests write little data.
	smallCache := e2e.WithEnvVars(map[string]string{"RAFT_CACHE": "1MiB"})
	servers, err := e2e.NewEtcdProcessCluster(t.Context(), t, e2e.WithClusterSize(s.members), smallCache,
		e2e.WithIsPeerTLS(s.members > 1), e2e.WithPeerProxy(s.members > 1),
		e2e.WithSnapshotCount(100), e2e.WithWatchProcessNotifyInterval(100*time.Millisecond))
	require.NoError(t, err)
	defer servers.ConcurrentStop()
	defer servers.Kill()

	reports := s.record(t, servers, requests, profile)
	require.NoError(t, client.CheckEndOfTestHashKV(t.Context(), servers))
	log, err := reconstructLog(reports)
	require.NoError(t, err)
	config := validate.Config{ExpectRevisionUnique: requests.ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(zaptest.NewLogger(t), config, reports, log, 5*time.Minute)
	require.NoError(t, result.Error())
	// Check each status, because a validation that was skipped also reports no error.
	for _, part := range []validate.Result{result.Linearization.Result, result.Watch, result.Serializable} {
		require.Equal(t, validate.Success, part.Status)
	}
}

// record runs the traffic and injects the fault. It returns what the clients observed before,
// during and after the fault.
func (s scenario) record(t *testing.T, servers *e2e.EtcdProcessCluster, requests traffic.Traffic, profile traffic.Profile) []report.ClientReport {
	const trafficWithoutFault = time.Second
	logger, start, ids := zaptest.NewLogger(t), time.Now(), identity.NewIDProvider()
	callers, watchers := client.NewSet(ids, start), client.NewSet(ids, start)
	defer callers.Close()
	defer watchers.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	injected, lastRevision := make(chan report.FailpointInjection, 1), make(chan int64, 1)
	var background errgroup.Group
	background.Go(func() error {
		defer close(injected)
		time.Sleep(trafficWithoutFault)
		fault, err := failpoint.Inject(ctx, t, logger, servers, s.fault, start, ids)
		if err != nil {
			t.Error(err)
			return err
		}
		time.Sleep(trafficWithoutFault)
		injected <- fault.FailpointInjection
		return nil
	})
	background.Go(func() error {
		return client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: logger, Endpoints: servers.EndpointsGRPC(), MaxRevisionChan: lastRevision, ClientSet: watchers,
		})
	})
	lastRevision <- report.OperationsMaxRevision(traffic.SimulateTraffic(ctx, t, logger, servers, profile, requests, injected, callers))
	require.NoError(t, background.Wait())
	return slices.Concat(callers.Reports(), watchers.Reports())
}
