package watch

import (
	"strconv"
	"testing"
)

func TestNoticesBeyondTheQueueAreLeftToAScan(t *testing.T) {
	f := &Feed{reads: reads{pending: keySet{}, reading: keySet{}}}
	for number := range mostChangedKeys {
		f.noticed = append(f.noticed, strconv.Itoa(number))
	}
	// A key that waits already is not lost.
	f.noticed = append(f.noticed, "0")
	if f.endRound(); f.hasGap || len(f.ready) != mostChangedKeys {
		t.Fatalf("a full queue has %d keys, and the gap is %v", len(f.ready), f.hasGap)
	}
	f.noticed = []string{"one more"}
	if f.endRound(); !f.hasGap || f.changedKeys() != mostChangedKeys {
		t.Fatalf("after an overflow the queue has %d keys, and the gap is %v", f.changedKeys(), f.hasGap)
	}
	if f.advanceScans(); f.full == nil || f.full.isAsking {
		t.Errorf("the scan must wait for room in the queue, but is %+v", f.full)
	}
}

func TestTimeoutsReduceTheSingleReadsToOne(t *testing.T) {
	var r reads
	for range 2 * mostSingleReads {
		r.adjustConcurrency(true)
	}
	if r.adjustConcurrency(false); mostSingleReads-r.withheldReads != 2 {
		t.Errorf("after one success, %d reads are withheld", r.withheldReads)
	}
}
