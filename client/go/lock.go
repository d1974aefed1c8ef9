package kvorum

import (
	"context"
	"math"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A RetentionMode says who can end a retention early.
type RetentionMode int

const (
	// Governance yields to a token with the right unlock. See [BypassGovernance].
	Governance RetentionMode = 1
	// Compliance yields to nobody.
	Compliance RetentionMode = 2
)

// A Retention protects a version in a bucket with Object Lock until a time. The zero value is none.
type Retention struct {
	Mode  RetentionMode
	Until time.Time
}

// A DefaultRetention is the retention of new versions that do not name their own. The zero value is none.
type DefaultRetention struct {
	Mode     RetentionMode
	Duration time.Duration
}

func (m RetentionMode) check() error {
	if m != Governance && m != Compliance {
		return invalid("a retention has the mode Governance or Compliance")
	}
	return nil
}

func (r Retention) encode() (*wire.Retention, error) {
	if r.Mode == 0 && r.Until.IsZero() {
		return nil, nil
	}
	if r.Until.UnixMilli() <= 0 {
		return nil, invalid("a retention needs the time at which it ends")
	}
	return &wire.Retention{Mode: wire.RetentionMode(r.Mode), UntilMs: uint64(r.Until.UnixMilli())}, r.Mode.check()
}

func (s BucketSettings) encodeLock() (*wire.BucketLock, error) {
	retention := s.DefaultRetention
	switch {
	case !s.ObjectLock && retention != DefaultRetention{}:
		return nil, invalid("a default retention needs ObjectLock")
	case !s.ObjectLock:
		return nil, nil
	case retention == DefaultRetention{}:
		return &wire.BucketLock{}, nil
	}
	encoded := wire.DefaultRetention{Mode: wire.RetentionMode(retention.Mode), DurationMs: ttlMs(max(retention.Duration, 0))}
	return &wire.BucketLock{DefaultRetention: &encoded}, retention.Mode.check()
}

func decodeDefaultRetention(lock *wire.BucketLock) DefaultRetention {
	if lock == nil || lock.DefaultRetention == nil {
		return DefaultRetention{}
	}
	return DefaultRetention{RetentionMode(lock.DefaultRetention.Mode), durationOf(lock.DefaultRetention.DurationMs)}
}

func durationOf(ms uint64) time.Duration {
	return time.Duration(min(ms, uint64(math.MaxInt64/time.Millisecond))) * time.Millisecond
}

// WithRetention protects the new version, instead of the bucket's default retention.
func WithRetention(retention Retention) Option {
	encoded, err := retention.encode()
	if err != nil {
		return refuse("WithRetention", err)
	}
	return set("WithRetention", forValues, func(s *settings) { s.lock.Retention = encoded })
}

// WithLegalHold protects the new version until [Bucket.SetLegalHold] lifts the hold.
func WithLegalHold() Option {
	return set("WithLegalHold", forValues, func(s *settings) { s.lock.Hold = true })
}

// BypassGovernance lets [Bucket.DeleteVersion] and [Bucket.SetRetention] overrule a retention in governance mode.
// The token needs the right unlock.
func BypassGovernance() Option {
	return set("BypassGovernance", forEditVersion, func(s *settings) { s.bypassesGovernance = true })
}

// SetRetention sets or removes the retention of a version. It fails with [ErrLocked] if that would weaken a running one.
func (b *Bucket) SetRetention(ctx context.Context, key string, revision uint64, retention Retention, options ...Option) error {
	return b.editVersion(ctx, "change the retention of", key, revision, options, func(s *settings) (wire.VersionEdit, error) {
		encoded, err := retention.encode()
		return &wire.RetainVersionEdit{Retention: encoded, Bypass: s.bypassesGovernance}, err
	})
}

// SetLegalHold places or lifts the legal hold of a version. Lifting it needs the right unlock.
func (b *Bucket) SetLegalHold(ctx context.Context, key string, revision uint64, hold bool, options ...Option) error {
	return b.editVersion(ctx, "change the legal hold of", key, revision, options, func(*settings) (wire.VersionEdit, error) {
		return &wire.HoldVersionEdit{Hold: hold}, nil
	})
}
