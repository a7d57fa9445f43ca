package history

import (
	"errors"
	"testing"
	"time"
)

func TestALeaseEndsOnceAndNeverEarly(t *testing.T) {
	const s = time.Second
	for name, c := range map[string]struct {
		lease    Lease
		expected error
	}{
		"expired":              {Lease{Found: 14 * s, Gone: 15 * s}, nil},
		"expired with its key": {Lease{Gone: 16 * s, KeyPut: s, KeyDeleted: 15 * s}, nil},
		"revoked":              {Lease{Revoked: 11 * s, Gone: 12 * s}, nil},
		"lost":                 {Lease{Gone: 14 * s}, ErrLeaseEarly},
		"lost before a revoke": {Lease{Gone: 12 * s, Revoked: 13 * s}, ErrLeaseEarly},
		"lost its key":         {Lease{Gone: 16 * s, KeyPut: s, KeyDeleted: 14 * s}, ErrLeaseEarly},
		"found after a revoke": {Lease{Revoked: 11 * s, Gone: 12 * s, Found: 13 * s}, ErrLeaseBack},
		"never gone":           {Lease{Found: 99 * s}, ErrLeaseEndless},
		"outlived by its key":  {Lease{Gone: 16 * s, KeyPut: s}, ErrLeaseEndless},
	} {
		h := sample()
		c.lease.TTL, c.lease.Renewed = 5*s, 10*s
		h.Leases = []Lease{c.lease}
		if err := Check(h).Err; !errors.Is(err, c.expected) {
			t.Errorf("%s: expected %v, got %v", name, c.expected, err)
		}
	}
}

func TestAChangeOfAnotherKeyMakesOneRevision(t *testing.T) {
	for revision, expected := range map[int64]error{7: nil, 6: ErrNotLinearizable, 8: ErrNotLinearizable} {
		h := sample()
		h.Calls = append(h.Calls, Call{
			End: time.Hour, Request: Request{Kind: Other}, Outcome: Done, Response: Response{Revision: revision, Changed: true},
		})
		if err := Check(h).Err; !errors.Is(err, expected) {
			t.Errorf("revision %d: expected %v, got %v", revision, expected, err)
		}
	}
}
