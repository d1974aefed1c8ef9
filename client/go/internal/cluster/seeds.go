package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/routing"
	"kvorum.internal/kvorum.git/client/go/internal/transport"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// nextSeedPause is how long a seed may stay silent before the next one is tried as well.
	nextSeedPause = 250 * time.Millisecond
	// unknownSeedPatience is how long Connect waits for seeds that may prove a first layout wrong. Its node would report keys as missing.
	unknownSeedPatience = 2 * time.Second
	// seedRoundTrips is what a seed needs: one for TCP, two for TLS, one for the greeting, and two for the topology.
	seedRoundTrips = 6
)

const devHint = "For kv dev, leave out the node id."

// A seed is a configured endpoint or a remembered member.
type seed struct {
	transport.Endpoint
	isBeingAsked atomic.Bool
	// answeredBy is the node that has last sent a topology from there.
	answeredBy atomic.Pointer[wire.NodeID]
}

func (s *seed) node() wire.NodeID {
	if node := s.answeredBy.Load(); node != nil {
		return *node
	}
	return s.Node
}

// A search is the state of Connect.
type search struct {
	cluster *Cluster
	unasked []*seed
	pending int
	// results has room for every seed, because some may answer after Connect has returned.
	results  chan seedResult
	reasons  []error
	mayBeDev bool
}

type seedResult struct {
	seed *seed
	err  error
}

// bootstrap gets the first topology. If that is provisional, it waits briefly for the other seeds, which then continue in the background.
func (c *Cluster) bootstrap(ctx context.Context) *Failure {
	s := &search{cluster: c, unasked: c.seeds, results: make(chan seedResult, len(c.seeds))}
	deadline, _ := ctx.Deadline()
	pause := min(nextSeedPause, time.Until(deadline)/time.Duration(len(c.seeds)+1))
	for ctx.Err() == nil && c.Topology() == nil && s.pending+len(s.unasked) > 0 {
		s.askNext()
		s.await(ctx, pause)
	}
	if c.Topology() == nil {
		return s.failure(ctx)
	}
	for !s.isSettled() && len(s.unasked) > 0 {
		s.askNext()
	}
	patience := 2 * topologyPatience
	if c.hasUnknownSeed() {
		patience = unknownSeedPatience
	}
	if conn := c.openConn(c.Topology().Source); conn != nil {
		patience += seedRoundTrips * conn.RoundTrip
	}
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for ctx.Err() == nil && !s.isSettled() && s.pending > 0 {
		s.await(ctx, patience)
	}
	return nil
}

// isSettled reports whether no other seed is worth waiting for.
func (s *search) isSettled() bool { return !s.cluster.isProvisional() && !s.cluster.hasUnknownSeed() }

func (s *search) askNext() {
	if len(s.unasked) == 0 {
		return
	}
	next := s.unasked[0]
	s.unasked, s.pending = s.unasked[1:], s.pending+1
	s.cluster.startAsking(next, func(err error) { s.results <- seedResult{next, err} })
}

// await waits for the result of one seed.
func (s *search) await(ctx context.Context, patience time.Duration) {
	select {
	case result := <-s.results:
		if s.pending--; result.err != nil {
			s.reasons = append(s.reasons, result.err)
		}
		// The config file of kv dev has node ids, but its nodes speak only plaintext over TCP.
		if errors.Is(result.err, transport.ErrNoTLS) && result.seed.IsLoopback() && result.seed.NamesNode() {
			s.mayBeDev = true
		}
	case <-time.After(patience):
	case <-ctx.Done():
	}
}

func (s *search) failure(ctx context.Context) *Failure {
	for _, seed := range s.cluster.seeds {
		if seed.isBeingAsked.Load() {
			s.reasons = append(s.reasons, fmt.Errorf("%s: no answer in time", seed.Address()))
		}
	}
	failure := unreachable(s.reasons, 1)
	if err := Ended(ctx); err != nil {
		failure.Cause = fmt.Errorf("%w: %w", failure.Cause, err)
	}
	if s.mayBeDev {
		failure.Cause = fmt.Errorf("%w. %s", failure.Cause, devHint)
	}
	return failure
}

// askSeeds asks the seeds in the background, except those that the client is connected to.
func (c *Cluster) askSeeds() {
	for _, s := range c.seeds {
		if c.openConn(s.node()) == nil {
			c.startAsking(s, func(error) {})
		}
	}
}

// startAsking does nothing while the seed is being asked.
func (c *Cluster) startAsking(s *seed, report func(error)) {
	if s.isBeingAsked.Swap(true) {
		return
	}
	c.Go(func() {
		err := c.askSeed(s)
		s.isBeingAsked.Store(false)
		report(err)
	})
}

func (c *Cluster) askSeed(s *seed) error {
	endpoint := s.Endpoint
	if c.Topology() != nil && c.security == transport.TLS {
		// A cluster that is known to use TLS is never sought in plaintext.
		endpoint.Security = transport.TLS
	}
	conn, err := c.dial(endpoint)
	if err != nil {
		return err
	}
	fresh, err := c.fetch(c.lifetime, conn, cutOffPatience)
	if err != nil {
		conn.Close()
		return fmt.Errorf("%s: cannot fetch the topology: %w", s.Address(), err)
	}
	s.answeredBy.Store(new(conn.Welcome.Node))
	if err := c.checkRemembered(fresh); err != nil {
		conn.Close()
		return err
	}
	if c.adoptSeed(conn, fresh) {
		c.replace(fresh, c.preferMajority(c.lifetime, fresh, conn))
	}
	return nil
}

// adoptSeed takes the topology and the connection of a seed, as far as they are useful. It reports whether it has taken the topology.
func (c *Cluster) adoptSeed(conn *transport.Conn, fresh *routing.Topology) (isTaken bool) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	security := transport.TLS
	if conn.IsPlain() {
		security = transport.Plain
	}
	if c.Topology() == nil {
		// Other goroutines read this only once there is a topology.
		c.security = security
	}
	if security == transport.Plain && c.security == transport.TLS {
		conn.Close()
		return false
	}
	if isTaken = c.isImprovedBy(fresh); isTaken {
		c.install(fresh)
	}
	c.adopt(conn)
	return isTaken
}

// checkRemembered refuses an initial member that has forgotten the later ones with its disk. It would answer as an empty cluster.
func (c *Cluster) checkRemembered(fresh *routing.Topology) error {
	remembered := c.config.GrownMembers
	lacksMember := slices.ContainsFunc(remembered, func(node wire.NodeID) bool { return fresh.Node(node) == nil })
	isConfigured := slices.ContainsFunc(c.config.GrownFrom, func(e transport.Endpoint) bool { return e.Node == fresh.Source })
	isOfThisCluster := isConfigured || slices.Contains(remembered, fresh.Source)
	if !fresh.HasFirstLayout() || !lacksMember || !isOfThisCluster {
		return nil
	}
	return fmt.Errorf("node %s may have lost its data: it does not know the members that joined later. "+
		"Start the other nodes, or delete %s if they are lost for good", fresh.NodeName(fresh.Source), c.config.MembersFile)
}

// hasUnknownSeed reports whether a seed that has never answered may be a member that a node with the first layout has forgotten.
func (c *Cluster) hasUnknownSeed() bool {
	known := c.Topology()
	return known.HasFirstLayout() && slices.ContainsFunc(c.seeds, func(s *seed) bool {
		if s.answeredBy.Load() != nil {
			return false
		}
		if s.NamesNode() {
			return known.Node(s.Node) == nil
		}
		return len(c.seeds) > len(known.Nodes)
	})
}
