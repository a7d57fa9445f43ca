package main

import (
	"errors"
	"fmt"

	"raft/compat/internal/cluster"
)

// checkUpgrade creates a cluster with the previous program. Under load, it replaces the members one
// by one, goes back, replaces them again, and finishes the upgrade.
func checkUpgrade(s settings, options cluster.Options, previous string) error {
	current := options.Program
	// With frequent snapshots, each program also reads those of the other one.
	options.Program, options.Access, options.Flags = previous, cluster.Password, []string{"--snapshot-entries", "300"}
	return cluster.With(options, func(c *cluster.Cluster) error {
		err := underLoad(s, c, func(load *load) error {
			for _, program := range []string{current, previous, current} {
				fmt.Println("replacing the members by", program)
				if err := replaceAll(c, load, program, []string{previous, current}); err != nil {
					return err
				}
			}
			if err := c.Run(current, "upgrade", "finish"); err != nil {
				return err
			}
			return restartAll(c, load)
		})
		if err != nil {
			return err
		}
		hash, err := c.CommonHash(0)
		if err == nil {
			fmt.Printf("ok: no call has failed, and all members have the HashKV %+v\n", hash)
		}
		return err
	})
}

// replaceAll restarts all members with a program. The leader comes second, so that the last member
// may have to follow a leader of another version. The commands of all versions must work meanwhile.
func replaceAll(c *cluster.Cluster, load *load, program string, versions []string) error {
	leader, err := c.Leader()
	if err != nil {
		return err
	}
	followers := cluster.Without(c.Members, leader)
	for _, m := range []*cluster.Member{followers[0], leader, followers[1]} {
		m.Program = program
		err := restart(c, load, m, "replaced member")
		for _, version := range versions {
			err = errors.Join(err, c.Run(version, "append", "from a client"))
		}
		if err != nil {
			return err
		}
	}
	return nil
}
