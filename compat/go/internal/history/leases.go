package history

import (
	"errors"
	"fmt"
	"time"
)

// Lease is what the clients saw of a lease that its holder has given up or revoked in the end. A
// time is 0 if the event did not happen.
type Lease struct {
	ID  int64
	TTL time.Duration
	// These are the starts of calls, because the server acted no earlier.
	Renewed time.Duration // the last grant or renewal that succeeded
	Found   time.Duration // the last call that found the lease
	Revoked time.Duration // the call that revokes it, whatever its outcome
	// These are the times at which a client learned something, because the server acted no later.
	Gone       time.Duration // the lease does not exist
	KeyPut     time.Duration // a key was attached to it
	KeyDeleted time.Duration // that key was deleted
}

// leaseResolution is the resolution of the time in which a server counts a TTL.
const leaseResolution = time.Millisecond

// End returns the first time at which a client knew that the lease had ended, or 0.
func (l Lease) End() time.Duration {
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
	end := l.End()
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
