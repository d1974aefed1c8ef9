// Package watch finds the changed keys of a prefix, by the rules in section 23 of protocol/README.md.
//
// Polls and scans only name the keys that may have changed. Their state comes from strict reads, one at a time for each key.
// One goroutine owns all state. Each request runs in a goroutine of its own, and hands a function back that applies its result.
package watch

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// pollInterval is the time between two polls of a node, and the pause after a failed request.
	pollInterval = 200 * time.Millisecond
	// mostChangedKeys limits the keys that wait to be read. If there are more, a scan finds them later.
	mostChangedKeys = 250_000
)

// A Digest changes with every write to a key. It is zero for a key without a value.
type Digest = [16]byte

// An Event is the new state of a key, with the digest to save once it is handled.
type Event struct {
	Key    string
	Digest Digest
	// State is nil if only the form of the digest has changed.
	State *wire.KeyState
	// IsCaughtUp marks the one event without a key that follows all changes from before the start.
	IsCaughtUp bool
}

// A Feed is one run of a watch.
type Feed struct {
	Cluster        *cluster.Cluster
	Bucket, Prefix string
	// Digests has the digest of each key's last read. The feed modifies it.
	Digests map[string]Digest
	// Report is told regularly which error delays the feed, if any.
	Report func(error)

	ctx     context.Context
	workers sync.WaitGroup
	results chan func()
	events  []Event
	failure error

	expiries expiries
	polls
	scans
	reads
}

type keySet map[string]bool

// Run sends events until the context ends or an error is permanent. The context must end with the client.
func (f *Feed) Run(ctx context.Context, events chan<- Event) error {
	ctx, cancel := context.WithCancel(ctx)
	defer f.workers.Wait()
	defer cancel()
	f.ctx, f.results = ctx, make(chan func())
	f.expiries = expiries{expiresAtMs: map[string]uint64{}, readAtMs: map[string]uint64{}}
	f.polls = polls{nodes: map[wire.NodeID]*polledNode{}}
	f.scans = scans{begun: time.Now(), hasGap: true, backlog: keySet{}}
	f.reads = reads{pending: keySet{}, reading: keySet{}, errors: map[string]error{}}
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()
	for f.startPolls(); f.failure == nil; {
		f.advanceScans()
		f.startReads()
		var next Event
		var out chan<- Event
		if len(f.events) > 0 {
			next, out = f.events[0], events
		}
		select {
		case out <- next:
			f.events[0], f.events = Event{}, f.events[1:]
		case apply := <-f.results:
			apply()
		case <-ticker.C:
			f.startPolls()
			f.queue(f.expiries.takeDue(time.Now())...)
			f.Report(f.delay())
		case <-ctx.Done():
			return f.Cluster.Interruption(ctx)
		}
	}
	return f.failure
}

// spawn runs a request in the background. The function that it returns then runs in the feed's own goroutine.
func (f *Feed) spawn(request func() (apply func())) {
	f.workers.Go(func() {
		select {
		case f.results <- request():
		case <-f.ctx.Done():
		}
	})
}

// ask pauses after a failure, so that its caller may try again at once.
func (f *Feed) ask[T wire.Response](request wire.Request) (T, error) {
	response, err := f.Cluster.Do[T](f.ctx, &cluster.Call{Request: request})
	if err != nil {
		_ = f.Cluster.Pause(f.ctx, pollInterval)
	}
	return response, err
}

// check returns the error, and ends the feed if it is permanent and one node can tell.
func (f *Feed) check(err error) error {
	if f.isPermanent(err) && !needsMajority(err) {
		f.failure = err
	}
	return err
}

// needsMajority reports whether a node that has lost its disk would give this error by mistake. The polls then decide.
func needsMajority(err error) bool {
	tag := cluster.TagOf(err)
	return tag == wire.ErrorNoSuchBucket || tag == wire.ErrorUnauthenticated && !cluster.IsRevocation(cluster.RefusalOf(err))
}

func (f *Feed) isPermanent(err error) bool {
	if old, ok := cluster.RefusalOf(err).(*wire.OldNodeError); ok {
		// A node with a new disk reports the members that it has not met yet as old.
		isDown := slices.ContainsFunc(f.Cluster.Topology().Nodes, func(node wire.Node) bool { return node.Name == old.Node && !node.Up })
		return !f.isSupported && !isDown
	}
	switch cluster.TagOf(err) {
	case wire.ErrorNoSuchBucket, wire.ErrorForbidden, wire.ErrorUnauthenticated, wire.ErrorInvalidArgument, wire.ErrorTooLarge:
		return true
	}
	return false
}

// delay returns one of the errors that hold back events at present.
func (f *Feed) delay() error {
	for _, err := range f.errors {
		return err
	}
	return cmp.Or(f.pollError, f.scanError, f.silenceError)
}
