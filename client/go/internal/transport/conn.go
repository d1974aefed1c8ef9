// Package transport opens connections to nodes, verifies them, and pipelines requests over them.
//
// A connection has two goroutines. One writes the frames that callers have queued, many in one system call. The other hands each answer
// to the channel that waits for it. Callers decode their answers themselves.
package transport

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/pieces"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// Silence is how long a connection must receive nothing after a request to count as silent.
const Silence = 300 * time.Millisecond

// ErrNotSent says that the connection ended before the request was queued.
var ErrNotSent = errors.New("the connection closed before the request was sent")

// An OversizedError says that a request does not fit in a frame. It was not sent.
type OversizedError struct {
	Bytes int
}

func (e *OversizedError) Error() string {
	return fmt.Sprintf("a request of %d bytes is over the limit of 16 MiB", e.Bytes)
}

// An Answer ends the wait for a request. Body is nil if the connection was lost.
type Answer struct {
	Conn *Conn
	Body []byte
}

// A pending is a request without an answer.
type pending struct {
	// answers is nil if the request is forgotten.
	answers chan<- Answer
	sentAt  time.Time
	bytes   int
	isRange bool
}

// A Conn is a connection after the greetings. It is safe for concurrent use.
type Conn struct {
	Welcome *wire.WelcomeGreeting
	// RoundTrip is how long the exchange of greetings took.
	RoundTrip time.Duration
	// KnowsOwners is set once the node was found not to have forgotten an owner. That holds until it restarts.
	KnowsOwners atomic.Bool

	socket *meteredSocket
	stream net.Conn
	// slots has an element for each request that the node has not answered, even if its caller has left. That bounds the queues.
	slots  chan struct{}
	ended  chan struct{}
	lastID atomic.Uint64
	traffic

	mutex   sync.Mutex
	hasWork sync.Cond
	waiting map[uint64]pending
	frames  []byte
	// largeFrames wait in a queue of their own, so that small requests overtake them.
	largeFrames [][]byte
	// unanswered is the first forgotten request after which nothing was heard.
	unanswered          Ticket
	isClosed, isRetired bool
}

func newConn(socket *meteredSocket, stream net.Conn, welcome *wire.WelcomeGreeting) *Conn {
	c := &Conn{
		Welcome: welcome,
		socket:  socket,
		stream:  stream,
		slots:   make(chan struct{}, wire.RequestsInFlight),
		ended:   make(chan struct{}),
		waiting: map[uint64]pending{},
	}
	c.hasWork.L = &c.mutex
	return c
}

// IsPlain reports whether the connection has no TLS.
func (c *Conn) IsPlain() bool { return c.stream == net.Conn(c.socket) }

// Supports reports whether the node has all these features.
func (c *Conn) Supports(features uint64) bool { return features&^c.Welcome.Features == 0 }

// IsOpen reports whether requests can still be sent.
func (c *Conn) IsOpen() bool {
	select {
	case <-c.ended:
		return false
	default:
		return true
	}
}

// TryReserve reserves room for one [Conn.Send], if there is some now.
func (c *Conn) TryReserve() bool {
	select {
	case c.slots <- struct{}{}:
		return true
	default:
		return false
	}
}

// Reserve waits for room for one [Conn.Send], and reports whether it got some.
func (c *Conn) Reserve(ctx context.Context) bool {
	waited := Ticket{SentAt: time.Now(), heard: c.socket.heard.Load()}
	select {
	case c.slots <- struct{}{}:
		return true
	case <-c.ended:
	case <-ctx.Done():
		c.Forget(waited)
	}
	return false
}

// Send queues a request for which room is reserved, and keeps no reference to it. Unless it fails or the request is forgotten, the
// channel gets exactly one answer, for which it must have room.
func (c *Conn) Send(request wire.Request, answers chan<- Answer, now time.Time) (Ticket, error) {
	ticket := Ticket{SentAt: now, id: c.lastID.Add(1), heard: c.socket.heard.Load()}
	var pieceFrame []byte
	if request.Tag() == wire.RequestPutPiece {
		pieceFrame = wire.AppendRequest(pieces.Borrow()[:0], ticket.id, request)
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.isClosed {
		<-c.slots
		return ticket, ErrNotSent
	}
	if pieceFrame != nil {
		c.largeFrames, ticket.Bytes = append(c.largeFrames, pieceFrame), len(pieceFrame)
	} else if err := c.queue(&ticket, request); err != nil {
		<-c.slots
		return ticket, err
	}
	sent := pending{answers: answers, sentAt: now, bytes: ticket.Bytes, isRange: request.Tag() == wire.RequestGetRange}
	c.waiting[ticket.id] = sent
	c.noteRequest(sent)
	ticket.delivered, ticket.end = c.answered, c.queued
	c.hasWork.Signal()
	return ticket, nil
}

// queue needs the mutex. It sets the ticket's size.
func (c *Conn) queue(ticket *Ticket, request wire.Request) error {
	start := len(c.frames)
	frames := wire.AppendRequest(c.frames, ticket.id, request)
	ticket.Bytes = len(frames) - start
	if length := ticket.Bytes - wire.HeaderBytes; length > wire.FrameBytes {
		return &OversizedError{length}
	}
	if ticket.Bytes >= largeBytes {
		c.largeFrames = append(c.largeFrames, slices.Clone(frames[start:]))
		frames = frames[:start]
	}
	c.frames = frames
	return nil
}

// Forget stops waiting for a request. It returns false if that is too late, because the answer is on its way to the channel.
func (c *Conn) Forget(ticket Ticket) bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if heard := c.socket.heard.Load(); ticket.heard == heard && (c.unanswered.heard != heard || c.unanswered.SentAt.IsZero()) {
		c.unanswered = ticket
	}
	request := c.waiting[ticket.id]
	if request.answers == nil {
		return false
	}
	request.answers = nil
	c.waiting[ticket.id] = request
	c.closeIfRetired()
	return true
}

// IsSilent reports whether nothing has arrived since a forgotten request was sent, and its [Progress] does not explain that. It need not
// be the caller's own request, so callers with short deadlines detect a frozen node too.
func (c *Conn) IsSilent() bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.unanswered.SentAt.IsZero() || c.unanswered.heard != c.socket.heard.Load() {
		return false
	}
	progress := c.progress(&c.unanswered)
	return time.Since(progress.MovedAt) >= progress.Pause
}

// Retire closes the connection once no caller waits for an answer.
func (c *Conn) Retire() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.isRetired = true
	c.closeIfRetired()
}

func (c *Conn) closeIfRetired() {
	if !c.isRetired {
		return
	}
	for _, request := range c.waiting {
		if request.answers != nil {
			return
		}
	}
	c.close()
}

// Close ends the connection. The requests in flight are lost.
func (c *Conn) Close() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.close()
}

func (c *Conn) close() {
	if c.isClosed {
		return
	}
	c.isClosed = true
	close(c.ended)
	// Closing the TLS stream would write an alert, and so wait for a node that does not read.
	c.socket.Close()
	for _, request := range c.waiting {
		if request.answers != nil {
			request.answers <- Answer{Conn: c}
		}
	}
	c.waiting, c.frames, c.largeFrames = nil, nil, nil
	c.hasWork.Signal()
}
