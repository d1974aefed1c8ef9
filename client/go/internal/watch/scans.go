package watch

import (
	"maps"
	"slices"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// A pause between two partial scans lasts at least partialPause, and partialPauseFactor times as long as the scan before it.
	partialPause       = 5 * time.Second
	partialPauseFactor = 10
	// positionPatience is how long the first scan waits for the members' first answers.
	positionPatience = 2 * time.Second
)

// scans compare the listed digests with the saved ones after a gap in the notices.
type scans struct {
	begun  time.Time
	hasGap bool
	// partial covers the partitions that have a quorum, while full waits for the others.
	full, partial *scan
	nextPartialAt time.Time
	scanError     error

	// backlog has the unread keys of the first scan.
	backlog                keySet
	hasScanned, isCaughtUp bool
}

type scan struct {
	begun     time.Time
	isPartial bool
	isAsking  bool
	after     wire.Optional[string]
	// missing has the saved keys that no page has listed yet.
	missing   map[string]Digest
	uncovered map[uint32]bool
}

func (f *Feed) newScan(isPartial bool) *scan {
	return &scan{begun: time.Now(), isPartial: isPartial, missing: maps.Clone(f.Digests), uncovered: map[uint32]bool{}}
}

func (f *Feed) advanceScans() {
	// A scan that begins before a node's first answer has to be repeated.
	if f.full == nil && f.hasGap && (f.hasPositions() || time.Since(f.begun) > positionPatience) {
		f.hasGap, f.full = false, f.newScan(false)
		// A read from before the gap may return a value that has since been deleted.
		f.queue(slices.Collect(maps.Keys(f.reading))...)
	}
	for _, s := range []*scan{f.full, f.partial} {
		if s != nil && !s.isAsking && f.changedKeys() <= mostChangedKeys/2 {
			f.askPage(s)
		}
	}
	if f.hasScanned && len(f.backlog) == 0 && !f.isCaughtUp {
		f.isCaughtUp, f.events = true, append(f.events, Event{IsCaughtUp: true})
	}
}

func (f *Feed) askPage(s *scan) {
	s.isAsking = true
	request := &wire.ListDigestsRequest{
		Bucket: f.Bucket, Prefix: []byte(f.Prefix), After: s.after,
		Limit: wire.DigestPageItems, Partial: s.isPartial, Options: wire.NewOptions(),
	}
	f.spawn(func() func() {
		page, err := f.ask[*wire.DigestsResponse](request)
		return func() {
			if s.isAsking = false; !s.isPartial {
				f.scanError = f.check(err)
			}
			switch {
			case err == nil:
				f.comparePage(s, page)
			case s.isPartial:
				f.endScan(s)
			case cluster.TagOf(err) == wire.ErrorUncovered && f.partial == nil && time.Now().After(f.nextPartialAt):
				f.partial = f.newScan(true)
			}
		}
	})
}

func (f *Feed) comparePage(s *scan, page *wire.DigestsResponse) {
	var changed []string
	for _, item := range page.Items {
		delete(s.missing, item.Key)
		if !item.Digest.IsSet || f.expiries.mixed(item.Key, item.Digest.Value) != f.Digests[item.Key] {
			changed = append(changed, item.Key)
		}
	}
	for _, partition := range page.Uncovered {
		s.uncovered[partition] = true
	}
	if s.after = page.Next; !s.after.IsSet {
		changed = append(changed, f.missingKeys(s)...)
	}
	f.queue(changed...)
	if !s.isPartial && !f.hasScanned {
		for _, key := range changed {
			f.backlog[key] = true
		}
	}
	if !s.after.IsSet {
		f.endScan(s)
	}
}

func (f *Feed) missingKeys(s *scan) []string {
	topology := f.Cluster.Topology()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s.missing)), func(key string) bool {
		if !s.isPartial {
			return false
		}
		place, ok := topology.Place(f.Bucket, key)
		return !ok || s.uncovered[place.Partition]
	})
}

func (f *Feed) endScan(s *scan) {
	if s.isPartial {
		f.partial, f.nextPartialAt = nil, time.Now().Add(max(partialPause, partialPauseFactor*time.Since(s.begun)))
	} else {
		f.full, f.hasScanned = nil, true
	}
}
