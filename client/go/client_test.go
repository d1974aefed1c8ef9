package kvorum

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// clientGoroutines returns the stacks of the goroutines that the client's code has started.
func clientGoroutines() (stacks []string) {
	buffer := make([]byte, 4<<20)
	for stack := range strings.SplitSeq(string(buffer[:runtime.Stack(buffer, true)]), "\n\n") {
		if strings.Contains(stack, "kvorum.git/client/go") && !strings.Contains(stack, "_test.go") {
			stacks = append(stacks, stack)
		}
	}
	return stacks
}

// This test is not parallel, so no other client exists meanwhile.
func TestCloseEndsEverythingAndLeavesNoGoroutine(t *testing.T) {
	ctx, client, key := t.Context(), connect(t), newKey(t)
	bucket := client.Bucket("default")
	must(bucket.Put(ctx, key, make([]byte, wire.ValueBytes+1)))
	reader := must(bucket.Open(ctx, key))
	must(reader.Read(make([]byte, 1)))
	lease := must(client.Bucket("registers").Acquire(ctx, key, WithTTL(patience)))
	var watchError error
	for _, watchError = range must(bucket.Watch(key, nil)).Events(ctx) {
		if watchError != nil {
			break
		}
		if len(clientGoroutines()) == 0 {
			t.Fatal("the test does not recognise the client's goroutines")
		}
		// The loop's body is still running, so only Close can have ended the watch's goroutines.
		client.Close()
		expectError(t, context.Cause(lease.Context()), ErrLeaseLost, ErrClosed)
		eventually(t, func() error {
			if left := clientGoroutines(); len(left) > 0 {
				return errors.New(strings.Join(left, "\n\n"))
			}
			return nil
		})
	}
	expectError(t, watchError, ErrClosed)
	_, err := bucket.Put(ctx, key, nil)
	expectError(t, err, ErrClosed)
	_, err = reader.ReadAt(make([]byte, 1), 0)
	expectError(t, err, ErrClosed)
}

// This test is not parallel, so the second client would be the next to reuse anything that the first has left behind.
func TestAClientInASynctestBubbleSharesNothingWithOthers(t *testing.T) {
	get := func(t *testing.T) {
		bucket := connect(t).Bucket("default")
		// With the race detector, a pool drops some of its items.
		for range 10 {
			must(bucket.Get(t.Context(), "k"))
		}
	}
	// Two collections empty every pool, so that the bubble makes timers of its own.
	runtime.GC()
	runtime.GC()
	synctest.Test(t, get)
	get(t)
}

func TestAnInterruptedWriteIsInDoubtAndItsRetryTakesEffectOnce(t *testing.T) {
	t.Parallel()
	for _, cause := range []error{context.Canceled, ErrClosed} {
		relay, client := startRelay(t)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		relay.once(func(e *exchange, _ *wire.UpdateRequest) {
			if e.forward(); cause == ErrClosed {
				client.Close()
			} else {
				cancel()
			}
		})
		key := newKey(t)
		_, err := client.Bucket("counters").Apply(ctx, key, Increment(-5))
		failure := expectError(t, err, cause, ErrOutcomeUnknown)
		_, err = client.Bucket("counters").Apply(ctx, key, Increment(-5), WithRetry(failure.Operation))
		expectError(t, err, cause, ErrOutcomeUnknown)
		result := must(connect(t).Bucket("counters").Apply(t.Context(), key, Increment(-5), WithRetry(failure.Operation)))
		if value, fits := result.Counter.Int64(); value != -5 || !fits {
			t.Errorf("the counter is %v", result.Counter)
		}
	}
}

func TestAWriteWithAnEndedContextIsNotSent(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	ctx, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	_, err := client.Bucket("default").Put(ctx, "k", nil)
	expectError(t, err, context.DeadlineExceeded)
	must(client.Bucket("default").Get(t.Context(), "k"))
	if sent := relay.requests[*wire.PutRequest](); len(sent) > 0 {
		t.Error("the put was sent")
	}
}

func TestARefusedRetrySettlesAWriteOnlyInAConsensusBucket(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	relay.play(func(e *exchange) {
		if e.request.(*wire.PutRequest).Options.Retry {
			e.refuse(&wire.ConditionFailedError{Revision: 9})
		} else {
			e.cut()
		}
	})
	_, err := client.Bucket("registers").Put(t.Context(), "k", nil, IfAbsent())
	if failure := expectError(t, err, ErrConditionFailed); failure.Revision != 9 {
		t.Errorf("the revision is %d", failure.Revision)
	}
	_, err = client.Bucket("default").Put(t.Context(), "k", nil)
	if failure := expectError(t, err, ErrOutcomeUnknown); failure.Refusal != ErrConditionFailed {
		t.Errorf("the refusal is %d", failure.Refusal)
	}
}

func TestAStaleOperationGetsALaterTimeUnlessItIsInDoubt(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	bucket, key := client.Bucket("registers"), newKey(t)
	refuse := func(e *exchange, _ *wire.PutRequest) {
		e.refuse(&wire.StaleOperationError{TimeUs: uint64(time.Now().UnixMicro())})
	}
	relay.once(refuse)
	must(bucket.Put(t.Context(), key, nil))
	sent := relay.requests[*wire.PutRequest]()
	if first, second := sent[0].Options.Operation, sent[1].Options.Operation; [9]byte(first[:]) != [9]byte(second[:]) ||
		bytes.Compare(first[9:], second[9:]) >= 0 {
		t.Errorf("the id %x became %x", first, second)
	}
	relay.once(refuse)
	_, err := bucket.Put(t.Context(), key, nil, WithRetry(NewOperationID()))
	expectError(t, err, ErrOutcomeUnknown)
}

func TestMoreCallersThanANodeTakesWaitTheirTurn(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	isFull := make(chan struct{})
	var arrived, unanswered atomic.Int32
	relay.play(func(e *exchange) {
		if unanswered.Add(1) > wire.RequestsInFlight {
			t.Error("too many requests are in flight")
		}
		if arrived.Add(1) == wire.RequestsInFlight {
			close(isFull)
		}
		<-isFull
		unanswered.Add(-1)
		e.answer(&wire.GetResponse{Values: []wire.Value{{Value: []byte(e.request.(*wire.GetRequest).Key)}}})
	})
	var callers sync.WaitGroup
	for number := range wire.RequestsInFlight + 200 {
		callers.Go(func() {
			key := fmt.Sprint(number)
			if read, err := client.Bucket("default").Get(t.Context(), key); err != nil || string(read.Values[0].Bytes) != key {
				t.Errorf("%s: %+v, %v", key, read, err)
			}
		})
	}
	callers.Wait()
}

func TestASilentEndpointDoesNotPreventConnecting(t *testing.T) {
	t.Parallel()
	silent := must(net.Listen("tcp", "127.0.0.1:0"))
	defer silent.Close()
	must(connect(t, silent.Addr().String(), devEndpoints[0]).Bucket("default").Get(t.Context(), "k"))
	_, err := Connect(t.Context(), Config{Endpoints: []string{silent.Addr().String()}, Timeout: 50 * time.Millisecond})
	expectError(t, err, ErrUnreachable, context.DeadlineExceeded)
}

func TestAnotherClusterIsRefused(t *testing.T) {
	t.Parallel()
	_, err := Connect(t.Context(), Config{Endpoints: devEndpoints, Cluster: "production", Timeout: patience})
	if expectError(t, err, ErrUnreachable); !strings.Contains(err.Error(), `not of "production"`) {
		t.Error(err)
	}
}

func BenchmarkSmallRequests(b *testing.B) {
	bucket, value := connect(b).Bucket("default"), make([]byte, 256)
	for name, request := range map[string]func(key string){
		"put": func(key string) { must(bucket.Put(context.Background(), key, value)) },
		"get": func(key string) { must(bucket.Get(context.Background(), key)) },
	} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			b.SetParallelism(max(64/runtime.GOMAXPROCS(0), 1))
			b.RunParallel(func(pb *testing.PB) {
				key := newKey(b)
				must(bucket.Put(context.Background(), key, value))
				for pb.Next() {
					request(key)
				}
			})
		})
	}
}

func TestAnotherCallsErrorAsTheContextsCauseSaysNothingAboutThisCall(t *testing.T) {
	t.Parallel()
	other := &Error{Code: ErrConditionFailed, MaybeApplied: true, Err: ErrUnreachable}
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(other)
	_, err := connect(t).Bucket("default").Put(ctx, "k", nil)
	expectError(t, err, context.Canceled, other)
	expectNoMatch(t, err, ErrConditionFailed, ErrOutcomeUnknown, ErrUnreachable)
}

func TestRetriesThatADeadlineEndsEarlyMatchIt(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	relay.play(func(e *exchange) { e.refuse(&wire.OverloadedError{RetryAfterMs: uint32(patience.Milliseconds())}) })
	ctx, cancel := context.WithTimeout(t.Context(), patience/2)
	defer cancel()
	expectError(t, errorOf(client.Bucket("default").Get(ctx, "k")), ErrOverloaded, context.DeadlineExceeded)

	relay.play((*exchange).cut)
	relay.listener.Close()
	ctx, cancel = context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	expectError(t, errorOf(client.Bucket("default").Get(ctx, "k")), context.DeadlineExceeded)
}

func TestTheWaitForASessionsTurnEndsWithTheTimeoutAndWithClose(t *testing.T) {
	t.Parallel()
	client := connect(t)
	bucket, session := client.Bucket("default"), new(Session)
	must(session.enter(t.Context(), client.cluster, &cluster.Call{}))
	_, err := bucket.Put(t.Context(), "k", nil, WithSession(session), WithTimeout(time.Millisecond))
	expectError(t, err, context.DeadlineExceeded)
	go client.Close()
	expectError(t, errorOf(bucket.Get(t.Context(), "k", WithSession(session))), ErrClosed)
}
