package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"raft/compat/internal/cluster"
)

// exitRefused is the exit code with which the previous release refuses to start on a data directory
// whose format is too new.
const exitRefused = 11

// upgrade is a cluster that is being upgraded from the previous binary to the current one.
type upgrade struct {
	*cluster.Cluster
	previous, current string
	// backup is the directory of the continuous backup.
	backup string
	// oldFormat is the format version with which the previous binary created the cluster.
	oldFormat int
}

// checkUpgrade checks a rolling upgrade twice: with Raftwright's classic flags, and with etcd's
// flags.
func checkUpgrade(s settings, options cluster.Options, previous string) error {
	// Take snapshots frequently, so that each binary also has to read the other's snapshots.
	classic, asEtcd := options, options
	classic.IsNative, classic.Flags = true, []string{"--snapshot-entries", "300"}
	asEtcd.Variables = []string{"RAFT_SNAPSHOT_ENTRIES=300"}
	fmt.Println("== with the classic flags")
	if err := checkUpgradeWith(s, classic, previous); err != nil {
		return err
	}
	fmt.Println("== with etcd's flags")
	return checkUpgradeWith(s, asEtcd, previous)
}

// checkUpgradeWith creates a cluster with the previous binary. Under load, it upgrades the members
// one by one, rolls them back, upgrades them again, and finishes the upgrade.
func checkUpgradeWith(s settings, options cluster.Options, previous string) error {
	u := upgrade{previous: previous, current: options.Program, backup: filepath.Join(options.Dir, "backup")}
	if err := os.RemoveAll(u.backup); err != nil {
		return err
	}
	options.Program, options.Access = previous, cluster.Password
	if options.IsNative {
		options.Flags = append(options.Flags, "--backup", u.backup)
	} else {
		options.Variables = append(options.Variables, "RAFT_BACKUP="+u.backup)
	}
	return cluster.With(options, func(c *cluster.Cluster) error {
		u.Cluster = c
		_, known, err := u.formats(previous)
		if err != nil {
			return err
		}
		u.oldFormat = slices.Max(known)
		if err := underLoad(s, c, u.thereAndBack); err != nil {
			return err
		}
		if err := errors.Join(u.checkBackup(u.current), u.checkNoWayBack()); err != nil {
			return err
		}
		hash, err := c.CommonHash(0)
		if err == nil {
			fmt.Printf("ok: no call has failed, and all members have the HashKV %+v\n", hash)
		}
		return err
	})
}

func (u upgrade) thereAndBack(load *load) error {
	for _, program := range []string{u.current, u.previous, u.current} {
		fmt.Println("replacing the members by", program)
		if err := u.replaceAll(load, program); err != nil {
			return err
		}
		// Until the upgrade is finished, each release must be able to restore what the other has uploaded.
		if err := errors.Join(u.checkBackup(u.previous), u.checkBackup(u.current), u.checkAuthor(program)); err != nil {
			return err
		}
	}
	if err := u.Run(u.current, "member", "finish-upgrade"); err != nil {
		return err
	}
	return errors.Join(restartAll(u.Cluster, load), u.checkAuthor(u.current))
}

// checkBackup writes a key, waits until the continuous backup has it, and has the given binary restore
// the backup and compare it with the hash that the leader has recorded.
func (u upgrade) checkBackup(program string) error {
	key, value := prefix+"backup", fmt.Sprint(time.Now().UnixNano())
	if err := u.Run(u.current, "put", key, value); err != nil {
		return err
	}
	err := u.WaitFor("the backup to have the last write", func(context.Context) error {
		output, err := exec.Command(u.current, "history", key, "--diff", "--from", u.backup).CombinedOutput()
		if err != nil || !strings.Contains(string(output), value) {
			return errors.Join(err, fmt.Errorf("its history is: %s", output))
		}
		return nil
	})
	if err != nil {
		return err
	}
	if output, err := exec.Command(program, "backup", "verify", u.backup).CombinedOutput(); err != nil {
		return fmt.Errorf("%s cannot restore the backup: %w: %s", program, err, output)
	}
	return nil
}

// checkAuthor checks that `raft history` of the members' binary shows the author of a new change.
func (u upgrade) checkAuthor(program string) error {
	key := prefix + "author"
	if err := u.Run(u.current, "put", key, "a client"); err != nil {
		return err
	}
	output, err := u.CombinedOutput(program, "history", key, "--limit", "1")
	const expected = " at 198.18."
	if err != nil || !strings.Contains(string(output), expected) {
		return errors.Join(err, fmt.Errorf("the history lacks %q: %s", expected, output))
	}
	return nil
}

// replaceAll restarts all members with the given binary. The leader is restarted second, so that
// the last member may have to follow a leader with a different version.
func (u upgrade) replaceAll(load *load, program string) error {
	leader, err := u.Leader()
	if err != nil {
		return err
	}
	followers := cluster.Without(u.Members, leader)
	for _, m := range []*cluster.Member{followers[0], leader, followers[1]} {
		m.Program = program
		if err := restart(u.Cluster, load, m, "replaced member"); err != nil {
			return err
		}
		if err := u.checkUnfinished(); err != nil {
			return err
		}
	}
	return nil
}

// checkUnfinished checks that the members have the same state hash, that the client commands of both
// binaries work, and that the members still use the old format.
func (u upgrade) checkUnfinished() error {
	if err := u.checkHashes(); err != nil {
		return err
	}
	_, known, err := u.formats(u.current)
	if err != nil {
		return err
	}
	if slices.Min(known) < slices.Max(known) {
		if u.Run(u.current, "member", "finish-upgrade") == nil {
			return errors.New("finish-upgrade has reported a success while a member runs the previous release")
		}
	}
	for _, program := range []string{u.previous, u.current} {
		// The key has the load's prefix, because the load's watch must see every revision.
		if err := u.Run(program, "put", prefix+"command", "a client"); err != nil {
			return err
		}
		used, _, err := u.formats(program)
		if err != nil {
			return err
		}
		if slices.Max(used) != u.oldFormat {
			return fmt.Errorf("the upgrade from format version %d is not finished, but the members use %v", u.oldFormat, used)
		}
	}
	return nil
}

// checkHashes checks that all members have the same state hash. It ignores the command's exit code,
// because the command fails if a member is the only one with its version.
func (u upgrade) checkHashes() error {
	output, failure := u.Output(u.current, "verify", "-o", "json")
	var result struct {
		Members []struct{ State struct{ Hash string } }
	}
	if err := json.Unmarshal(output, &result); err != nil {
		return errors.Join(failure, err)
	}
	var hashes []string
	for _, m := range result.Members {
		if m.State.Hash != "" {
			hashes = append(hashes, m.State.Hash)
		}
	}
	if len(hashes) != len(u.Members) || slices.Min(hashes) != slices.Max(hashes) {
		return fmt.Errorf("a state hash differs or is missing: %s", output)
	}
	return nil
}

// checkNoWayBack checks that all members use the newest format, and that the previous binary
// refuses to start on that format without corrupting the data.
func (u upgrade) checkNoWayBack() error {
	used, known, err := u.formats(u.current)
	if err != nil {
		return err
	}
	if !slices.Equal(used, known) {
		return fmt.Errorf("the upgrade is finished, but the members use the format versions %v instead of %v", used, known)
	}
	if used[0] == u.oldFormat {
		fmt.Println("both programs have the same format version, so there was nothing to finish")
		return nil
	}
	m := u.Members[0]
	m.Program = u.previous
	if err := errors.Join(m.Terminate(), m.Start()); err != nil {
		return err
	}
	code, err := m.ExitCode()
	if err != nil {
		return err
	}
	if code != exitRefused {
		return fmt.Errorf("after the upgrade, the previous program ends with exit code %d instead of %d", code, exitRefused)
	}
	fmt.Printf("the format version went from %d to %d, which the previous program refuses\n", u.oldFormat, used[0])
	m.Program = u.current
	return errors.Join(m.Start(), u.WaitHealthy())
}

// formats returns the format version that each member uses, and the newest version that each member
// supports. It reads them with the given binary's `status` command.
func (u upgrade) formats(program string) (used, known []int, err error) {
	err = u.WaitFor("the status of all members", func(context.Context) error {
		// Rely on the output rather than the exit code, because the command also fails if a disk is
		// slow.
		output, failure := u.Output(program, "status", "-o", "json")
		var status struct {
			Members []struct {
				Format int `json:"format"`
				Newest int `json:"newest_format"`
			}
		}
		if err := json.Unmarshal(output, &status); err != nil {
			return errors.Join(failure, err)
		}
		used, known = nil, nil
		for _, m := range status.Members {
			if m.Format > 0 {
				used = append(used, m.Format)
				known = append(known, m.Newest)
			}
		}
		if len(used) != len(u.Members) {
			return fmt.Errorf("%s lacks the status of a member: %s", program, output)
		}
		return nil
	})
	return used, known, err
}
