package cluster

import (
	"context"
	"sync"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// mostRanges is the most that the downloads of a client fetch at once. A node refuses reads while over 32 MiB of answers wait.
	mostRanges = 6
	// mostPieces is the most that its uploads send at once. A node refuses pieces beyond 128 MiB from one address.
	mostPieces = 32
	// A piece that takes less than quickPiece raises the limit, and one that takes more than slowPiece lowers it.
	quickPiece = 5 * time.Second
	slowPiece  = 10 * time.Second
)

// A throttle limits the pieces that a client moves in one direction to what its link carries in a few seconds. A node closes a connection
// on which a piece takes 30 seconds. The limit starts at one, so that the first pieces do not share a slow link either.
type throttle struct {
	// free has an element for each further piece that may start.
	free  chan struct{}
	mutex sync.Mutex
	limit int
}

func newThrottle(most int) *throttle {
	t := &throttle{free: make(chan struct{}, most), limit: 1}
	t.free <- struct{}{}
	return t
}

// release ends a piece. The time of one that has failed says nothing about the link.
func (t *throttle) release(took time.Duration, hasMoved bool) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	if hasMoved && took > slowPiece && t.limit > 1 {
		t.limit--
		return
	}
	if hasMoved && took < quickPiece && t.limit < cap(t.free) {
		t.limit++
		t.free <- struct{}{}
	}
	t.free <- struct{}{}
}

// Move is like [Cluster.Do] for a GetRange or a PutPiece, which first waits for room on the link. The timeout begins after that.
func (c *Cluster) Move[T wire.Response](ctx context.Context, call *Call) (none T, err error) {
	t, size := c.uploads, 0
	switch request := call.Request.(type) {
	case *wire.GetRangeRequest:
		t, size = c.downloads, int(request.Length)
	case *wire.PutPieceRequest:
		size = len(request.Bytes)
	}
	// A small piece may be that of a get or a put, which must not wait for the transfers.
	if size <= wire.ValueBytes {
		return c.Do[T](ctx, call)
	}
	select {
	case <-t.free:
	case <-ctx.Done():
		return none, &Failure{Cause: c.Interruption(ctx)}
	case <-c.lifetime.Done():
		return none, &Failure{Cause: ErrClosed}
	}
	begun := time.Now()
	response, err := c.Do[T](ctx, call)
	t.release(time.Since(begun), err == nil)
	return response, err
}
