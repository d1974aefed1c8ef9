// Package cluster is the core of the client: it keeps one connection per node, follows the membership, and retries and hedges requests.
//
// After connecting, the client tracks the members, even when idle, so it survives the replacement of every node. It asks its seeds again
// only while its topology is provisional. A request runs in its caller's goroutine, with all its attempts.
package cluster

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/routing"
	"kvorum.internal/kvorum.git/client/go/internal/transport"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// closePatience is how long Close waits for the calls that clean up. One of them may be stuck in its caller's reader.
const closePatience = 3 * time.Second

// Config has the settings of a [Cluster].
type Config struct {
	Seeds  []transport.Endpoint
	Dialer transport.Dialer
	// GrownMembers are those that kv has saved in MembersFile, if it has seen a later layout than the first.
	GrownMembers []wire.NodeID
	// GrownFrom are the endpoints in the config file of those members. They may name former ones.
	GrownFrom   []transport.Endpoint
	MembersFile string
	// Name is the cluster's name. If it is empty, the first node that answers decides it.
	Name string
	// Timeout applies to each call that has none of its own.
	Timeout time.Duration
}

// A Cluster is the state that all requests of a client share.
type Cluster struct {
	config Config
	seeds  []*seed
	// security is how members are reached: as the first seed that answered was.
	security transport.Security
	// lifetime ends with Close.
	lifetime context.Context
	end      context.CancelCauseFunc
	tasks    sync.WaitGroup
	// accepting ends when Close begins. The lifetime lasts until the calls in cleanups have returned.
	accepting     context.Context
	stopAccepting context.CancelFunc
	cleanups      sync.WaitGroup

	topology atomic.Pointer[routing.Topology]
	// newest has the newest layout seen so far. Its members are asked first, because a removed node may report a stale list.
	newest atomic.Pointer[routing.Topology]
	// provisionalUntil is the time after which a request causes a refresh. It is nil unless the topology is provisional.
	provisionalUntil atomic.Pointer[time.Time]
	suspect          chan struct{}
	hedging          hedging
	spread           atomic.Uint64
	// downloads and uploads are separate, because a link has a speed for each direction.
	downloads, uploads *throttle
	// operations saves a channel, a timer and their garbage for each request. Each client has its own pool, because a timer that was
	// made in a bubble of testing/synctest ends the process if it is used outside.
	operations sync.Pool

	mutex sync.RWMutex
	links map[wire.NodeID]*link
	// refreshed is closed when the next refresh of the topology ends.
	refreshed   chan struct{}
	refreshedAt time.Time
}

// Connect fetches the topology from the first seed that gives it. The context limits only that.
func Connect(ctx context.Context, config Config) (*Cluster, error) {
	c := &Cluster{config: config, suspect: make(chan struct{}, 1), links: map[wire.NodeID]*link{}, refreshed: make(chan struct{})}
	c.lifetime, c.end = context.WithCancelCause(context.Background())
	c.accepting, c.stopAccepting = context.WithCancel(context.Background())
	c.downloads, c.uploads = newThrottle(mostRanges), newThrottle(mostPieces)
	for _, endpoint := range config.Seeds {
		c.seeds = append(c.seeds, &seed{Endpoint: endpoint})
	}
	c.operations.New = newOperation
	c.spread.Store(rand.Uint64N(1024))
	c.hedging.budget = hedgesSaved * hedgeCost
	ctx, cancel := context.WithTimeout(ctx, config.Timeout)
	defer cancel()
	if failure := c.bootstrap(ctx); failure != nil {
		c.Close()
		return nil, failure
	}
	c.Go(c.follow)
	return c, nil
}

// Close fails all calls, and waits for the goroutines that [Cluster.Go] has started.
func (c *Cluster) Close() {
	c.awaitCleanups()
	// With the lock, no goroutine is added after the wait has begun.
	c.mutex.Lock()
	c.end(ErrClosed)
	c.mutex.Unlock()
	c.tasks.Wait()
}

// awaitCleanups interrupts the calls of [Cluster.BindWithCleanup], and waits for them while the connections are still open.
func (c *Cluster) awaitCleanups() {
	// With the lock, no call is added after the wait has begun.
	c.mutex.Lock()
	c.stopAccepting()
	c.mutex.Unlock()
	returned := make(chan struct{})
	go func() {
		c.cleanups.Wait()
		close(returned)
	}()
	select {
	case <-returned:
	case <-c.lifetime.Done():
	case <-time.After(closePatience):
	}
}

// Go runs a task in a goroutine for which Close waits. The task must end with [Cluster.Lifetime]. It is not run after Close.
func (c *Cluster) Go(task func()) (isStarted bool) {
	c.mutex.RLock()
	defer c.mutex.RUnlock()
	if c.lifetime.Err() != nil {
		return false
	}
	c.tasks.Go(task)
	return true
}

// Lifetime returns a context that ends with [ErrClosed] as its cause.
func (c *Cluster) Lifetime() context.Context { return c.lifetime }

// Bind returns a context that also ends with the client.
func (c *Cluster) Bind(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(c.lifetime, func() { cancel(ErrClosed) })
	return ctx, func() {
		stop()
		cancel(nil)
	}
}

// BindWithCleanup is like [Cluster.Bind] for a call that must undo its work if it is interrupted. Close ends the context first, and
// lets the call send requests until it has called done, for up to three seconds.
func (c *Cluster) BindWithCleanup(ctx context.Context) (bound context.Context, done func()) {
	bound, cancel := context.WithCancelCause(ctx)
	c.mutex.RLock()
	defer c.mutex.RUnlock()
	if c.accepting.Err() != nil {
		cancel(ErrClosed)
		return bound, func() {}
	}
	c.cleanups.Add(1)
	stop := context.AfterFunc(c.accepting, func() { cancel(ErrClosed) })
	return bound, func() {
		stop()
		cancel(nil)
		c.cleanups.Done()
	}
}

// Interruption returns why a call must end now: the context has ended, or the client is closed. Otherwise it returns nil.
func (c *Cluster) Interruption(ctx context.Context) error {
	if c.lifetime.Err() != nil || c.accepting.Err() != nil && context.Cause(ctx) == ErrClosed {
		return ErrClosed
	}
	return Ended(ctx)
}

// Pause waits for some time, and then returns the [Cluster.Interruption].
func (c *Cluster) Pause(ctx context.Context, length time.Duration) error {
	select {
	case <-time.After(length):
	case <-ctx.Done():
	case <-c.lifetime.Done():
	}
	return c.Interruption(ctx)
}

// Topology returns the last known topology.
func (c *Cluster) Topology() *routing.Topology { return c.topology.Load() }

// Timeout returns the timeout of calls that have none of their own.
func (c *Cluster) Timeout() time.Duration { return c.config.Timeout }

// LearnBucket adds a bucket to the topology.
func (c *Cluster) LearnBucket(bucket wire.Bucket) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.topology.Store(c.Topology().WithBucket(bucket))
}
