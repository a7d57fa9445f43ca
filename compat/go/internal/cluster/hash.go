package cluster

import (
	"context"
	"errors"
	"fmt"
)

// RevokeLeases revokes all leases, so that no key can be deleted by a lease expiry afterwards.
func (c *Cluster) RevokeLeases() error {
	client := c.Members[0].Probe()
	return c.WaitFor("the end of all leases", func(ctx context.Context) error {
		list, err := client.Leases(ctx)
		if err != nil || len(list.Leases) == 0 {
			return err
		}
		for _, lease := range list.Leases {
			// This fails if the lease has just expired. The next attempt lists the leases again.
			_, err = client.Revoke(ctx, lease.ID)
		}
		return errors.Join(fmt.Errorf("there were still %d leases", len(list.Leases)), err)
	})
}

// Hash is a HashKV response.
type Hash struct {
	Revision, Compacted int64
	Value               uint32
}

// CommonHash returns the hash at a revision, or at the newest revision if the argument is 0. It
// returns an error if the members' hashes differ.
func (c *Cluster) CommonHash(revision int64) (Hash, error) {
	var hashes [Size]Hash
	err := c.WaitFor("all members to have the same revisions", func(context.Context) error {
		// Use a longer timeout than WaitFor allows per attempt, because hashing a large store is
		// slow.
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
