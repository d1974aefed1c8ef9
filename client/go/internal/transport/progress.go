package transport

import (
	"net"
	"sync/atomic"
	"time"
)

// A request waits for the link, and not for its node, while bytes move: those up to its own end on the way out, or any on the way in.
// The longer they have moved, the slower the link is, and the longer they may pause.
const (
	// pauseFactor is the ratio of the tolerated pause to the time for which the bytes have moved. TCP doubles its pause after each loss.
	pauseFactor = 4
	// longestPause bounds the wait for a node that freezes in the middle of a transfer.
	longestPause = 5 * time.Second
	// largeBytes is the size from which a frame takes a second at 2 Mbit/s.
	largeBytes = 256 << 10
	// bufferTimePerByte is the pace of a link with 4 Mbit/s. Large requests get that time unseen, because a tunnel may buffer them whole.
	bufferTimePerByte = 2 * time.Microsecond
)

// A Ticket identifies a request that was sent, and tracks its progress.
type Ticket struct {
	SentAt time.Time
	// Bytes is the size of the request.
	Bytes int
	id    uint64
	heard uint64
	// end is the request's end among all bytes of the connection. Of these, delivered are known to have reached the node.
	end, delivered int64
	// deliveredAt is when that number was last seen to grow. It is zero for a request that had arrived before the first look.
	deliveredAt time.Time
}

// Progress is what the connection shows of an unanswered request.
type Progress struct {
	// MovedAt is when its bytes last moved, or else when it was sent.
	MovedAt time.Time
	// Pause is how long after that a slow link still explains the delay.
	Pause time.Duration
	// IsOvertaken says that the node has answered much later requests. Frames keep their order, so the node has delayed this one.
	IsOvertaken bool
	// IsReceiving says that an answer is arriving in parts, or that a large one has just arrived.
	IsReceiving bool
}

// traffic counts the bytes of a connection's requests. The connection's mutex guards the fields that are not atomic.
type traffic struct {
	queued, answered int64
	written          atomic.Int64
	// unansweredLarge is the size of the large requests without an answer, and unansweredRanges the number of such ranges.
	unansweredLarge, unansweredRanges int
	isInAnswer                        atomic.Bool
	largeAnsweredAt                   time.Time
	// sampleID is a request that was answered recently, at sampleAnsweredAt. The requests with an id below overtakenBelow are overtaken.
	sampleID, overtakenBelow uint64
	sampleAnsweredAt         time.Time
}

func (t *traffic) noteRequest(request pending) {
	t.queued += int64(request.bytes)
	t.countUnanswered(request, 1)
}

func (t *traffic) noteAnswer(id uint64, request pending, answerBytes int) {
	if answerBytes >= largeBytes {
		t.largeAnsweredAt = time.Now()
	}
	t.answered += int64(request.bytes)
	t.countUnanswered(request, -1)
	if request.sentAt.Sub(t.sampleAnsweredAt) >= Silence {
		// The node has had the requests before the sample for that long, and their answers would have come before this one.
		t.overtakenBelow, t.sampleID, t.sampleAnsweredAt = t.sampleID, id, time.Now()
	}
}

func (t *traffic) countUnanswered(request pending, sign int) {
	if request.bytes >= largeBytes {
		t.unansweredLarge += sign * request.bytes
	}
	if request.isRange {
		t.unansweredRanges += sign
	}
}

// Progress looks at a request that is slow, and updates its ticket. It costs a system call.
func (c *Conn) Progress(ticket *Ticket) Progress {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.progress(ticket)
}

func (c *Conn) progress(ticket *Ticket) Progress {
	// Later bytes do not count: the kernel of a frozen node takes them too.
	delivered := min(c.written.Load()-unacknowledgedBytes(c.socket.Conn), ticket.end)
	if delivered > ticket.delivered {
		if delivered < ticket.end || !ticket.deliveredAt.IsZero() {
			ticket.deliveredAt = time.Now()
		}
		ticket.delivered = delivered
	}
	isInAnswer := c.isInAnswer.Load()
	p := Progress{
		MovedAt: latest(ticket.SentAt, latest(ticket.deliveredAt, c.socket.heardAt())),
		// A large request waits in a queue of its own, where small ones pass it.
		IsOvertaken: ticket.id < c.overtakenBelow && ticket.Bytes < largeBytes,
		IsReceiving: isInAnswer || time.Since(c.largeAnsweredAt) < longestPause,
	}
	buffered := time.Duration(c.unansweredLarge) * bufferTimePerByte
	p.Pause = min(max(pauseFactor*p.MovedAt.Sub(ticket.SentAt), buffered), longestPause)
	if isInAnswer {
		// A node writes each answer at once, so a pause within one is the link's.
		p.Pause = longestPause
	}
	p.Pause = max(p.Pause, Silence) + c.RoundTrip
	return p
}

func latest(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// FetchesRange reports whether a range of a download is in flight.
func (c *Conn) FetchesRange() bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.unansweredRanges > 0
}

// A meteredSocket notes when bytes arrive. It is below TLS, which shows them only in records of 16 KiB.
type meteredSocket struct {
	net.Conn
	openedAt time.Time
	// heard counts the reads that returned bytes, and heardAfter is the time from openedAt to the last of them.
	heard      atomic.Uint64
	heardAfter atomic.Int64
}

func newMeteredSocket(socket net.Conn) *meteredSocket {
	return &meteredSocket{Conn: socket, openedAt: time.Now()}
}

func (s *meteredSocket) Read(buffer []byte) (int, error) {
	count, err := s.Conn.Read(buffer)
	if count > 0 {
		s.heard.Add(1)
		s.heardAfter.Store(int64(time.Since(s.openedAt)))
	}
	return count, err
}

func (s *meteredSocket) heardAt() time.Time {
	return s.openedAt.Add(time.Duration(s.heardAfter.Load()))
}
