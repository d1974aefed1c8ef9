package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/routing"
	"kvorum.internal/kvorum.git/client/go/internal/transport"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// unreachableRest is how long an unreachable or silent node is skipped.
	unreachableRest = 500 * time.Millisecond
	// secondLook is how long a request waits to reconnect to such a node. A slower connection completes in the background.
	secondLook = 50 * time.Millisecond
	// cutOffPatience is how long to wait for the answer of a member that may be cut off from the others.
	cutOffPatience = 2 * time.Second
)

// A link is the connection to one node, or the last attempt to open it. The cluster's mutex guards it.
type link struct {
	conn *transport.Conn
	// opening is closed when the current attempt to connect ends. It is nil if there is none.
	opening   chan struct{}
	failure   error
	restUntil time.Time
}

func (l *link) isOpen() bool { return l != nil && l.conn != nil && l.conn.IsOpen() }

// link needs the mutex.
func (c *Cluster) link(node wire.NodeID) *link {
	if c.links[node] == nil {
		c.links[node] = &link{}
	}
	return c.links[node]
}

func (c *Cluster) member(node wire.NodeID) *wire.Node {
	return cmp.Or(c.Topology().Node(node), c.newest.Load().Node(node))
}

// openConn returns the connection to a node, if there is one now.
func (c *Cluster) openConn(node wire.NodeID) *transport.Conn {
	c.mutex.RLock()
	defer c.mutex.RUnlock()
	if l := c.links[node]; l.isOpen() {
		return l.conn
	}
	return nil
}

// reach returns the connection to a node. Unless it insists, it waits only briefly and lets the connection open in the background.
func (c *Cluster) reach(ctx context.Context, node wire.NodeID, insists bool) (*transport.Conn, error) {
	if conn := c.openConn(node); conn != nil {
		return conn, nil
	}
	member := c.member(node)
	if member == nil {
		return nil, fmt.Errorf("%s is not a member", node)
	}
	l, opening, patience, err := c.startOpening(member, insists)
	if err != nil {
		return nil, err
	}
	var impatience <-chan time.Time
	if !insists {
		impatience = time.After(patience)
	}
	select {
	case <-opening:
	case <-impatience:
	case <-ctx.Done():
		return nil, fmt.Errorf("%s: connecting is taking too long", member.ClientAddress)
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if l.isOpen() {
		return l.conn, nil
	}
	if l.failure == nil {
		l.failure = fmt.Errorf("%s: connecting is taking too long, or the connection has ended", member.ClientAddress)
	}
	return nil, l.failure
}

// startOpening makes sure that a connection is open or being opened, and returns how long a request should wait for it.
func (c *Cluster) startOpening(member *wire.Node, insists bool) (l *link, opening chan struct{}, patience time.Duration, err error) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	switch l = c.link(member.ID); {
	case c.lifetime.Err() != nil:
		return nil, nil, 0, ErrClosed
	case l.isOpen():
		opening = make(chan struct{})
		close(opening)
		return l, opening, 0, nil
	case !insists && l.failure != nil && (l.opening != nil || time.Now().Before(l.restUntil)):
		return nil, nil, 0, l.failure
	case l.opening == nil:
		l.opening = make(chan struct{})
		c.tasks.Go(func() { c.open(l, member) })
	}
	if l.failure != nil {
		return l, l.opening, secondLook, nil
	}
	return l, l.opening, transport.Silence, nil
}

func (c *Cluster) open(l *link, member *wire.Node) {
	var conn *transport.Conn
	endpoint, err := transport.ParseEndpoint(member.ClientAddress)
	if err == nil {
		endpoint.Node, endpoint.Security = member.ID, c.security
		conn, err = c.dial(endpoint)
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if err == nil {
		c.adopt(conn)
	} else {
		l.failure, l.restUntil = err, time.Now().Add(unreachableRest)
	}
	close(l.opening)
	l.opening = nil
}

// dial opens a connection to a node of the right cluster, and serves it until the client is closed.
func (c *Cluster) dial(endpoint transport.Endpoint) (*transport.Conn, error) {
	conn, err := c.config.Dialer.Dial(c.lifetime, endpoint)
	if err != nil {
		return nil, err
	}
	c.mutex.Lock()
	c.config.Name = cmp.Or(c.config.Name, conn.Welcome.ClusterName)
	name := c.config.Name
	c.mutex.Unlock()
	if conn.Welcome.ClusterName != name {
		conn.Close()
		return nil, fmt.Errorf("%s: a node of the cluster %q answered, not of %q", endpoint.Address(), conn.Welcome.ClusterName, name)
	}
	if !c.Go(func() { conn.Serve(c.lifetime) }) {
		conn.Close()
		return nil, ErrClosed
	}
	return conn, nil
}

// adopt needs the mutex. It makes a new connection that of its node. It closes it instead if the node is no member, or has one already,
// on which requests may be pending.
func (c *Cluster) adopt(conn *transport.Conn) {
	if node := conn.Welcome.Node; c.member(node) == nil || c.links[node].isOpen() {
		conn.Close()
		return
	}
	l := c.link(conn.Welcome.Node)
	l.conn, l.failure = conn, nil
}

// abandonIfSilent closes a silent connection, which fails its requests over to other nodes.
func (c *Cluster) abandonIfSilent(conn *transport.Conn) {
	if !conn.IsSilent() {
		return
	}
	c.mutex.Lock()
	if l := c.links[conn.Welcome.Node]; l != nil && l.conn == conn {
		l.conn, l.restUntil = nil, time.Now().Add(unreachableRest)
		l.failure = fmt.Errorf("node %s has stopped responding", conn.Welcome.Node)
	}
	c.mutex.Unlock()
	conn.Close()
	c.suspectTopology()
}

// firstReachable returns the connection to the first of these nodes that can be used.
func (c *Cluster) firstReachable(ctx context.Context, order []wire.NodeID) (*transport.Conn, *Failure) {
	var reasons []error
	for _, node := range order {
		conn, err := c.reach(ctx, node, false)
		if err == nil {
			err = c.checkKnowsOwners(ctx, conn)
		}
		if err == nil {
			return conn, nil
		}
		c.suspectTopology()
		if reasons = append(reasons, err); ctx.Err() != nil {
			break
		}
	}
	return nil, unreachable(reasons, c.Topology().Majority())
}

// revocation returns the failure of a member that has refused the client's credentials as revoked or expired, or nil.
func (c *Cluster) revocation() *Failure {
	c.mutex.RLock()
	defer c.mutex.RUnlock()
	for _, l := range c.links {
		if !l.isOpen() && IsRevocation(greetingRefusal(l.failure)) {
			return unreachable([]error{l.failure}, 1)
		}
	}
	return nil
}

// checkKnowsOwners refuses a node that has forgotten owners with its disk. It is asked only if its greeting has lacked one.
func (c *Cluster) checkKnowsOwners(ctx context.Context, conn *transport.Conn) error {
	known, members := c.Topology(), conn.Welcome.Members
	if conn.KnowsOwners.Load() || known.HasFirstLayout() {
		return nil
	}
	if len(members) > 0 && known.HasOwnerOutside(members) {
		told, err := c.ask[*wire.TopologyResponse](ctx, conn, wire.RequestTopology, cutOffPatience)
		if err == nil && known.IsForgottenIn(routing.NewTopology(told, nil)) {
			err = errors.New("it may have forgotten other members")
		}
		if err != nil {
			return fmt.Errorf("node %s: %v", known.NodeName(conn.Welcome.Node), err)
		}
	}
	conn.KnowsOwners.Store(true)
	return nil
}

// AskNode sends a read to one node, once. A node that may have forgotten owners is not asked.
func (c *Cluster) AskNode[T wire.Response](ctx context.Context, node wire.NodeID, request wire.Request) (response T, err error) {
	c.noteRequest()
	conn, err := c.reach(ctx, node, true)
	if err == nil {
		err = c.checkKnowsOwners(ctx, conn)
	}
	if err != nil {
		return response, unreachable([]error{err}, 1)
	}
	traits := traitsOf(request)
	if !conn.Supports(traits.needs) {
		return response, &Failure{Refusal: &wire.OldNodeError{Node: c.Topology().NodeName(node)}}
	}
	traits.options.DeadlineMs = milliseconds(c.config.Timeout)
	return c.ask[T](ctx, conn, request, c.config.Timeout+answerGrace)
}

// MajorityLacks reports whether most members say that a bucket does not exist. It asks them by a read of the key.
func (c *Cluster) MajorityLacks(ctx context.Context, bucket, key string) bool {
	ctx, cancel := context.WithTimeout(ctx, cutOffPatience)
	defer cancel()
	known := c.Topology()
	var refusals atomic.Int64
	var asking sync.WaitGroup
	for _, member := range known.Nodes {
		asking.Go(func() {
			request := &wire.GetRequest{Bucket: bucket, Key: key, Options: wire.NewOptions(), AboutOnly: true}
			if _, err := c.AskNode[wire.Response](ctx, member.ID, request); TagOf(err) == wire.ErrorNoSuchBucket {
				refusals.Add(1)
			}
		})
	}
	asking.Wait()
	return int(refusals.Load()) >= known.Majority()
}

// ask sends a read over one connection, once. Its patience does not count the round trip, or the time in which bytes are moving.
func (c *Cluster) ask[T wire.Response](ctx context.Context, conn *transport.Conn, request wire.Request, patience time.Duration) (T, error) {
	var none T
	patient, cancel := context.WithTimeout(ctx, patience+conn.RoundTrip)
	defer cancel()
	if !conn.Reserve(patient) {
		return none, &Failure{Cause: transport.ErrNotSent}
	}
	answers := make(chan transport.Answer, 1)
	ticket, err := conn.Send(request, answers, time.Now())
	if err != nil {
		return none, &Failure{Cause: err}
	}
	giveUpAt, _ := patient.Deadline()
	for ctx.Err() == nil && time.Now().Before(giveUpAt) {
		select {
		case answer := <-answers:
			return decodeAnswer[T](answer)
		case <-ctx.Done():
		case <-time.After(time.Until(giveUpAt)):
			if progress := conn.Progress(&ticket); !progress.IsOvertaken && progress.MovedAt.After(ticket.SentAt) {
				giveUpAt = progress.MovedAt.Add(progress.Pause)
			}
		}
	}
	if conn.Forget(ticket); ctx.Err() != context.Canceled {
		c.abandonIfSilent(conn)
	}
	return none, &Failure{Cause: errNoAnswer}
}

func decodeAnswer[T wire.Response](answer transport.Answer) (none T, err error) {
	if answer.Body == nil {
		return none, &Failure{Cause: ErrConnectionLost}
	}
	response, err := wire.DecodeResponse(answer.Body)
	if err != nil {
		return none, &Failure{Cause: err}
	}
	if failed, ok := response.(*wire.ErrorResponse); ok {
		return none, &Failure{Refusal: failed.Error}
	}
	if wanted, ok := response.(T); ok {
		return wanted, nil
	}
	return none, &Failure{Cause: unexpected(response)}
}
