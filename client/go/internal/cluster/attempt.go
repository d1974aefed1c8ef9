package cluster

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/routing"
	"kvorum.internal/kvorum.git/client/go/internal/transport"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	backoffFirst   = 20 * time.Millisecond
	backoffLongest = time.Second
	// wholeBelow is the remaining time that is too short to be shared between two attempts.
	wholeBelow = 500 * time.Millisecond
	// cheapBytes is the size of a write whose hedge hardly loads a slow link: it takes 30 ms at 1 Mbit/s.
	cheapBytes = 4 << 10
	// bulkHedgeDelay outlasts the stalls of a wireless link, and a slow disk. The hedge of a piece moves megabytes.
	bulkHedgeDelay = 3 * time.Second
)

// attempt sends the request to the best node, and sets the time of the next attempt. It may wait, so it returns the current time.
func (o *operation) attempt(now time.Time) time.Time {
	if o.waitsForLink(now) {
		o.nextAt = now.Add(o.cluster.hedging.delay())
		return now
	}
	o.nextAt = time.Time{}
	conn := o.firstOwner()
	if conn == nil || !conn.TryReserve() {
		if conn = o.choose(); conn == nil {
			return time.Now()
		}
		now = time.Now()
	}
	o.send(conn, now)
	return now
}

// waitsForLink reports whether a hedge must wait, because it would share a slow link with an attempt and slow it further.
func (o *operation) waitsForLink(now time.Time) bool {
	for index := range o.flights {
		f := &o.flights[index]
		// The hedge of a small request gets past the transfers on its first connection, which may save a lease.
		isSmall := f.ticket.Bytes <= cheapBytes && !o.is(patient) && (o.is(write) || f.conn.FetchesRange())
		if movedAt, pause := o.progress(f); !isSmall && now.Sub(movedAt) < pause {
			return true
		}
	}
	return false
}

// progress returns when the bytes of an attempt last moved, and how long they may pause.
func (o *operation) progress(f *flight) (movedAt time.Time, pause time.Duration) {
	p := f.conn.Progress(&f.ticket)
	movedAt, pause = p.MovedAt, p.Pause
	// A node takes a while for a large answer, so an overtaken one may be arriving by now.
	mayBeArriving := o.is(patient) && p.IsReceiving
	if p.IsOvertaken && !mayBeArriving {
		movedAt, pause = f.ticket.SentAt, 0
	}
	if o.is(bulk) {
		pause = max(pause, bulkHedgeDelay)
	}
	return movedAt, pause
}

// prolongMovingFlights gives more time to the attempts whose bytes are seen to move, because another one would have to start over.
func (o *operation) prolongMovingFlights(now time.Time) {
	for index := range o.flights {
		f := &o.flights[index]
		if now.Before(f.giveUpAt) {
			continue
		}
		movedAt, pause := o.progress(f)
		// With a short timeout, a long pause would leave no time for another node.
		until := movedAt.Add(min(pause, now.Sub(f.ticket.SentAt)/2))
		if !until.After(now) {
			continue
		}
		if o.is(transfer) {
			// It needs time for a retry, too. A watch has its own retries.
			o.extendTo(until.Add(o.timeout))
		}
		if end := o.end.Add(o.grace); !o.is(patient) && end.Before(until) {
			until = end
		}
		f.giveUpAt = until
	}
}

// firstOwner is the shortcut for the usual first attempt. It neither waits nor allocates, and returns nil in all other cases.
func (o *operation) firstOwner() *transport.Conn {
	if o.rounds > 0 || o.key == "" || o.call.Node != (wire.NodeID{}) {
		return nil
	}
	topology := o.cluster.Topology()
	place, ok := topology.Place(o.bucket, o.key)
	if !ok {
		return nil
	}
	if owner := topology.Node(place.Node(0)); owner == nil || !owner.Up {
		return nil
	}
	conn := o.cluster.openConn(place.Node(0))
	if conn == nil || !conn.Supports(o.needs) || !topology.HasFirstLayout() && !conn.KnowsOwners.Load() {
		return nil
	}
	return conn
}

// choose returns a connection with room for the request, or nil if no attempt can be made now.
func (o *operation) choose() *transport.Conn {
	c, isHedge := o.cluster, len(o.flights) > 0
	if o.attemptsLeft == 0 || len(o.flights) == mostFlights {
		return nil
	}
	ctx, cancel := context.WithDeadline(o.ctx, o.end)
	defer cancel()
	// A bucket that the topology does not list may be newer than the topology.
	if o.wantsRefresh || !isHedge && o.bucket != "" && c.Topology().Bucket(o.bucket) == nil {
		o.wantsRefresh = false
		c.awaitRefresh(ctx, min(time.Until(o.end)/2, 2*topologyPatience))
	}
	conn, failure := c.firstReachable(ctx, o.order())
	switch {
	case failure != nil && isHedge:
	case failure == nil && ctx.Err() != nil:
		o.isOutOfTime = true
	case failure != nil:
		o.rounds++
		if o.last = failure; !isDenial(failure.Refusal) {
			o.schedule(retry{refresh: true})
		}
	case !conn.Supports(o.needs):
		if !isHedge {
			o.last = &Failure{Refusal: &wire.OldNodeError{Node: c.Topology().NodeName(conn.Welcome.Node)}}
		}
	case isHedge:
		if c.hedging.spend(time.Now()) && conn.TryReserve() {
			return conn
		}
		o.nextAt = time.Now().Add(c.hedging.delay())
	case conn.TryReserve() || o.awaitRoom(ctx, conn):
		return conn
	}
	return nil
}

// awaitRoom waits while a node has as many requests as it takes. Like an attempt, this gets only part of the remaining time.
func (o *operation) awaitRoom(ctx context.Context, conn *transport.Conn) bool {
	ctx, cancel := context.WithTimeout(ctx, o.window(time.Now()))
	defer cancel()
	if conn.Reserve(ctx) {
		return true
	}
	o.cluster.abandonIfSilent(conn)
	o.rounds++
	o.scheduleRetry(conn.Welcome.Node, retry{elsewhere: true})
	return false
}

// order lists the nodes for the next attempt. The node that may have applied an earlier one comes first, unless it is avoided.
func (o *operation) order() []wire.NodeID {
	topology, spread := o.cluster.Topology(), o.part.Value
	if !o.part.IsSet {
		spread = o.cluster.spread.Add(1)
	}
	order := topology.Order(cmp.Or(o.firstCoordinator, o.call.Node), o.place(), spread)
	order = slices.DeleteFunc(order, func(node wire.NodeID) bool { return slices.Contains(o.avoided, node) })
	return slices.DeleteFunc(append(order, o.avoided...), func(node wire.NodeID) bool {
		return slices.ContainsFunc(o.flights, func(f flight) bool { return f.conn.Welcome.Node == node })
	})
}

func (o *operation) place() (place routing.Place) {
	if o.key != "" {
		place, _ = o.cluster.Topology().Place(o.bucket, o.key)
	}
	return place
}

// window returns the time that an attempt gets.
func (o *operation) window(now time.Time) time.Duration {
	left := o.end.Sub(now)
	if left > wholeBelow {
		return left / 2
	}
	return left
}

func (o *operation) send(conn *transport.Conn, now time.Time) {
	request, window, isRetry := o.call.Request, o.window(now), o.isRetry()
	if o.options != nil {
		o.options.DeadlineMs, o.options.Retry = milliseconds(min(window, o.timeout)), isRetry
	}
	if o.call.Session != nil {
		request = &wire.InSessionRequest{Session: *o.call.Session, Request: request}
	}
	o.rounds++
	o.attemptsLeft--
	ticket, err := conn.Send(request, o.answers, now)
	if err != nil {
		o.handleUnsent(conn, err)
		return
	}
	o.flights = append(o.flights, flight{conn: conn, ticket: ticket, giveUpAt: now.Add(window + o.grace), isRetry: isRetry})
	if o.mayHedge() {
		o.nextAt = now.Add(o.cluster.hedging.delay())
	}
}

func (o *operation) handleUnsent(conn *transport.Conn, err error) {
	if oversized, ok := errors.AsType[*transport.OversizedError](err); ok {
		refusal := &wire.TooLargeError{What: wire.LimitBatch, Size: uint64(oversized.Bytes), Limit: wire.FrameBytes}
		o.last, o.isOver = &Failure{Refusal: refusal, Cause: err}, true
		return
	}
	o.last = unreachable([]error{err}, 1)
	o.scheduleRetry(conn.Welcome.Node, retry{})
}

func (o *operation) mayHedge() bool {
	if _, isBatch := o.call.Request.(*wire.BatchPutRequest); isBatch {
		// In a consensus bucket, the response could report an item as refused that the hedge then applies.
		settings := o.cluster.Topology().Bucket(o.bucket)
		return settings != nil && settings.Rule != wire.MergeRuleConsensus
	}
	return o.options != nil && !o.is(unhedged)
}

// scheduleRetry plans another attempt after one at this node has failed.
func (o *operation) scheduleRetry(node wire.NodeID, next retry) {
	o.avoided = slices.DeleteFunc(o.avoided, func(avoided wire.NodeID) bool { return avoided == node })
	if next.elsewhere {
		o.avoided = append(o.avoided, node)
	}
	o.schedule(next)
}

// schedule backs off exponentially, with full jitter.
func (o *operation) schedule(next retry) {
	bound := min(backoffFirst<<min(max(o.rounds-1, 0), 16), backoffLongest)
	o.wantsRefresh, o.nextAt = next.refresh, time.Now().Add(next.after+rand.N(bound))
	if o.isOutOfTime = !o.nextAt.Before(o.end); o.attemptsLeft == 0 || o.isOutOfTime {
		o.nextAt = time.Time{}
	}
}

func milliseconds(length time.Duration) uint32 {
	return uint32(max(min(length, wire.LongestDeadline).Milliseconds(), 1))
}
