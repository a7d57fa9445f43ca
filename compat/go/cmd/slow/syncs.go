package main

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// supervisor is the first argument of the child process that resumes each intercepted fsync after
// the delay.
const supervisor = "supervise"

// Stay on one OS thread, because both a seccomp filter and a child's parent-death signal are tied
// to the thread that sets them up.
func init() { runtime.LockOSThread() }

// execWithSlowSyncs execs a command whose fsync and fdatasync calls are delayed, using
// seccomp_unotify(2). The alternatives do not suit Go programs such as etcd: LD_PRELOAD has no
// effect on them, and a tracer would also stop them at every signal that the Go scheduler sends.
func execWithSlowSyncs(delay time.Duration, command []string) error {
	program, err := exec.LookPath(command[0])
	if err != nil {
		return err
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return err
	}
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the system call
		{Code: unix.BPF_JMP | unix.BPF_JEQ, K: unix.SYS_FSYNC, Jt: 2},
		{Code: unix.BPF_JMP | unix.BPF_JEQ, K: unix.SYS_FDATASYNC, Jt: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	// Without the second flag, a signal would restart the system call and its delay.
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags,
		uintptr(unsafe.Pointer(&unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]})))
	if errno != 0 {
		return fmt.Errorf("seccomp of Linux 5.19 or later: %w", errno)
	}
	child := exec.Command("/proc/self/exe", supervisor, delay.String())
	child.Stdin, child.Stderr = os.NewFile(listener, "seccomp"), os.Stderr
	child.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := child.Start(); err != nil {
		return err
	}
	return syscall.Exec(program, command, os.Environ())
}

// These are the kernel's seccomp_notif and seccomp_notif_resp.
type (
	notice struct {
		id uint64
		_  [72]byte
	}
	reply struct {
		id    uint64
		_     [12]byte
		flags uint32
	}
)

func supervise(delay time.Duration) error {
	for {
		var n notice
		switch errno := control(unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&n)); errno {
		case 0:
			time.AfterFunc(delay, func() {
				r := reply{id: n.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
				for control(unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&r)) == unix.EINTR {
				}
			})
		case unix.EINTR, unix.ENOENT: // A signal interrupted this process or the server.
		default:
			return errno
		}
	}
}

func control(request uintptr, argument unsafe.Pointer) syscall.Errno {
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(unix.Stdin), request, uintptr(argument))
	return errno
}
