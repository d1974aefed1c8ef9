package kvorum

import (
	"cmp"
	"context"
	"iter"
	"maps"
	"strings"
	"sync"

	"kvorum.internal/kvorum.git/client/go/internal/watch"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// An Event is the new state of a key. If it does not exist, the key was deleted or has expired.
// A value over 1 MiB has no bytes: read it with [Bucket.OpenValue].
type Event struct {
	Key string
	ReadResult
}

// A Watch delivers every key of a prefix, and then each key's latest state at least once, deletes included.
//
// It may skip intermediate values and has no order across keys, but never goes back to a replaced value. It runs only during a loop over
// [Watch.Events] or [Watch.CatchUp], so it needs no closing. A later loop continues with the changes that the earlier one has not yielded.
type Watch struct {
	bucket *Bucket
	prefix string

	mutex     sync.Mutex
	delivered map[string]watch.Digest
	delay     error
	isRunning bool
}

// Watch prepares a watch of the keys that begin with the prefix. The state is nil, or what [Watch.State] has returned, however long ago
// and in whichever language. The watch then skips the keys that are unchanged.
//
// A state does not record its bucket or cluster. With that of another one, the watch reports deletes of keys that this bucket never had.
func (b *Bucket) Watch(prefix string, state []byte) (*Watch, error) {
	digests, err := map[string]watch.Digest{}, error(nil)
	// An empty state is a truncated file. A fresh start would never deliver the deletes since it was saved.
	if state != nil {
		digests, err = wire.DecodeWatchState(state)
		for key := range digests {
			err = cmp.Or(err, checkKey(key))
		}
		if err != nil {
			err = invalid("the state must be nil, or the complete bytes that Watch.State has returned")
		}
	}
	if err = cmp.Or(b.nameError, checkPrefix(prefix), err); err != nil {
		return nil, b.readError("watch", prefix, err)
	}
	maps.DeleteFunc(digests, func(key string, _ watch.Digest) bool { return !strings.HasPrefix(key, prefix) })
	return &Watch{bucket: b, prefix: prefix, delivered: digests}, nil
}

// Events yields changes until the loop ends. It retries through node failures. It ends with an error only if the context ends,
// the client is closed, or the error is permanent, such as [ErrNoSuchBucket] or [ErrForbidden].
func (w *Watch) Events(ctx context.Context) iter.Seq2[Event, error] { return w.events(ctx, false) }

// CatchUp is like [Watch.Events], but ends once it has yielded all changes from before the start of the loop.
func (w *Watch) CatchUp(ctx context.Context) iter.Seq2[Event, error] { return w.events(ctx, true) }

// State returns the keys and digests of all events yielded so far, including the current one. Save it only after handling them.
func (w *Watch) State() []byte {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return wire.EncodeWatchState(w.delivered)
}

// Delay returns the error that holds back events at present, or nil. The watch keeps retrying it.
func (w *Watch) Delay() error {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return w.bucket.readError("watch", w.prefix, w.delay)
}

func (w *Watch) events(ctx context.Context, onlyBacklog bool) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		if err := w.run(ctx, onlyBacklog, yield); err != nil {
			yield(Event{}, w.bucket.readError("watch", w.prefix, err))
		}
	}
}

func (w *Watch) run(ctx context.Context, onlyBacklog bool, yield func(Event, error) bool) error {
	c := w.bucket.cluster
	digests, err := w.begin()
	if err != nil {
		return err
	}
	defer w.end()
	ctx, cancel := c.Bind(ctx)
	defer cancel()
	feed := &watch.Feed{Cluster: c, Bucket: w.bucket.name, Prefix: w.prefix, Digests: digests, Report: w.report}
	events := make(chan watch.Event)
	var failure error
	if !c.Go(func() {
		defer close(events)
		failure = feed.Run(ctx, events)
	}) {
		return ErrClosed
	}
	defer func() {
		// The channel is closed after the feed's goroutines have ended.
		cancel()
		for range events {
		}
	}()
	for event := range events {
		if event.IsCaughtUp && onlyBacklog || !event.IsCaughtUp && !w.deliver(event, yield) {
			return nil
		}
	}
	return failure
}

func (w *Watch) deliver(told watch.Event, yield func(Event, error) bool) (wantsMore bool) {
	w.mutex.Lock()
	told.SaveIn(w.delivered)
	w.mutex.Unlock()
	if told.State == nil {
		return true
	}
	event := Event{Key: told.Key, CRDT: newCRDT(told.State.Merged), Context: told.State.Context, Complete: true}
	for _, version := range told.State.Versions {
		event.Values = append(event.Values, newValue(w.bucket.name, told.Key, &version.Value))
	}
	return yield(event, nil)
}

// begin returns a copy of the digests, because the feed reads ahead of the loop.
func (w *Watch) begin() (map[string]watch.Digest, error) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if w.isRunning {
		return nil, invalid("another loop is running over this watch: use a watch for each")
	}
	w.isRunning = true
	return maps.Clone(w.delivered), nil
}

func (w *Watch) end() {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.isRunning, w.delay = false, nil
}

func (w *Watch) report(delay error) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.delay = delay
}
