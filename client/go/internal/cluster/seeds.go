package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/transport"
)

// nextSeedPause is how long a seed may stay silent before the next one is tried as well.
const nextSeedPause = 250 * time.Millisecond

const devHint = "For kv dev, leave out the node id."

// A dialed is the result of connecting to a seed.
type dialed struct {
	seed transport.Endpoint
	conn *transport.Conn
	err  error
}

// askSeeds fetches the topology from the first seed that gives it.
func (c *Cluster) askSeeds(ctx context.Context) *Failure {
	dialing, stopDialing := context.WithCancel(ctx)
	defer stopDialing()
	var reasons []error
	hasTopology, mayBeDev := false, false
	for result := range c.dialSeeds(dialing) {
		err := result.err
		if err == nil {
			err = c.askSeed(ctx, result)
		}
		if err != nil {
			reasons = append(reasons, err)
			// The config file of kv dev has node ids, but its nodes speak only plaintext over TCP.
			mayBeDev = mayBeDev || errors.Is(err, transport.ErrNoTLS) && result.seed.IsLoopback() && result.seed.NamesNode()
			continue
		}
		// Initial members forget the later ones with their disks. Another seed may know them.
		if !c.Topology().HasFirstLayout() || !c.hasUnknownSeed() {
			return nil
		}
		if !hasTopology {
			hasTopology = true
			defer time.AfterFunc(topologyPatience, stopDialing).Stop()
		}
	}
	if hasTopology {
		return nil
	}
	failure := unreachable(reasons)
	if err := Ended(ctx); err != nil {
		failure.Cause = fmt.Errorf("%w: %w", failure.Cause, err)
	}
	if mayBeDev {
		failure.Cause = fmt.Errorf("%w. %s", failure.Cause, devHint)
	}
	return failure
}

func (c *Cluster) askSeed(ctx context.Context, result dialed) error {
	// No other goroutine reads these settings before the first topology is known.
	if c.Topology() == nil {
		c.config.Name = cmp.Or(c.config.Name, result.conn.Welcome.ClusterName)
		c.security = transport.TLS
		if result.conn.IsPlain() {
			c.security = transport.Plain
		}
	}
	if err := c.adopt(result.conn, result.seed); err != nil {
		return err
	}
	conn := cmp.Or(c.openConn(result.conn.Welcome.Node), result.conn)
	fresh, err := c.fetch(ctx, conn, cutOffPatience)
	if err != nil {
		return fmt.Errorf("%s: cannot fetch the topology: %w", result.seed.Address(), err)
	}
	c.remember(fresh)
	c.remember(c.preferMajority(ctx, c.Topology(), conn))
	return nil
}

func (c *Cluster) hasUnknownSeed() bool {
	known := c.Topology()
	isUnknown := func(seed transport.Endpoint) bool { return seed.NamesNode() && known.Node(seed.Node) == nil }
	return len(c.config.Seeds) > len(known.Nodes) || slices.ContainsFunc(c.config.Seeds, isUnknown)
}

// dialSeeds yields the results as they arrive. It dials the next seed after each result, and after each pause without one.
func (c *Cluster) dialSeeds(ctx context.Context) iter.Seq[dialed] {
	return func(yield func(dialed) bool) {
		ctx, cancel := context.WithCancel(ctx)
		results, pending := make(chan dialed), 0
		defer func() {
			cancel()
			for ; pending > 0; pending-- {
				if late := <-results; late.conn != nil {
					late.conn.Close()
				}
			}
		}()
		pause := nextSeedPause
		if deadline, ok := ctx.Deadline(); ok {
			pause = min(pause, time.Until(deadline)/time.Duration(len(c.config.Seeds)+1))
		}
		for left := c.config.Seeds; pending > 0 || len(left) > 0 && ctx.Err() == nil; {
			var impatience <-chan time.Time
			if len(left) > 0 && ctx.Err() == nil {
				go c.dialSeed(ctx, left[0], c.Topology() != nil && c.security == transport.TLS, results)
				left, pending, impatience = left[1:], pending+1, time.After(pause)
			}
			select {
			case <-impatience:
			case result := <-results:
				if pending--; !yield(result) {
					return
				}
			}
		}
	}
}

// dialSeed does not fall back to plaintext if the cluster is known to use TLS.
func (c *Cluster) dialSeed(ctx context.Context, seed transport.Endpoint, needsTLS bool, results chan<- dialed) {
	if needsTLS {
		seed.Security = transport.TLS
	}
	conn, err := c.config.Dialer.Dial(ctx, seed)
	results <- dialed{seed, conn, err}
}
