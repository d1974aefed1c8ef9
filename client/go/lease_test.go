package kvorum

import (
	"context"
	"errors"
	"testing"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

func TestALeaseExcludesOthersUntilItIsReleased(t *testing.T) {
	t.Parallel()
	ctx, bucket, key := t.Context(), connect(t).Bucket("registers"), newKey(t)
	first := must(bucket.TryAcquire(ctx, key, WithTTL(patience)))
	expectError(t, errorOf(bucket.TryAcquire(ctx, key)), ErrLeaseHeld)
	next := make(chan *Lease)
	go func() { next <- must(bucket.Acquire(ctx, key, WithTTL(patience))) }()
	check(first.Release(ctx))
	expectError(t, first.Err(), ErrLeaseReleased)
	second := <-next
	check(first.Release(ctx))
	if read := must(bucket.Get(ctx, key)); second.Token() <= first.Token() || read.Revision() < second.Token() {
		t.Errorf("the tokens are %d and %d, and the revision is %d", first.Token(), second.Token(), read.Revision())
	}
}

func TestOnlyConsensusBucketsWithoutVersioningHoldLeases(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for name, want := range map[string]error{"default": ErrInvalidArgument, "histories": ErrInvalidArgument, "missing": ErrNoSuchBucket} {
		expectError(t, errorOf(client.Bucket(name).Acquire(t.Context(), "k")), want)
	}
}

func TestACancelledAcquisitionLeavesNoLeaseBehind(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	bucket := client.Bucket("registers")
	// On a busy machine the release may run out of time. The error then says so, and the test starts over.
	eventually(t, func() error {
		ctx, cancel := context.WithCancel(t.Context())
		key, delayed := newKey(t), make(chan *exchange, 1)
		relay.once(func(e *exchange, _ *wire.PutRequest) {
			delayed <- e
			cancel()
		})
		_, err := bucket.Acquire(ctx, key, WithTTL(patience))
		if errors.Is(err, ErrOutcomeUnknown) {
			return err
		}
		expectError(t, err, context.Canceled)
		if (<-delayed).forward(); must(bucket.Get(t.Context(), key)).Exists() {
			t.Error("the write that arrived late has taken the lease")
		}
		return nil
	})
}

func TestCloseLetsAnInterruptedAcquisitionReleaseItsLease(t *testing.T) {
	t.Parallel()
	// On a busy machine the release may run out of time. The error then says so, and the test starts over.
	eventually(t, func() error {
		relay, client := startRelay(t)
		relay.once(func(e *exchange, _ *wire.PutRequest) {
			e.forward()
			client.Close()
		})
		key := newKey(t)
		_, err := client.Bucket("registers").Acquire(t.Context(), key, WithTTL(patience))
		if len(relay.requests[*wire.PutRequest]()) > 1 && errors.Is(err, ErrOutcomeUnknown) {
			return err
		}
		expectError(t, err, ErrClosed)
		if must(connect(t).Bucket("registers").Get(t.Context(), key)).Exists() {
			t.Error("the lease was left behind")
		}
		return nil
	})
}

// age makes a lease's last write older by the wall clock alone, as a suspend of the machine does.
func age(lease *Lease, by time.Duration) {
	lease.mutex.Lock()
	defer lease.mutex.Unlock()
	lease.sentByWall = lease.sentByWall.Add(-by)
}

func TestALeaseIsLostAfterASuspend(t *testing.T) {
	t.Parallel()
	lease := must(connect(t).Bucket("registers").Acquire(t.Context(), newKey(t), WithTTL(time.Hour)))
	age(lease, 43*time.Minute)
	expectError(t, lease.Err(), ErrLeaseLost)
	<-lease.Done()
}

func TestALeaseSurvivesARenewalWithAnUnknownOutcomeButNotAnotherWriter(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	ctx, bucket, key := t.Context(), client.Bucket("registers"), newKey(t)
	lease := must(bucket.Acquire(ctx, key, WithTTL(time.Hour)))
	relay.once(func(e *exchange, _ *wire.PutRequest) {
		e.forward()
		e.answer(wire.ResponseDone)
	})
	age(lease, 16*time.Minute)
	eventually(t, func() error {
		if check(lease.Err()); lease.timeUntil(renewAt) < 0 {
			return errors.New("the lease was not renewed")
		}
		return nil
	})
	must(bucket.Put(ctx, key, []byte("another holder")))
	age(lease, 16*time.Minute)
	<-lease.Done()
	expectError(t, lease.Err(), ErrLeaseLost, errKeyChanged)
	expectError(t, lease.Release(ctx), ErrLeaseLost)
	expectValue(t, bucket, key, "another holder")
}

func TestALeaseOutlivesItsAcquisitionAndIsReleasedUnderAnEndedContext(t *testing.T) {
	t.Parallel()
	bucket := connect(t).Bucket("registers")
	for _, usesOwnContext := range []bool{false, true} {
		ctx, cancel := context.WithCancel(t.Context())
		key := newKey(t)
		lease := must(bucket.Acquire(ctx, key, WithTTL(time.Hour)))
		cancel()
		if check(lease.Context().Err()); usesOwnContext {
			ctx = lease.Context()
		}
		// On a busy machine the release may run out of time.
		eventually(t, func() error { return lease.Release(ctx) })
		if must(bucket.Get(t.Context(), key)).Exists() {
			t.Error("the key is still held")
		}
	}
}

func TestAReleaseUnderAnEndedContextGivesUp(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	lease := must(client.Bucket("registers").Acquire(t.Context(), newKey(t), WithTTL(time.Hour)))
	relay.play(func(*exchange) {})
	expectError(t, lease.Release(lease.Context()), context.Canceled)
}

func TestACallUnderALostLeaseSaysSo(t *testing.T) {
	t.Parallel()
	client, key := connect(t), newKey(t)
	lease := must(client.Bucket("registers").Acquire(t.Context(), key, WithTTL(time.Hour)))
	age(lease, time.Hour)
	<-lease.Done()
	ctx, bucket := lease.Context(), client.Bucket("default")
	for _, err := range []error{
		errorOf(bucket.Put(ctx, key, nil)),
		errorOf(bucket.Get(ctx, key, WithSession(&Session{}))),
		errorOf(bucket.Upload(ctx, key, stream(nil))),
		errorOf(Connect(ctx, Config{Endpoints: devEndpoints})),
	} {
		expectError(t, err, ErrLeaseLost, context.Canceled)
	}
}
