package main

import (
	"fmt"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// costs is the CPU time that processes have used and the bytes that they have written to disk since
// they started.
type costs struct{ microseconds, diskBytes float64 }

func costsOf(processes string) (sum costs, err error) {
	for _, word := range strings.Fields(strings.ReplaceAll(processes, ",", " ")) {
		id, err := strconv.Atoi(word)
		if err != nil {
			return sum, err
		}
		// Read the process's CPU clock, using the ID that clock_getcpuclockid(3) would return. The
		// tick counts in /proc are too coarse for short runs.
		var worked unix.Timespec
		if err := unix.ClockGettime(int32(^id<<3|2), &worked); err != nil {
			return sum, fmt.Errorf("process %d: %w", id, err)
		}
		counters, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", id))
		if err != nil {
			return sum, err
		}
		var written float64
		_, rest, _ := strings.Cut(string(counters), "\nwrite_bytes:")
		if _, err := fmt.Sscan(rest, &written); err != nil {
			return sum, err
		}
		sum.microseconds += float64(worked.Nano()) / 1000
		sum.diskBytes += written
	}
	return sum, nil
}
