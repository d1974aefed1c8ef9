package cluster

import (
	"testing"
	"time"
)

func TestTheLimitOfPiecesFollowsTheirTime(t *testing.T) {
	throttle := newThrottle(mostRanges)
	move := func(took time.Duration, hasMoved bool, want int) {
		t.Helper()
		for range 2 * mostRanges {
			<-throttle.free
			throttle.release(took, hasMoved)
		}
		if len(throttle.free) != want {
			t.Fatalf("after pieces of %v, %d may start", took, len(throttle.free))
		}
	}
	move(time.Millisecond, false, 1)
	move(time.Millisecond, true, mostRanges)
	move(time.Minute, false, mostRanges)
	move(time.Minute, true, 1)
}
