package cluster

import (
	"context"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/routing"
	"kvorum.internal/kvorum.git/client/go/internal/transport"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// topologyAge is the age at which the topology is fetched again, whether or not requests are made.
	topologyAge = 30 * time.Second
	// topologyPause is the shortest time between two refreshes: failures must not add load.
	topologyPause = 200 * time.Millisecond
	// topologyPatience is how long one node may take to send the topology while others could send it.
	topologyPatience = 500 * time.Millisecond
	// refreshRetry is the pause after a refresh has failed. An idle client would otherwise miss a short replacement of all nodes.
	refreshRetry = 5 * time.Second
)

// follow refreshes the topology until the client is closed.
func (c *Cluster) follow() {
	for wait := topologyAge; ; {
		select {
		case <-time.After(wait):
		case <-c.suspect:
		case <-c.lifetime.Done():
			return
		}
		if wait = topologyAge; !c.refresh(c.lifetime) {
			wait = refreshRetry
		}
		c.mutex.Lock()
		close(c.refreshed)
		c.refreshed, c.refreshedAt = make(chan struct{}), time.Now()
		c.mutex.Unlock()
		if c.Pause(c.lifetime, topologyPause) != nil {
			return
		}
	}
}

// suspectTopology causes a refresh in the background.
func (c *Cluster) suspectTopology() {
	select {
	case c.suspect <- struct{}{}:
	default:
	}
}

// awaitRefresh causes a refresh and waits for it, unless one has just ended.
func (c *Cluster) awaitRefresh(ctx context.Context, patience time.Duration) {
	c.mutex.RLock()
	refreshed, isRecent := c.refreshed, time.Since(c.refreshedAt) < topologyPause
	c.mutex.RUnlock()
	if c.suspectTopology(); isRecent {
		return
	}
	select {
	case <-refreshed:
	case <-time.After(patience):
	case <-ctx.Done():
	case <-c.lifetime.Done():
	}
}

// refresh fetches the topology from any member, or else from the seeds. It accepts an outdated layout only if no member has a current one.
func (c *Cluster) refresh(ctx context.Context) (ok bool) {
	newest := c.newest.Load()
	order := newest.Order(wire.NodeID{}, routing.Place{}, c.spread.Add(1))
	for _, node := range c.Topology().Nodes {
		if newest.Node(node.ID) == nil {
			order = append(order, node.ID)
		}
	}
	var outdated *routing.Topology
	for _, node := range order {
		conn, err := c.reach(ctx, node, false)
		if err != nil {
			continue
		}
		fresh, err := c.fetch(ctx, conn, topologyPatience)
		if err != nil {
			continue
		}
		if !fresh.IsOlderThan(newest) {
			c.remember(c.preferMajority(ctx, fresh, conn))
			return true
		}
		outdated = fresh
	}
	if outdated == nil {
		return c.askSeeds(ctx) == nil
	}
	c.remember(outdated)
	return true
}

func (c *Cluster) fetch(ctx context.Context, conn *transport.Conn, patience time.Duration) (*routing.Topology, error) {
	told, err := c.ask[*wire.TopologyResponse](ctx, conn, wire.RequestTopology, patience)
	if err != nil {
		return nil, err
	}
	// Routing needs no majority, because a stale list costs only a hop.
	var list wire.Request = wire.RequestBucketList
	if conn.Supports(wire.FeatureCatalog) {
		list = &wire.LocalListRequest{List: wire.CatalogListBuckets}
	}
	listed, err := c.ask[*wire.BucketsResponse](ctx, conn, list, patience)
	if err != nil {
		return nil, err
	}
	return routing.NewTopology(told, listed.Buckets), nil
}

// preferMajority replaces the topology of a node that is cut off, whose buckets may be outdated, by that of a member that it cannot reach.
// A node from before the catalog does not notice that upgraded members have shut it out, so one of those is preferred too.
func (c *Cluster) preferMajority(ctx context.Context, known *routing.Topology, source *transport.Conn) *routing.Topology {
	isCutOff := !known.ReachesMajority()
	if !isCutOff && source.Supports(wire.FeatureCatalog) {
		return known
	}
	ctx, cancel := context.WithTimeout(ctx, topologyPatience)
	defer cancel()
	for _, node := range known.Nodes {
		if node.Up == isCutOff || node.ID == source.Welcome.Node || ctx.Err() != nil {
			continue
		}
		conn, err := c.reach(ctx, node.ID, false)
		if err != nil || !isCutOff && !conn.Supports(wire.FeatureCatalog) {
			continue
		}
		if other, err := c.fetch(ctx, conn, topologyPatience); err == nil && other.ReachesMajority() && !other.IsOlderThan(known) {
			return other
		}
	}
	return known
}

// remember makes a topology the current one, and retires the connections to former members.
func (c *Cluster) remember(fresh *routing.Topology) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if newest := c.newest.Load(); newest == nil || !fresh.IsOlderThan(newest) {
		c.newest.Store(fresh)
	} else if newest.IsForgottenIn(fresh) {
		fresh = newest
	}
	c.topology.Store(fresh)
	for node, l := range c.links {
		if c.member(node) == nil && l.opening == nil {
			if delete(c.links, node); l.conn != nil {
				l.conn.Retire()
			}
		}
	}
}
