package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	shop  = "/api/v1/namespaces/shop"
	stock = shop + "/configmaps/stock"
)

// undoSteps deletes a namespace, and recovers it with a point-in-time restore from the continuous
// backup.
func undoSteps(c *controlPlane) []step {
	target := filepath.Join(c.dir, "backup")
	var before time.Time
	var uid string
	isBack := func() error {
		found, err := c.stockUID()
		if err == nil && found != uid {
			err = fmt.Errorf("the config map has the uid %s, and had %s", found, uid)
		}
		return err
	}
	return []step{
		{"kubeadm starts the control plane on a member with RAFT_BACKUP", func() error {
			// Setting the variable for the whole process is safe, because this scenario runs last
			// and Kubernetes ignores the variable.
			return errors.Join(os.Setenv("RAFT_BACKUP", target), c.create(c.Program))
		}},
		{"pods are created and scheduled", c.addPod},
		{"a namespace gets a config map", func() (err error) {
			err = errors.Join(c.api.call("POST", "/api/v1/namespaces", `{"metadata": {"name": "shop"}}`, nil),
				c.api.call("POST", shop+"/configmaps", `{"metadata": {"name": "stock"}, "data": {"beer": "cold"}}`, nil))
			if err == nil {
				uid, err = c.stockUID()
			}
			return err
		}},
		{"the namespace is deleted, and the controllers remove it", func() error {
			before = time.Now()
			return c.deleteShop(before)
		}},
		{"the state of the time before is restored, and has the same config map", func() error {
			return c.restore(isBack, target, "--to-time", before.Format(time.RFC3339Nano))
		}},
		{"the controllers, which were never restarted, schedule another pod", c.addPod},
		{"they give a new namespace its service account", c.addNamespace},
		{"they have left the config map alone", isBack},
	}
}

func (c *controlPlane) stockUID() (string, error) {
	var configMap struct{ Metadata struct{ UID string } }
	err := c.api.call("GET", stock, "", &configMap)
	return configMap.Metadata.UID, err
}

// deleteShop deletes the namespace in a later millisecond than `after`, because the backup's
// timestamps have a resolution of 1 ms.
func (c *controlPlane) deleteShop(after time.Time) error {
	time.Sleep(time.Until(after.Add(2 * time.Millisecond)))
	if err := c.api.call("DELETE", shop, "", nil); err != nil {
		return err
	}
	return c.waitFor("the end of the namespace", func() error {
		err := c.api.call("GET", shop, "", nil)
		if err != nil && strings.Contains(err.Error(), "404 Not Found") {
			return nil
		}
		return errors.Join(errors.New("it still exists"), err)
	})
}
