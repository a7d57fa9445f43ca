// Package embed replaces etcd's embed package, which Kubernetes' tests use to run a server in
// process. This version starts the `etcd` binary on the PATH instead, so the tests can run
// unchanged against Raftwright.
//
// If KUBEADM_PKI is set to a directory with kubeadm's certificates, the server listens on the
// address in KUBEADM_ADDRESS, and requires client certificates.
package embed

import (
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.uber.org/zap"
)

// Config has the settings that the tests use.
type Config struct {
	Name, Dir, InitialCluster             string
	ListenPeerUrls, AdvertisePeerUrls     []url.URL
	ListenClientUrls, AdvertiseClientUrls []url.URL
	WatchProgressNotifyInterval           time.Duration
	UnsafeNoFsync                         bool
	ZapLoggerBuilder                      *zap.Logger
	// The tests read their client's TLS settings from this field.
	ClientTLSInfo transport.TLSInfo
}

var pki = os.Getenv("KUBEADM_PKI")

func NewConfig() *Config {
	config := &Config{Name: "default"}
	if pki != "" {
		config.ClientTLSInfo = transport.TLSInfo{
			CertFile:      filepath.Join(pki, "apiserver-etcd-client.crt"),
			KeyFile:       filepath.Join(pki, "apiserver-etcd-client.key"),
			TrustedCAFile: filepath.Join(pki, "etcd/ca.crt"),
		}
	}
	return config
}

func NewZapLoggerBuilder(logger *zap.Logger) *zap.Logger { return logger }

func (c *Config) InitialClusterFromName(name string) string {
	return name + "=" + c.AdvertisePeerUrls[0].String()
}

func (c *Config) clientURL() string {
	if pki != "" {
		return "https://" + net.JoinHostPort(os.Getenv("KUBEADM_ADDRESS"), c.ListenClientUrls[0].Port())
	}
	return c.ListenClientUrls[0].String()
}

func (c *Config) arguments() []string {
	arguments := []string{
		"--name=" + c.Name, "--data-dir=" + c.Dir, "--initial-cluster=" + c.InitialCluster,
		"--listen-peer-urls=" + c.ListenPeerUrls[0].String(),
		"--initial-advertise-peer-urls=" + c.AdvertisePeerUrls[0].String(),
		"--listen-client-urls=" + c.clientURL(), "--advertise-client-urls=" + c.clientURL(),
		fmt.Sprint("--unsafe-no-fsync=", c.UnsafeNoFsync), "--log-level=warn",
	}
	if c.WatchProgressNotifyInterval != 0 {
		arguments = append(arguments, fmt.Sprint("--watch-progress-notify-interval=", c.WatchProgressNotifyInterval))
	}
	if pki != "" {
		arguments = append(arguments, "--client-cert-auth=true", "--trusted-ca-file="+c.ClientTLSInfo.TrustedCAFile,
			"--cert-file="+filepath.Join(pki, "etcd/server.crt"), "--key-file="+filepath.Join(pki, "etcd/server.key"))
	}
	return arguments
}

// Etcd is a running server.
type Etcd struct {
	// Server points to this same value, because the tests call some methods through this field.
	Server  *Etcd
	url     string
	command *exec.Cmd
	ended   chan error
}

// StartEtcd starts the server, and waits until it is healthy.
func StartEtcd(config *Config) (*Etcd, error) {
	client, err := config.ClientTLSInfo.ClientConfig()
	if err != nil {
		return nil, err
	}
	e := &Etcd{url: config.clientURL(), command: exec.Command("etcd", config.arguments()...), ended: make(chan error)}
	e.Server, e.command.Stdout, e.command.Stderr = e, os.Stderr, os.Stderr
	if err := e.command.Start(); err != nil {
		return nil, err
	}
	go func() {
		e.command.Wait()
		close(e.ended)
	}()
	for deadline := time.After(time.Minute); !e.isHealthy(client); {
		select {
		case <-e.ended:
			return nil, fmt.Errorf("%s: %s", e.command, e.command.ProcessState)
		case <-deadline:
			e.Close()
			return nil, fmt.Errorf("%s is not healthy after a minute", e.command)
		case <-time.After(20 * time.Millisecond):
		}
	}
	return e, nil
}

func (e *Etcd) isHealthy(config *tls.Config) bool {
	client := http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}, Timeout: 10 * time.Second}
	response, err := client.Get(e.url + "/health")
	if err != nil {
		return false
	}
	response.Body.Close()
	return response.StatusCode == http.StatusOK
}

func (e *Etcd) Close() {
	e.command.Process.Kill()
	<-e.ended
}

func (e *Etcd) ReadyNotify() <-chan struct{} {
	ready := make(chan struct{})
	close(ready)
	return ready
}

func (e *Etcd) Stop()                { e.Close() }
func (e *Etcd) Err() <-chan error    { return e.ended }
func (e *Etcd) Cluster() *Etcd       { return e }
func (e *Etcd) ClientURLs() []string { return []string{e.url} }
