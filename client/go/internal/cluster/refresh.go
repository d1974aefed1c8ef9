package cluster

import (
	"context"
	"slices"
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
	// provisionalAge is the age at which a request causes a refresh of a provisional topology.
	provisionalAge = time.Second
)

// follow refreshes the topology until the client is closed.
func (c *Cluster) follow() {
	isProvisional := c.isProvisional()
	for wait := topologyAge; ; {
		if c.provisionalUntil.Store(nil); isProvisional {
			c.provisionalUntil.Store(new(time.Now().Add(provisionalAge)))
		}
		select {
		case <-time.After(wait):
		case <-c.suspect:
		case <-c.lifetime.Done():
			return
		}
		isConfirmed := c.refresh(c.lifetime)
		if wait = topologyAge; !isConfirmed {
			wait = refreshRetry
		}
		isProvisional = !isConfirmed || c.isProvisional()
		if isProvisional {
			c.askSeeds()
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

// isProvisional reports whether another node may know better: the topology's node is cut off or outdated, or may have forgotten members.
func (c *Cluster) isProvisional() bool {
	known := c.Topology()
	// In plaintext the unknown seeds are the other ports of kv dev, where another cluster may start.
	return !known.ReachesMajority() || known.IsOlderThan(c.newest.Load()) || c.security == transport.TLS && c.hasUnknownSeed()
}

// noteRequest causes a refresh if a provisional topology is due for one.
func (c *Cluster) noteRequest() {
	if due := c.provisionalUntil.Load(); due != nil && time.Now().After(*due) && c.provisionalUntil.CompareAndSwap(due, nil) {
		c.suspectTopology()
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

// refresh fetches the topology from the members, and reports whether one has the newest layout.
func (c *Cluster) refresh(ctx context.Context) (isConfirmed bool) {
	before, newest := c.Topology(), c.newest.Load()
	order := newest.Order(wire.NodeID{}, routing.Place{}, c.spread.Add(1))
	for _, node := range before.Nodes {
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
			c.replace(before, c.preferMajority(ctx, fresh, conn))
			return true
		}
		// A whole cluster goes back to an older layout if it is restored from a backup.
		if fresh.ReachesMajority() && newest.Node(fresh.Source) != nil && !newest.IsForgottenIn(fresh) {
			outdated = fresh
		}
	}
	if outdated != nil {
		c.replace(before, outdated)
	}
	return false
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
	ctx, cancel := context.WithTimeout(ctx, topologyPatience+seedRoundTrips*source.RoundTrip)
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

// replace installs the result of a refresh. If the topology has changed meanwhile, as by a seed's answer, it must be an improvement.
func (c *Cluster) replace(before, fresh *routing.Topology) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	switch {
	case c.Topology() == before && fresh.IsOlderThan(c.newest.Load()):
		c.topology.Store(fresh)
	case c.Topology() == before || c.isImprovedBy(fresh):
		c.install(fresh)
	}
}

// isImprovedBy needs the mutex. It never prefers an older layout, so a removed node that is switched on again cannot capture the client.
func (c *Cluster) isImprovedBy(fresh *routing.Topology) bool {
	newest := c.newest.Load()
	switch {
	case newest == nil || newest.IsOlderThan(fresh):
		return true
	case !fresh.ReachesMajority():
		return false
	case newest.SharesMemberWith(fresh):
		return !fresh.IsOlderThan(newest)
	}
	// A restart of kv dev creates another cluster at the same ports.
	isConnected := slices.ContainsFunc(newest.Nodes, func(node wire.Node) bool { return c.links[node.ID].isOpen() })
	return c.security == transport.Plain && !(isConnected && newest.ReachesMajority())
}

// install needs the mutex. It makes a topology the current and newest one, and retires the connections to former members.
func (c *Cluster) install(fresh *routing.Topology) {
	c.newest.Store(fresh)
	c.topology.Store(fresh)
	for node, l := range c.links {
		if c.member(node) == nil && l.opening == nil {
			if delete(c.links, node); l.conn != nil {
				l.conn.Retire()
			}
		}
	}
}
