package kvorum

import (
	"context"
	"slices"
	"sync"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
)

// A Session guarantees read-your-writes and monotonic reads through any node. A read that cannot meet this fails with [ErrSessionUnmet].
//
// Pass it to each of its requests with [WithSession]. It is safe for concurrent use, but its requests run one at a time: use a batch,
// or a session for each user. The zero value is a new session.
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

// enter waits for the session's turn, and makes the call part of it. The caller must then leave.
func (s *Session) enter(ctx context.Context, call *cluster.Call) error {
	s.mutex.Lock()
	if s.turn == nil {
		s.turn = make(chan struct{}, 1)
	}
	s.mutex.Unlock()
	select {
	case s.turn <- struct{}{}:
		call.Session = new(s.Token())
		return nil
	case <-ctx.Done():
		return cluster.Ended(ctx)
	}
}

func (s *Session) leave(call *cluster.Call) {
	s.mutex.Lock()
	s.token = *call.Session
	s.mutex.Unlock()
	<-s.turn
}
