package cluster

import (
	"context"
	"errors"
	"fmt"
)

// RevokeLeases makes sure that no key changes by itself.
func (c *Cluster) RevokeLeases() error {
	client := c.Members[0].Probe()
	return c.WaitFor("the end of all leases", func(ctx context.Context) error {
		list, err := client.Leases(ctx)
		if err != nil || len(list.Leases) == 0 {
			return err
		}
		for _, lease := range list.Leases {
			// It may have ended by itself. The next list tells.
			_, err = client.Revoke(ctx, lease.ID)
		}
		return errors.Join(fmt.Errorf("there were still %d leases", len(list.Leases)), err)
	})
}

// Hash is an answer to HashKV.
type Hash struct {
	Revision, Compacted int64
	Value               uint32
}

// CommonHash returns the hash that all members have at a revision, or at the newest one for 0.
func (c *Cluster) CommonHash(revision int64) (Hash, error) {
	var hashes [Size]Hash
	err := c.WaitFor("all members to have the same revisions", func(context.Context) error {
		// The hashes of a large store take longer than an attempt of WaitFor may.
		ctx, cancel := context.WithTimeout(context.Background(), Timeout/4)
		defer cancel()
		for at, m := range c.Members {
			response, err := m.Probe().HashKV(ctx, m.URL(), revision)
			if err != nil {
				return err
			}
			hashes[at] = Hash{response.HashRevision, response.CompactRevision, response.Hash}
			if hashes[at].Revision != hashes[0].Revision || hashes[at].Compacted != hashes[0].Compacted {
				return fmt.Errorf("they have %+v", hashes[:at+1])
			}
		}
		return nil
	})
	if err == nil && (hashes[1] != hashes[0] || hashes[2] != hashes[0]) {
		err = fmt.Errorf("the members differ in HashKV: %+v", hashes)
	}
	return hashes[0], err
}
