package cluster

import (
	"sync"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/transport"
)

const (
	// longestHedgeDelay bounds the delay, because the other answers are slow too when nodes fail.
	longestHedgeDelay = time.Second
	// Each answer earns one twentieth of a hedge.
	hedgeCost = 20
	// hedgesSaved is the burst size. One hedge is enough to detect a silent node and release all requests that wait for it.
	hedgesSaved = 10
)

// hedging decides when an operation is also sent to a second node.
//
// In an overloaded cluster all answers are slow, and hedging everything would double the load. So the delay grows with the slowest recent
// answers, and a budget allows five hedges in a hundred operations.
type hedging struct {
	mutex     sync.Mutex
	slowest   time.Duration
	budget    int
	nextGrant time.Time
}

func (h *hedging) delay() time.Duration {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	return min(max(3*h.slowest, transport.Silence), longestHedgeDelay)
}

func (h *hedging) noteAnswer(took time.Duration) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.slowest = max(took, h.slowest-h.slowest/64)
	h.budget = min(h.budget+1, hedgesSaved*hedgeCost)
}

// spend allows one hedge a second even without a budget: if all operations wait for a silent node, no answer earns one.
func (h *hedging) spend(now time.Time) bool {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	switch {
	case h.budget >= hedgeCost:
		h.budget -= hedgeCost
	case now.Before(h.nextGrant):
		return false
	default:
		h.budget, h.nextGrant = 0, now.Add(longestHedgeDelay)
	}
	return true
}
