package watch

import (
	"container/heap"
	"encoding/binary"
	"math"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// overduePauseMs is the pause between reads of a value that has expired only by the client's clock.
	overduePauseMs = 2000
	neverMs        = math.MaxUint64
)

// expiries tracks the keys whose values expire. An expiry is no write, so it causes no notice, and need not change the key's digest.
//
// Such a key is read again at that time. The time is also mixed into its saved digest. That digest then changes when one of several
// siblings expires. It also differs from the listed one, so a resumed watch reads the key and learns the time again.
type expiries struct {
	expiresAtMs, readAtMs map[string]uint64
	// schedule has the times of the reads, including outdated ones.
	schedule schedule
}

func (e *expiries) note(key string, state *wire.KeyState, now time.Time) {
	atMs, nowMs := uint64(neverMs), uint64(now.UnixMilli())
	for _, version := range state.Versions {
		if expiry := version.Value.ExpiresAtMs; expiry.IsSet {
			atMs = min(atMs, expiry.Value)
		}
	}
	if atMs == neverMs {
		delete(e.expiresAtMs, key)
		delete(e.readAtMs, key)
		return
	}
	if e.expiresAtMs[key] = atMs; atMs <= nowMs {
		atMs = nowMs + overduePauseMs
	}
	e.readAtMs[key] = atMs
	heap.Push(&e.schedule, plannedRead{key, atMs})
	if len(e.schedule) > 2*len(e.readAtMs) {
		e.schedule = nil
		for key, atMs := range e.readAtMs {
			e.schedule = append(e.schedule, plannedRead{key, atMs})
		}
		heap.Init(&e.schedule)
	}
}

// mixed returns the digest as it is saved.
func (e *expiries) mixed(key string, digest Digest) Digest {
	if digest == (Digest{}) {
		return digest
	}
	atMs, expires := e.expiresAtMs[key]
	if !expires {
		atMs = neverMs
	}
	binary.BigEndian.PutUint64(digest[8:], binary.BigEndian.Uint64(digest[8:])^atMs)
	return digest
}

// takeDue returns the keys that must be read now.
func (e *expiries) takeDue(now time.Time) (keys []string) {
	for len(e.schedule) > 0 && e.schedule[0].atMs <= uint64(now.UnixMilli()) {
		if due := heap.Pop(&e.schedule).(plannedRead); e.readAtMs[due.key] == due.atMs {
			delete(e.readAtMs, due.key)
			keys = append(keys, due.key)
		}
	}
	return keys
}

type plannedRead struct {
	key  string
	atMs uint64
}

// A schedule is a heap with the earliest read first.
type schedule []plannedRead

func (s schedule) Len() int           { return len(s) }
func (s schedule) Less(i, j int) bool { return s[i].atMs < s[j].atMs }
func (s schedule) Swap(i, j int)      { s[i], s[j] = s[j], s[i] }
func (s *schedule) Push(read any)     { *s = append(*s, read.(plannedRead)) }

func (s *schedule) Pop() any {
	last := (*s)[len(*s)-1]
	*s = (*s)[:len(*s)-1]
	return last
}
