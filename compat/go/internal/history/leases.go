package history

import (
	"errors"
	"fmt"
	"time"
)

// Lease is what the clients observed about a lease that its holder eventually revoked or stopped
// renewing. A time is 0 if the event did not happen.
type Lease struct {
	ID  int64
	TTL time.Duration
	// These are the start times of calls. The server cannot have acted any earlier.
	Renewed time.Duration // the last grant or renewal that succeeded
	Found   time.Duration // the last call that found the lease
	Revoked time.Duration // the call that revoked the lease, whatever its outcome
	// These are the times at which a client learned a fact. The server cannot have acted any later.
	Gone       time.Duration // the lease does not exist
	KeyPut     time.Duration // a key was attached to the lease
	KeyDeleted time.Duration // that key was deleted
}

// leaseResolution is the resolution of the clock with which a server measures TTLs.
const leaseResolution = time.Millisecond

// end returns the earliest time at which a client knew that the lease had expired or been revoked,
// or 0 if no client did.
func (l Lease) end() time.Duration {
	if l.Gone == 0 || l.KeyDeleted == 0 {
		return max(l.Gone, l.KeyDeleted)
	}
	return min(l.Gone, l.KeyDeleted)
}

func checkLeases(leases []Lease) error {
	var errs []error
	for _, lease := range leases {
		if err := lease.check(); err != nil && len(errs) < reportsMax {
			errs = append(errs, fmt.Errorf("%w: %+v", err, lease))
		}
	}
	return errors.Join(errs...)
}

func (l Lease) check() error {
	end := l.end()
	wasRevoked := l.Revoked != 0 && l.Revoked < end
	switch {
	case end != 0 && l.Found > end:
		return ErrLeaseBack
	case end != 0 && end < l.Renewed+l.TTL-leaseResolution && !wasRevoked:
		return ErrLeaseEarly
	case l.Gone == 0 || l.KeyPut != 0 && l.KeyDeleted == 0:
		return ErrLeaseEndless
	}
	return nil
}
