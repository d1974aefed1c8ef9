package transport

import (
	"sync/atomic"
	"time"
)

const (
	// largeBytes is the size from which a frame may take a slow link longer than the delay of a hedge. It takes a second at 2 Mbit/s.
	largeBytes = 256 << 10
	// Written bytes may wait in buffers, where the client sees no progress. They get the time of a link with 4 Mbit/s, up to a limit.
	bufferTimePerByte = 2 * time.Microsecond
	longestBufferTime = 5 * time.Second
)

// progress tells a slow link from a frozen node. Its times count from openedAt.
type progress struct {
	openedAt time.Time
	// heardAt is when bytes last arrived, and wroteAt when bytes of a large request were last written.
	heardAt, wroteAt atomic.Int64
	// isInLargeAnswer is set while the bytes of a large answer arrive.
	isInLargeAnswer atomic.Bool
	// loads has the unanswered requests that are large or fetch a range. The connection's mutex guards it.
	loads map[uint64]*load
	// sampleID is a request that recently got a large answer, at sampleAnsweredAt. Small requests with an id below overtakenBelow are
	// held up in the node, and not on the link. The connection's mutex guards all three.
	sampleID, overtakenBelow uint64
	sampleAnsweredAt         time.Time
}

// A load is a request that is known to move many bytes.
type load struct {
	// sentBytes is 0 for a range, whose bytes are in its answer.
	sentBytes int
	// writtenAt is 0 until the request's last byte is written.
	writtenAt atomic.Int64
}

// A largeFrame waits in a queue of its own, so that small requests overtake it.
type largeFrame struct {
	bytes []byte
	load  *load
}

func (p *progress) now() int64 { return int64(time.Since(p.openedAt)) }

// NoteAnswer records an answer, by which earlier requests may be overtaken. Only a large one can hide that they are stuck.
func (c *Conn) NoteAnswer(ticket Ticket, body []byte) {
	if len(body) < largeBytes {
		return
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if ticket.SentAt.Sub(c.sampleAnsweredAt) >= Silence {
		// The node has had the requests before the sample for that long, and their answers would have come before this one.
		c.overtakenBelow, c.sampleID, c.sampleAnsweredAt = c.sampleID, ticket.id, time.Now()
	}
}

// IdleTime returns for how long a request has shown no progress. It returns false if no large frame explains why it is slow.
//
// A read that waits behind large answers may well have one itself. That does not follow from the ranges of a download.
func (c *Conn) IdleTime(ticket Ticket, isRead bool) (idle time.Duration, isLarge bool) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	movedAt := c.heardAt.Load()
	switch own := c.loads[ticket.id]; {
	case own == nil && (!isRead || !c.isInLargeAnswer.Load() || c.fetchesRange()):
		return 0, false
	case own == nil || own.sentBytes == 0:
		if ticket.id < c.overtakenBelow {
			return 0, false
		}
	case own.writtenAt.Load() == 0:
		movedAt = max(movedAt, c.wroteAt.Load())
	default:
		// The writes of later requests do not count: the buffers of a frozen node take them too.
		movedAt = max(movedAt, own.writtenAt.Load())
	}
	return time.Duration(c.now() - movedAt), true
}

// fetchesRange needs the mutex.
func (c *Conn) fetchesRange() bool {
	for _, l := range c.loads {
		if l.sentBytes == 0 {
			return true
		}
	}
	return false
}

// BufferTime returns how long the unanswered large requests may be on their way without any sign of it.
func (c *Conn) BufferTime() time.Duration {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	var total time.Duration
	for _, l := range c.loads {
		total += time.Duration(l.sentBytes) * bufferTimePerByte
	}
	return min(total, longestBufferTime)
}

// mayBeSending reports whether a large request may still be on its way.
func (c *Conn) mayBeSending() bool {
	return time.Duration(c.now()-max(c.heardAt.Load(), c.wroteAt.Load())) < c.BufferTime()
}
