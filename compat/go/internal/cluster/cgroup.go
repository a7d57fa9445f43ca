// This file limits a server's memory with a cgroup, as a container does.

package cluster

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
)

const cgroupRoot = "/sys/fs/cgroup"

func (m *Member) createCgroup(bytes int) error {
	parent, isV1, err := cgroupParent()
	if err != nil {
		return err
	}
	if m.cgroup, err = os.MkdirTemp(parent, "raft-compat-"); err != nil {
		return err
	}
	set := func(name string, value int) error {
		file, err := os.OpenFile(filepath.Join(m.cgroup, name), os.O_WRONLY, 0)
		if err != nil {
			return err
		}
		_, err = file.WriteString(strconv.Itoa(value))
		return errors.Join(err, file.Close())
	}
	limit, swap := "memory.max", "memory.swap.max"
	if isV1 {
		limit, swap = "memory.limit_in_bytes", "memory.swappiness"
	}
	// Swapping would hide an OOM kill. The file is missing if the kernel has no swap support.
	if err := set(swap, 0); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return set(limit, bytes)
}

// cgroupParent returns the cgroup nearest to this process whose children can have a memory limit.
func cgroupParent() (dir string, isV1 bool, err error) {
	groups, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", false, err
	}
	if own := regexp.MustCompile(`(?m)^\d+:memory:(.*)`).FindSubmatch(groups); own != nil {
		return filepath.Join(cgroupRoot, "memory", string(own[1])), true, nil
	}
	// In version 2, a cgroup that contains processes cannot pass controllers to its children.
	if own := regexp.MustCompile(`(?m)^0::(.*)`).FindSubmatch(groups); own != nil {
		for dir = filepath.Join(cgroupRoot, string(own[1])); strings.HasPrefix(dir, cgroupRoot); dir = filepath.Dir(dir) {
			controllers, err := os.ReadFile(filepath.Join(dir, "cgroup.subtree_control"))
			if err != nil || strings.Contains(string(controllers), "memory") {
				return dir, false, err
			}
		}
	}
	return "", false, fmt.Errorf("no cgroup in %s offers the memory controller", cgroupRoot)
}

// inCgroup wraps a command so that it joins the member's cgroup before it starts, because a server
// derives its defaults from the limit.
func (m *Member) inCgroup(command []string) []string {
	if m.cgroup == "" {
		return command
	}
	return append([]string{"sh", "-c", `echo $$ >"$0/cgroup.procs" && exec "$@"`, m.cgroup}, command...)
}
