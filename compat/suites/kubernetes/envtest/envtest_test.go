// Package envtest starts a control plane with controller-runtime's envtest, as the tests of a
// Kubernetes operator do.
package envtest

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	apiextensions "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

var barrels = &apiextensions.CustomResourceDefinition{
	ObjectMeta: meta.ObjectMeta{Name: "barrels.example.test"},
	Spec: apiextensions.CustomResourceDefinitionSpec{
		Group: "example.test",
		Scope: apiextensions.ClusterScoped,
		Names: apiextensions.CustomResourceDefinitionNames{Plural: "barrels", Kind: "Barrel"},
		Versions: []apiextensions.CustomResourceDefinitionVersion{{
			Name: "v1", Served: true, Storage: true,
			Schema: &apiextensions.CustomResourceValidation{OpenAPIV3Schema: &apiextensions.JSONSchemaProps{Type: "object"}},
		}},
	},
}

func TestControlPlane(t *testing.T) {
	environment := envtest.Environment{
		CRDs:                     []*apiextensions.CustomResourceDefinition{barrels},
		CRDInstallOptions:        envtest.CRDInstallOptions{MaxTime: 2 * time.Minute},
		ControlPlaneStartTimeout: 2 * time.Minute,
		ControlPlaneStopTimeout:  2 * time.Minute,
	}
	environment.ControlPlane.Etcd = &envtest.Etcd{Out: os.Stderr, Err: os.Stderr}
	// The API server would derive this address from the default route, but the test's network has
	// none.
	environment.ControlPlane.GetAPIServer().Configure().Set("advertise-address", "192.0.2.1")
	config, err := environment.Start()
	require.NoError(t, err)
	defer func() { require.NoError(t, environment.Stop()) }()

	ctx := t.Context()
	client := dynamic.NewForConfigOrDie(config).Resource(schema.GroupVersionResource{Group: "example.test", Version: "v1", Resource: "barrels"})
	list, err := client.List(ctx, meta.ListOptions{})
	require.NoError(t, err)
	watcher, err := client.Watch(ctx, meta.ListOptions{ResourceVersion: list.GetResourceVersion()})
	require.NoError(t, err)
	defer watcher.Stop()

	barrel := &unstructured.Unstructured{Object: map[string]any{"apiVersion": "example.test/v1", "kind": "Barrel"}}
	barrel.SetName("first")
	barrel, err = client.Create(ctx, barrel, meta.CreateOptions{})
	require.NoError(t, err)
	barrel.SetLabels(map[string]string{"beer": "cold"})
	_, err = client.Update(ctx, barrel, meta.UpdateOptions{})
	require.NoError(t, err)
	_, err = client.Update(ctx, barrel, meta.UpdateOptions{})
	require.True(t, errors.IsConflict(err), "an update of an old version gave: %v", err)
	require.NoError(t, client.Delete(ctx, "first", meta.DeleteOptions{}))

	for _, change := range []watch.EventType{watch.Added, watch.Modified, watch.Deleted} {
		require.Equal(t, change, (<-watcher.ResultChan()).Type)
	}
}
