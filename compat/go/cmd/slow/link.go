package main

import (
	"bytes"
	"net"
	"time"
)

// relay forwards TCP connections from address to target, and adds a delay in each direction. It
// replaces netem, which needs privileges and is missing from some kernels.
func relay(delay time.Duration, address, target string) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	for {
		near, err := listener.Accept()
		if err != nil {
			return err
		}
		far, err := net.Dial("tcp", target)
		if err != nil {
			near.Close()
			continue
		}
		go forward(delay, near, far)
		go forward(delay, far, near)
	}
}

// forward copies data from one connection to another with a delay. It keeps reading while earlier
// data is queued, so that the delay does not limit the bandwidth.
func forward(delay time.Duration, from, to net.Conn) {
	type piece struct {
		due  time.Time
		data []byte
	}
	pieces := make(chan piece, 4096)
	defer close(pieces)
	go func() {
		defer to.Close()
		for p := range pieces {
			time.Sleep(time.Until(p.due))
			if _, err := to.Write(p.data); err != nil {
				from.Close()
			}
		}
	}()
	buffer := make([]byte, 256<<10)
	for {
		length, err := from.Read(buffer)
		if err != nil {
			return
		}
		pieces <- piece{time.Now().Add(delay), bytes.Clone(buffer[:length])}
	}
}
