package kvorum

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// catchUp returns the number of values of each key that the watch yields.
func catchUp(t *testing.T, watch *Watch) map[string]int {
	counts := map[string]int{}
	for event, err := range watch.CatchUp(t.Context()) {
		counts[must(event, err).Key] = len(event.Values)
	}
	return counts
}

func TestAWatchLosesNoEventWhenALoopEndsEarly(t *testing.T) {
	t.Parallel()
	bucket, prefix := connect(t).Bucket("default"), newKey(t)
	var items []BatchItem
	for number := range 300 {
		items = append(items, BatchItem{Key: fmt.Sprint(prefix, number)})
	}
	must(bucket.PutBatch(t.Context(), items, WithW(3)))
	watch := must(bucket.Watch(prefix, nil))
	for _, err := range watch.Events(t.Context()) {
		check(err)
		break
	}
	resumed := must(bucket.Watch(prefix, watch.State()))
	if rest := catchUp(t, resumed); len(rest) != len(items)-1 {
		t.Errorf("%d keys have followed the first", len(rest))
	}
	must(bucket.Delete(t.Context(), items[7].Key))
	if changes := catchUp(t, resumed); !maps.Equal(changes, map[string]int{items[7].Key: 0}) {
		t.Errorf("after one delete: %v", changes)
	}
}

func TestAWatchReportsTheExpiryOfASibling(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	bucket, key := connect(t).Bucket("default"), newKey(t)
	must(bucket.Put(ctx, key, []byte("lasting")))
	must(bucket.Put(ctx, key, []byte("passing"), AsSibling(), WithTTL(2*time.Second)))
	for event, err := range must(bucket.Watch(key, nil)).Events(ctx) {
		if len(must(event, err).Values) == 1 {
			break
		}
	}
}

func TestASavedDigestIsMixedWithTheExpiryAsInTheOtherClients(t *testing.T) {
	t.Parallel()
	bucket, key := connect(t).Bucket("default"), newKey(t)
	must(bucket.Put(t.Context(), key, nil))
	request := &wire.GetStateRequest{Bucket: "default", Key: key, Options: wire.NewOptions()}
	read := must(bucket.do[*wire.StateResponse](t.Context(), request, &settings{})).Digest
	// An older release saved the digest as it was read.
	watch := must(bucket.Watch(key, wire.EncodeWatchState(map[string][16]byte{key: read})))
	for index := 8; index < 16; index++ {
		read[index] ^= 0xff
	}
	if events := catchUp(t, watch); len(events) > 0 || must(wire.DecodeWatchState(watch.State()))[key] != read {
		t.Errorf("the events are %v, and the state is %x", events, watch.State())
	}
}

func TestAWatchReportsADelayAndOutlastsIt(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	bucket, key := client.Bucket("default"), newKey(t)
	must(bucket.Put(t.Context(), key, nil))
	watch := must(bucket.Watch(key, nil))
	relay.play(func(e *exchange) {
		switch tag := e.request.Tag(); {
		case tag == wire.RequestBatchGetState:
			e.refuse(&wire.TooLargeError{What: wire.LimitAnswer})
		case tag == wire.RequestGetState && !errors.Is(watch.Delay(), ErrDamaged):
			e.refuse(wire.ErrorDamaged)
		default:
			e.pass()
		}
	})
	if events := catchUp(t, watch); events[key] != 1 {
		t.Errorf("the events are %v", events)
	}
}

func TestAWatchScansAfterAGap(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	bucket, key := client.Bucket("default"), newKey(t)
	must(bucket.Put(t.Context(), key, nil))
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	poll := func(isGap bool) {
		var first sync.Once
		relay.play(func(e *exchange) {
			if e.request.Tag() != wire.RequestRecentKeys {
				e.pass()
				return
			}
			page := &wire.RecentResponse{}
			first.Do(func() { page.IsGap = isGap })
			e.answer(page)
		})
	}
	poll(false)
	for event, err := range must(bucket.Watch(key, nil)).Events(ctx) {
		if !must(event, err).Exists() {
			break
		}
		must(bucket.Delete(ctx, key))
		poll(true)
	}
}

func TestAWatchEndsWithAPermanentErrorOrItsContext(t *testing.T) {
	t.Parallel()
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for want, ctx := range map[error]context.Context{ErrNoSuchBucket: t.Context(), context.Canceled: ended} {
		var last error
		for _, last = range must(connect(t).Bucket("missing").Watch("", nil)).Events(ctx) {
		}
		expectError(t, last, want)
	}
}

func TestAWatchScansTheCoveredPartitionsWhileOthersAreDown(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	bucket, prefix := client.Bucket("default"), newKey(t)
	partitionOf := func(key string) uint32 {
		place, _ := client.cluster.Topology().Place("default", key)
		return place.Partition
	}
	covered, uncovered := prefix+"/covered", prefix+"/uncovered"
	for partitionOf(uncovered) == partitionOf(covered) {
		uncovered += "+"
	}
	var isHealed atomic.Bool
	relay.play(func(e *exchange) {
		switch list, isList := e.request.(*wire.ListDigestsRequest); {
		case e.request.Tag() == wire.RequestRecentKeys:
			e.answer(&wire.RecentResponse{})
		case !isList || isHealed.Load():
			e.pass()
		case list.Partial:
			e.answer(&wire.DigestsResponse{Uncovered: []uint32{partitionOf(uncovered)}})
		default:
			e.refuse(&wire.UncoveredError{})
		}
	})
	// Both keys were deleted since this state was saved.
	watch := must(bucket.Watch(prefix, wire.EncodeWatchState(map[string][16]byte{covered: {1}, uncovered: {1}})))
	var deleted []string
	for event, err := range watch.CatchUp(ctx) {
		if deleted = append(deleted, must(event, err).Key); isHealed.Load() {
			continue
		}
		eventually(t, func() error {
			if !errors.Is(watch.Delay(), ErrUncovered) {
				return errors.New("the watch does not report its delay")
			}
			return nil
		})
		for _, read := range relay.requests[*wire.BatchGetStateRequest]() {
			if slices.Contains(read.Keys, uncovered) {
				t.Error("a key of an uncovered partition was taken for missing")
			}
		}
		isHealed.Store(true)
	}
	if !slices.Equal(deleted, []string{covered, uncovered}) {
		t.Errorf("the events are %q", deleted)
	}
}
