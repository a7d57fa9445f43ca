package main

import (
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// topRow has the fields of all tables of `raft top -o json`.
type topRow struct {
	User, Prefix                 string
	Calls, Keys, Bytes, Watchers int
}

// checkTop compares the output of `raft top` with the known clients and keys of this control plane.
func (c *controlPlane) checkTop() error {
	var top struct {
		Members                     []string
		Clients, Prefixes, Watchers []topRow
		Sizes                       struct {
			Revision int
			Prefixes []topRow
		}
	}
	has := func(rows []topRow, prefix string) bool {
		return slices.ContainsFunc(rows, func(row topRow) bool { return row.Prefix == prefix })
	}
	command := slices.Concat([]string{c.Program, "top", "--last", "60", "--timeout", "30s"}, localMember)
	// A restart resets a member's statistics, and the API server renews its Lease only every 10 s.
	err := c.waitFor("a renewal in raft top", func() error {
		err := c.ask(&top, append(command, "-o", "json")...)
		if err == nil && !has(top.Prefixes, "/registry/leases/") {
			err = fmt.Errorf("leases are not written in %v", top.Prefixes)
		}
		return err
	})
	if err != nil {
		return err
	}
	text, err := c.nodes[0].command(append(command, "--rows", "4")...).Output()
	if err != nil {
		return err
	}
	fmt.Printf("%s", text)
	isAPIServer := func(row topRow) bool { return row.User == "kube-apiserver-etcd-client" && row.Calls > 0 }
	switch {
	case len(top.Members) != len(c.nodes):
		return fmt.Errorf("only %v have reported", top.Members)
	case !slices.ContainsFunc(top.Clients, isAPIServer):
		return fmt.Errorf("the API server is not among the clients %v", top.Clients)
	case !has(top.Watchers, "/registry/pods/"):
		return fmt.Errorf("pods are not watched in %v", top.Watchers)
	case !has(top.Sizes.Prefixes, "/registry/pods/"):
		return fmt.Errorf("pods take no room in %v", top.Sizes.Prefixes)
	}
	var all pb.RangeResponse
	if err := c.ask(&all, c.etcdctl("get", "", "--prefix", "-w", "json", fmt.Sprint("--rev=", top.Sizes.Revision))...); err != nil {
		return err
	}
	for _, row := range top.Sizes.Prefixes {
		// Skip short prefixes, because their rows count only the keys that no other row covers.
		if strings.Count(row.Prefix, "/") < 3 {
			continue
		}
		keys, bytes := 0, 0
		for _, kv := range all.Kvs {
			if strings.HasPrefix(string(kv.Key), row.Prefix) {
				keys, bytes = keys+1, bytes+36+len(kv.Key)+len(kv.Value)
			}
		}
		if keys != row.Keys || bytes != row.Bytes {
			return fmt.Errorf("%s has %d keys with %d bytes, but raft top says %+v", row.Prefix, keys, bytes, row)
		}
	}
	return nil
}
