package kvorum

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	defaultLeaseTTL  = 15 * time.Second
	shortestLeaseTTL = time.Second
)

var errLeaseVersioning = invalid("the bucket has versioning, so a lease would soon reach the limit of versions: use another bucket")

// Acquire waits until it has the lease on a key, and renews it in the background until [Lease.Release]. The bucket needs [RuleConsensus]
// and no versioning. The time to live is 15 seconds, or at least a second with [WithTTL].
//
// The context limits only the wait. An outage ends the wait only if the cluster was unavailable from the start. If a failed acquisition
// may have taken the lease, Acquire takes up to two more seconds to release it. If that fails too, the error matches
// [ErrOutcomeUnknown], and the lease may stay held until it expires.
func (b *Bucket) Acquire(ctx context.Context, key string, options ...Option) (*Lease, error) {
	return b.acquire(ctx, key, true, options)
}

// TryAcquire is like [Bucket.Acquire], but fails with [ErrLeaseHeld] instead of waiting.
func (b *Bucket) TryAcquire(ctx context.Context, key string, options ...Option) (*Lease, error) {
	return b.acquire(ctx, key, false, options)
}

func (b *Bucket) acquire(ctx context.Context, key string, waits bool, options []Option) (*Lease, error) {
	ctx, unbind := b.cluster.BindWithCleanup(ctx)
	defer unbind()
	lease, err := b.newLease(key, options)
	if err == nil {
		err = b.checkHoldsLeases(ctx)
	}
	if err != nil {
		return nil, b.writeError("acquire", key, refusedRetry(options), err)
	}
	a := acquisition{lease: lease}
	if err = a.run(ctx, waits); err == nil {
		err = lease.hold()
	}
	if err == nil {
		return lease, nil
	}
	lease.end(nil)
	failure := newError(subject{op: "acquire", bucket: b.name, key: key, isWrite: true}, b.cluster, err)
	if isClean := a.abandon(ctx); !isClean {
		failure.MaybeApplied, failure.Code = true, cmp.Or(failure.Code, ErrOutcomeUnknown)
	} else if failure.MaybeApplied {
		// What the write may have done is undone.
		failure.MaybeApplied, failure.Code, failure.Refusal = false, failure.Refusal, 0
	}
	return nil, failure
}

func (b *Bucket) newLease(key string, options []Option) (*Lease, error) {
	s, err := b.prepare(forLease, key, options)
	ttl := defaultLeaseTTL
	if s.ttl.IsSet {
		ttl = s.ttl.Value
	}
	if ttl < shortestLeaseTTL {
		err = invalid("the time to live of a lease is %v, but must be at least 1s", ttl)
	}
	if err != nil {
		return nil, err
	}
	// The cluster counts whole milliseconds, and the lease must not outlast its key.
	ttl = ttl.Truncate(time.Millisecond)
	host, _ := os.Hostname()
	holder := fmt.Appendf(nil, "process %d on %s (%016x)", os.Getpid(), host, rand.Uint64())
	lease := &Lease{bucket: b, key: key, holder: holder, ttl: ttl, timeout: min(cmp.Or(s.timeout, b.cluster.Timeout()), ttl/2)}
	lease.ctx, lease.end = context.WithCancelCause(context.Background())
	return lease, nil
}

// checkHoldsLeases asks the cluster before it refuses a bucket, because the topology may be stale.
func (b *Bucket) checkHoldsLeases(ctx context.Context) error {
	if known := b.cluster.Topology().Bucket(b.name); known != nil {
		if settings := decodeSettings(known); settings.Rule == RuleConsensus && !settings.Versioning {
			return nil
		}
	}
	switch settings, err := askBucket(ctx, b.cluster, &wire.BucketShowRequest{Name: b.name}); {
	case err != nil:
		return err
	case settings.Rule != RuleConsensus:
		return invalid("a lease needs a bucket with the rule consensus")
	case settings.Versioning:
		return errLeaseVersioning
	}
	return nil
}

// An acquisition is the wait for a lease.
type acquisition struct {
	lease *Lease
	// mayBeTaken says that a write may have been applied since the key was last seen with another holder.
	mayBeTaken bool
	// unsettled is the last write with an unknown outcome, which may still take effect.
	unsettled *wire.PutRequest
}

func (a *acquisition) run(ctx context.Context, waits bool) error {
	for isWaiting := false; ; {
		err := a.take(ctx)
		isWaiting = isWaiting || errors.Is(err, ErrLeaseHeld)
		if err == nil || !waits || !a.mayPass(ctx, err, isWaiting) {
			return err
		}
		if interruption := a.lease.bucket.cluster.Pause(ctx, leasePoll/2+rand.N(leasePoll)); interruption != nil {
			if errors.Is(err, ErrLeaseHeld) {
				return fmt.Errorf("%w: %w", err, interruption)
			}
			return interruption
		}
	}
}

// mayPass reports whether an acquisition keeps waiting after this error.
func (a *acquisition) mayPass(ctx context.Context, err error, isWaiting bool) bool {
	failure, ok := errors.AsType[*cluster.Failure](err)
	if !ok {
		return errors.Is(err, ErrLeaseHeld)
	}
	if bucket := a.lease.bucket; isWaiting && cluster.TagOf(err) == wire.ErrorNoSuchBucket {
		// One node may only have lost its disk.
		return !bucket.cluster.MajorityLacks(ctx, bucket.name, a.lease.key)
	}
	return (failure.Refusal == nil || cluster.IsTransient(failure.Refusal)) && (isWaiting || failure.MaybeApplied)
}

func (a *acquisition) take(ctx context.Context) error {
	l := a.lease
	for {
		holder, revision, err := l.read(ctx)
		if err != nil {
			return err
		}
		if revision != 0 && !bytes.Equal(holder, l.holder) {
			a.mayBeTaken = false
			return fmt.Errorf("%w by %.200q", ErrLeaseHeld, holder)
		}
		request := l.putRequest(revision)
		done, err := l.write(ctx, request)
		if cluster.MaybeApplied(err) {
			a.unsettled = request
		}
		a.mayBeTaken = a.mayBeTaken || err == nil || cluster.MaybeApplied(err)
		switch {
		case err != nil && cluster.TagOf(err) != wire.ErrorConditionFailed:
			return err
		case err == nil && done.Versioning.Value == wire.VersioningEnabled:
			// The bucket has got versioning during the wait.
			return errLeaseVersioning
		case err == nil && l.timeUntil(loseAt) > 0:
			l.token = done.Dot.Counter
			return nil
		}
	}
}

// abandon releases what the acquisition may have taken, and reports whether the lease is certainly not left behind.
func (a *acquisition) abandon(ctx context.Context) (isClean bool) {
	if !a.mayBeTaken && a.unsettled == nil {
		return true
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releasePatience)
	defer cancel()
	isSettled := true
	if a.unsettled != nil {
		// The release must not overtake the write. Once its retry has succeeded or failed the condition, no attempt can take effect later.
		a.unsettled.Options.Retry = true
		_, err := a.lease.bucket.do[*wire.PutResponse](ctx, a.unsettled, &settings{timeout: releasePatience / 2})
		isSettled = !cluster.MaybeApplied(err)
	}
	wasHeld, err := a.lease.deleteKey(ctx)
	return err == nil && (isSettled || wasHeld)
}
