package kvorum

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
)

// A Session guarantees read-your-writes and monotonic reads through any node. A read that cannot meet this fails with [ErrSessionUnmet].
//
// Pass it to each of its requests with [WithSession]. It is safe for concurrent use, but its requests run one at a time: use a batch,
// or a session for each user. The wait for a request's turn counts against its timeout. The zero value is a new session.
type Session struct {
	mutex sync.Mutex
	token []byte
	// turn has an element while a request runs. Unlike a mutex, it can be waited for with a context.
	turn chan struct{}
}

// ResumeSession continues a session from its [Session.Token], for example in another process.
func ResumeSession(token []byte) *Session { return &Session{token: slices.Clone(token)} }

// Token returns what the session has seen, in up to 4 KiB. In a healthy cluster it is usually empty.
func (s *Session) Token() []byte {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return slices.Clone(s.token)
}

var errNoTurn = fmt.Errorf("the session's earlier requests have taken the whole timeout: %w", context.DeadlineExceeded)

// enter waits for the session's turn, and makes the call part of it. It returns the rest of the call's timeout. The caller must then leave.
func (s *Session) enter(ctx context.Context, c *cluster.Cluster, call *cluster.Call) (left time.Duration, err error) {
	s.mutex.Lock()
	if s.turn == nil {
		s.turn = make(chan struct{}, 1)
	}
	s.mutex.Unlock()
	left = cmp.Or(call.Timeout, c.Timeout())
	select {
	case s.turn <- struct{}{}:
	default:
		if left, err = s.awaitTurn(ctx, c, left); err != nil {
			return 0, err
		}
	}
	call.Session = new(s.Token())
	return left, nil
}

func (s *Session) awaitTurn(ctx context.Context, c *cluster.Cluster, timeout time.Duration) (left time.Duration, err error) {
	begun := time.Now()
	select {
	case s.turn <- struct{}{}:
		if left = timeout - time.Since(begun); left > 0 {
			return left, nil
		}
		<-s.turn
	case <-time.After(timeout):
	case <-ctx.Done():
	case <-c.Lifetime().Done():
	}
	return 0, cmp.Or(c.Interruption(ctx), errNoTurn)
}

func (s *Session) leave(call *cluster.Call) {
	s.mutex.Lock()
	s.token = *call.Session
	s.mutex.Unlock()
	<-s.turn
}
