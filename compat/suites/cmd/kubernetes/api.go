package main

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"sigs.k8s.io/yaml"

	"raft/compat/internal/cluster"
)

const (
	deployments = "/apis/apps/v1/namespaces/default/deployments"
	// No kubelet marks the nodes as ready, so the pods must tolerate all taints.
	deployment = `{"metadata": {"name": "beer"}, "spec": {"replicas": 0, "selector": {"matchLabels": {"app": "beer"}},
		"template": {"metadata": {"labels": {"app": "beer"}},
		"spec": {"tolerations": [{"operator": "Exists"}], "containers": [{"name": "beer", "image": "beer"}]}}}}`
)

// api is a client of the Kubernetes API server, with administrator permissions.
type api struct {
	url       string
	transport *http.Transport
}

func newAPI(n *node) (*api, error) {
	var config struct {
		Users []struct {
			User struct {
				Certificate []byte `json:"client-certificate-data"`
				Key         []byte `json:"client-key-data"`
			}
		}
	}
	text, configError := os.ReadFile(filepath.Join(n.dir, "kubernetes/super-admin.conf"))
	ca, caError := os.ReadFile(filepath.Join(n.dir, "kubernetes/pki/ca.crt"))
	if err := errors.Join(configError, caError, yaml.Unmarshal(text, &config)); err != nil {
		return nil, err
	}
	certificate, err := tls.X509KeyPair(config.Users[0].User.Certificate, config.Users[0].User.Key)
	settings := &tls.Config{Certificates: []tls.Certificate{certificate}, RootCAs: x509.NewCertPool()}
	settings.RootCAs.AppendCertsFromPEM(ca)
	return &api{"https://" + n.IP + ":6443", &http.Transport{TLSClientConfig: settings, ResponseHeaderTimeout: cluster.Timeout}}, err
}

// open sends a request, and returns the response body if the request succeeded.
func (a *api) open(method, path, body string) (io.ReadCloser, error) {
	request, err := http.NewRequest(method, a.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	if method == "PATCH" {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := a.transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode >= 300 {
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return nil, fmt.Errorf("%s %s: %s: %s", method, path, response.Status, text)
	}
	return response.Body, nil
}

// call sends a request, and decodes the response into result unless that is nil.
func (a *api) call(method, path, body string, result any) error {
	response, err := a.open(method, path, body)
	if err != nil {
		return err
	}
	defer response.Close()
	if result != nil {
		return json.NewDecoder(response).Decode(result)
	}
	_, err = io.Copy(io.Discard, response)
	return err
}

// metric returns the values of an API server metric, keyed by their labels.
func (a *api) metric(name string) (map[string]int, error) {
	response, err := a.open("GET", "/metrics", "")
	if err != nil {
		return nil, err
	}
	defer response.Close()
	values := map[string]int{}
	lines := bufio.NewScanner(response)
	for lines.Scan() {
		if rest, found := strings.CutPrefix(lines.Text(), name+"{"); found {
			labels, value, _ := strings.Cut(rest, "} ")
			// Parse the value as a float, because large numbers are printed with an exponent.
			number, err := strconv.ParseFloat(value, 64)
			if err != nil {
				return nil, err
			}
			values[labels] = int(number)
		}
	}
	if len(values) == 0 {
		return nil, errors.New("the API server has no metric " + name)
	}
	return values, lines.Err()
}

// cachesBuilt returns how many times the API server has initialized a watch cache.
func (a *api) cachesBuilt() (sum int, err error) {
	counts, err := a.metric("apiserver_watch_cache_initializations_total")
	for _, count := range counts {
		sum += count
	}
	return sum, err
}

func (a *api) checkCachesBuilt(before int) error {
	now, err := a.cachesBuilt()
	if err == nil && now != before {
		err = fmt.Errorf("caches were built %d times before, and %d times by now", before, now)
	}
	return err
}

// oldestCache returns the watch cache with the lowest revision, and that revision.
func (a *api) oldestCache() (name string, revision int, err error) {
	revisions, err := a.metric("apiserver_watch_cache_resource_version")
	for labels, value := range revisions {
		if name == "" || value < revision {
			name, revision = labels, value
		}
	}
	return name, revision, err
}

// register creates a Node object and the mirror pod of its static etcd pod. kubeadm uses the mirror
// pod to find the member.
func (c *controlPlane) register(n *node) error {
	node := fmt.Sprintf(`{"metadata": {"name": %q}, "status": {"capacity": {"pods": "110"}}}`, n.Name)
	var pod struct {
		Metadata struct {
			Name        string            `json:"name"`
			Labels      map[string]string `json:"labels"`
			Annotations map[string]string `json:"annotations"`
		} `json:"metadata"`
		Spec map[string]any `json:"spec"`
	}
	if err := errors.Join(c.api.call("POST", "/api/v1/nodes", node, nil), n.readManifest("etcd", &pod)); err != nil {
		return err
	}
	pod.Metadata.Name, pod.Spec["nodeName"] = "etcd-"+n.Name, n.Name
	pod.Metadata.Annotations["kubernetes.io/config.mirror"] = n.Name
	text, err := json.Marshal(pod)
	return errors.Join(err, c.api.call("POST", "/api/v1/namespaces/kube-system/pods", string(text), nil))
}

// addPod scales the deployment up by one, and waits until the new pod is scheduled. This exercises
// the deployment and replica set controllers, and the scheduler.
func (c *controlPlane) addPod() error {
	c.pods++
	err := c.waitFor("a change of the deployment", func() error {
		return c.api.call("PATCH", deployments+"/beer", fmt.Sprintf(`{"spec": {"replicas": %d}}`, c.pods), nil)
	})
	if err != nil {
		return err
	}
	return c.waitForPods(c.pods)
}

func (c *controlPlane) waitForPods(count int) error {
	return c.waitFor(fmt.Sprint(count, " scheduled pods"), func() error {
		var list struct{ Items []struct{} }
		err := c.api.call("GET", "/api/v1/namespaces/default/pods?fieldSelector=spec.nodeName!%3D", "", &list)
		if err == nil && len(list.Items) != count {
			err = fmt.Errorf("there are %d", len(list.Items))
		}
		return err
	})
}

func (c *controlPlane) addNamespace() error {
	if err := c.api.call("POST", "/api/v1/namespaces", `{"metadata": {"name": "late"}}`, nil); err != nil {
		return err
	}
	return c.waitFor("the service account", func() error {
		return c.api.call("GET", "/api/v1/namespaces/late/serviceaccounts/default", "", nil)
	})
}
