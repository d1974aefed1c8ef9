package kvorum

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// leasePoll is the mean pause between attempts to take or renew a lease.
	leasePoll = 200 * time.Millisecond
	// The shares of the time to live after which a lease is renewed, and lost. The rest is a margin, also for the nodes' clocks.
	renewAt = 0.25
	loseAt  = 0.7
	// releasePatience is how long a release, or a failed acquisition, tries to delete the key after its context has ended.
	releasePatience = 2 * time.Second
)

// A Lease is a lock with a time to live: a key in a consensus bucket that its holder keeps renewing. It excludes kv lock and the leases of
// the other clients.
//
// It is timed on this machine from before its write was sent, so it ends here before it ends in the cluster. A paused process may
// still act too late, so the resource that it guards should check the fencing [Lease.Token].
type Lease struct {
	bucket *Bucket
	key    string
	// holder is the key's value, which is unique to this lease.
	holder       []byte
	ttl, timeout time.Duration
	token        uint64
	ctx          context.Context
	end          context.CancelCauseFunc
	tasks        sync.WaitGroup

	mutex sync.Mutex
	// sent is when the last acknowledged write was sent. sentByWall is the same without the reading of the monotonic clock.
	sent, sentByWall time.Time
	renewalError     error
	isReleased       bool
}

// Token returns the fencing token, which is higher for each new holder. Renewals do not change it.
func (l *Lease) Token() uint64 { return l.token }

// Context returns a context that ends when the lease is lost or released. Its context.Cause is that of [Lease.Err].
// It outlives the context that was given to [Bucket.Acquire], and has none of its values.
func (l *Lease) Context() context.Context { return l.ctx }

// Done returns a channel that is closed when the lease is lost or released. After a loss, stop at once: 30 % of the time to live
// may be left, or nothing if another client has changed the key.
func (l *Lease) Done() <-chan struct{} { return l.ctx.Done() }

// Err returns nil while the lease is held, and then an error that matches [ErrLeaseLost] or [ErrLeaseReleased].
// It reads the clocks itself, so it is right even just after the machine was suspended.
func (l *Lease) Err() error {
	if l.timeUntil(loseAt) <= 0 {
		l.mutex.Lock()
		reason := errors.New("it could not be renewed in time")
		if l.renewalError != nil {
			reason = fmt.Errorf("%v: %v", reason, l.bucket.readError("renew", l.key, l.renewalError))
		}
		l.mutex.Unlock()
		l.lose(reason)
	}
	return context.Cause(l.ctx)
}

// Release ends the lease, and deletes its key so that the next holder need not wait. It fails with [ErrLeaseLost] if the key was no
// longer this lease's. After another error the lease expires by itself, and Release may be called again.
//
// It tries for at least two seconds even if the context has ended, so it can be deferred with any context, including the lease's own.
func (l *Lease) Release(ctx context.Context) error {
	l.end(l.bucket.readError("lease", l.key, ErrLeaseReleased))
	l.tasks.Wait()
	ctx, cancel := lastingAtLeast(ctx, releasePatience)
	defer cancel()
	wasHeld, err := l.deleteKey(ctx)
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.isReleased = l.isReleased || wasHeld || cluster.MaybeApplied(err); err == nil && !l.isReleased {
		err = fmt.Errorf("%w: %w", ErrLeaseLost, errKeyChanged)
	}
	return l.bucket.writeError("release", l.key, nil, err)
}

// lastingAtLeast returns a context that ends with its parent, but not before this time has passed.
func lastingAtLeast(parent context.Context, least time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(context.WithoutCancel(parent))
	timer := time.AfterFunc(least, func() {
		select {
		case <-parent.Done():
			cancel(parent.Err())
		case <-ctx.Done():
		}
	})
	return ctx, func() {
		timer.Stop()
		cancel(nil)
	}
}

var errKeyChanged = errors.New("its key has expired, or was changed by another client")

func (l *Lease) lose(reason error) {
	l.end(l.bucket.readError("lease", l.key, fmt.Errorf("%w: %w", ErrLeaseLost, reason)))
}

// timeUntil returns the time until a share of the time to live has passed.
func (l *Lease) timeUntil(share float64) time.Duration {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	// The monotonic clock stands still while the machine is suspended, and the wall clock can be set back.
	return time.Duration(float64(l.ttl)*share) - max(time.Since(l.sent), time.Since(l.sentByWall))
}

// await wakes up often, because timers stand still during a suspend too.
func (l *Lease) await(share float64) error {
	for left := l.timeUntil(share); left > 0; left = l.timeUntil(share) {
		if err := l.bucket.cluster.Pause(l.ctx, min(left, leasePoll)); err != nil {
			return err
		}
	}
	return l.bucket.cluster.Interruption(l.ctx)
}

// hold starts the lease's goroutines. The clock has one of its own, so that no request can delay the signal.
func (l *Lease) hold() error {
	for _, task := range []func(){l.watchClock, l.keepRenewing} {
		l.tasks.Add(1)
		if !l.bucket.cluster.Go(func() {
			defer l.tasks.Done()
			task()
		}) {
			return ErrClosed
		}
	}
	return nil
}

func (l *Lease) watchClock() {
	for l.Err() == nil {
		if l.await(loseAt) == ErrClosed {
			l.lose(ErrClosed)
		}
	}
}

func (l *Lease) keepRenewing() {
	for revision := l.token; l.await(renewAt) == nil && l.Err() == nil; {
		done, err := l.write(l.ctx, l.putRequest(revision))
		if err == nil {
			revision = done.Dot.Counter
			continue
		}
		// A write with an unknown outcome may have changed the revision.
		if holder, current, err := l.read(l.ctx); err == nil && bytes.Equal(holder, l.holder) {
			revision = current
		} else if err == nil {
			l.lose(errKeyChanged)
		}
		_ = l.bucket.cluster.Pause(l.ctx, min(leasePoll, l.ttl/20))
	}
}

// read returns the key's value and revision. The revision is 0 if nobody holds the lease.
func (l *Lease) read(ctx context.Context) (holder []byte, revision uint64, err error) {
	read, err := l.bucket.get(ctx, l.key, &settings{request: wire.NewOptions(), timeout: l.timeout, allowsLarge: true})
	if err != nil || len(read.Values) == 0 {
		return nil, 0, err
	}
	return read.Values[0].Bytes, read.Revision(), nil
}

func (l *Lease) putRequest(revision uint64) *wire.PutRequest {
	return &wire.PutRequest{
		Bucket: l.bucket.name, Key: l.key, Value: l.holder,
		Replaces: &wire.RevisionReplaces{Revision: revision}, Options: wire.NewOptions(), TTLMs: wire.Some(ttlMs(l.ttl)),
	}
}

func (l *Lease) write(ctx context.Context, request *wire.PutRequest) (*wire.PutResponse, error) {
	sent := time.Now()
	done, err := l.bucket.do[*wire.PutResponse](ctx, request, &settings{timeout: l.timeout})
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.renewalError = err; err == nil {
		l.sent, l.sentByWall = sent, sent.Round(0)
	}
	return done, err
}

// deleteKey deletes the key if it is still this lease's, and reports whether it was.
func (l *Lease) deleteKey(ctx context.Context) (wasHeld bool, err error) {
	for {
		holder, revision, err := l.read(ctx)
		if err != nil || !bytes.Equal(holder, l.holder) {
			return false, err
		}
		condition := &wire.RevisionReplaces{Revision: revision}
		request := &wire.DeleteRequest{Bucket: l.bucket.name, Key: l.key, Replaces: condition, Options: wire.NewOptions()}
		// The condition fails if an interrupted renewal has arrived meanwhile.
		_, err = l.bucket.do[*wire.PutResponse](ctx, request, &settings{timeout: l.timeout})
		if cluster.TagOf(err) != wire.ErrorConditionFailed {
			return err == nil, err
		}
	}
}
