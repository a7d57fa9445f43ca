package main

import (
	"context"
	"errors"
	"fmt"

	"raft/compat/internal/cluster"
)

// checkRollingRestart restarts one member at a time under load, as the upgrade guide describes.
func checkRollingRestart(s settings, c *cluster.Cluster) error {
	return underLoad(s, c, func(load *load) (err error) {
		for round := 0; round < s.rounds && err == nil; round++ {
			err = restartAll(c, load)
		}
		return err
	})
}

// underLoad runs work while a client sends requests to all members, and returns the errors of both.
func underLoad(s settings, c *cluster.Cluster, work func(*load) error) error {
	client, err := c.Client(c.Members...)
	if err != nil {
		return err
	}
	defer client.Close()
	load, err := startLoad(client, s.timeout)
	if err != nil {
		return err
	}
	return errors.Join(work(load), load.finish(), c.CheckAlive())
}

// restartAll restarts both followers, the leader, and then its successor.
func restartAll(c *cluster.Cluster, load *load) error {
	leader, err := c.Leader()
	if err != nil {
		return err
	}
	for _, m := range cluster.Without(c.Members, leader) {
		if err := restart(c, load, m, "follower"); err != nil {
			return err
		}
	}
	for range 2 {
		if leader, err = c.Leader(); err != nil {
			return err
		}
		if err := restart(c, load, leader, "leader"); err != nil {
			return err
		}
	}
	return nil
}

func restart(c *cluster.Cluster, load *load, m *cluster.Member, role string) error {
	ctx, cancel := load.call()
	defer cancel()
	id, err := m.ID(ctx)
	if err != nil {
		return err
	}
	// Wait until the client is using this member, or restarting it would test nothing.
	if before := load.answersOf(id); !poll(ctx, func() bool { return load.answersOf(id) >= before+100 }) {
		return fmt.Errorf("%s answers no calls of the client", m.Name)
	}
	if err := load.keepLeaseAlive(); err != nil {
		return err
	}
	load.setPhase(fmt.Sprintf("restart of the %s %s", role, m.Name))
	if err := errors.Join(m.Terminate(), m.Start()); err != nil {
		return err
	}
	return c.WaitFor(m.Name+" to be ready", func(ctx context.Context) error {
		_, err := m.Get(ctx, "/readyz")
		return err
	})
}
