package watch

import (
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/transfer"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// batchKeys is small, because the sizes of the values are unknown. Reading also pauses while this many events wait.
	batchKeys = 128
	// mostBatchedKeys limits the keys in mostBatches, which are many because a small batch of unavailable keys takes its whole timeout.
	mostBatchedKeys = 4 * batchKeys
	mostBatches     = 32
	// The retries have limits of their own, so that unavailable keys delay no others.
	mostRetriedBatches = 4
	mostSingleReads    = 16
)

// reads fetches the states of the keys that may have changed.
type reads struct {
	// pending has the keys that need a read which has not begun. Those that are not being read are also in ready, the oldest first.
	pending keySet
	ready   []string
	// reading includes the keys that wait for a retry: unavailable have lacked a quorum, and failed are read one by one.
	reading             keySet
	unavailable, failed []string
	errors              map[string]error

	batches, batchedKeys, retriedBatches, singleReads int
	// withheldReads lowers mostSingleReads on a slow link, because a node drops a client that needs 30 seconds for its answers.
	withheldReads int
}

// An outcome is the result of reading one key.
type outcome struct {
	state *wire.KeyState
	err   error
}

func (f *Feed) changedKeys() int { return len(f.pending) + len(f.reading) }

func (f *Feed) queue(keys ...string) {
	for _, key := range keys {
		if !f.pending[key] && !f.reading[key] {
			f.ready = append(f.ready, key)
		}
		f.pending[key] = true
	}
}

func takeFirst(queue *[]string, most int) []string {
	count := min(len(*queue), most)
	taken := (*queue)[:count:count]
	*queue = (*queue)[count:]
	return taken
}

func (f *Feed) startReads() {
	if len(f.events) >= batchKeys {
		return
	}
	for len(f.ready) > 0 && f.batches < mostBatches && f.batchedKeys+batchKeys <= mostBatchedKeys {
		keys := takeFirst(&f.ready, batchKeys)
		for _, key := range keys {
			delete(f.pending, key)
			f.reading[key] = true
		}
		f.batches, f.batchedKeys = f.batches+1, f.batchedKeys+len(keys)
		f.readBatch(keys, 0, func() { f.batches, f.batchedKeys = f.batches-1, f.batchedKeys-len(keys) })
	}
	for ; len(f.unavailable) > 0 && f.retriedBatches < mostRetriedBatches; f.retriedBatches++ {
		f.readBatch(takeFirst(&f.unavailable, batchKeys), pollInterval, func() { f.retriedBatches-- })
	}
	for ; len(f.failed) > 0 && f.singleReads < mostSingleReads-f.withheldReads; f.singleReads++ {
		f.readSingle(takeFirst(&f.failed, 1)[0])
	}
}

func (f *Feed) readBatch(keys []string, pause time.Duration, ended func()) {
	f.spawn(func() func() {
		_ = f.Cluster.Pause(f.ctx, pause)
		request := &wire.BatchGetStateRequest{Bucket: f.Bucket, Keys: keys, Options: wire.NewOptions()}
		begun := time.Now()
		response, err := f.Cluster.Do[*wire.BatchStateResponse](f.ctx, &cluster.Call{Request: request})
		if err != nil || len(response.Outcomes) != len(keys) {
			// The response may have been too large, or its node silent.
			isSlow := f.hasTimedOut(begun)
			return func() {
				if isSlow {
					f.withheldReads = mostSingleReads - 1
				}
				f.failed = append(f.failed, keys...)
				ended()
			}
		}
		outcomes := make([]outcome, len(keys))
		for index, told := range response.Outcomes {
			switch told := told.(type) {
			case *wire.DoneStateOutcome:
				outcomes[index] = f.inline(keys[index], (*wire.KeyState)(told))
			case *wire.FailedStateOutcome:
				outcomes[index].err = &cluster.Failure{Refusal: told.Error}
			}
		}
		return func() {
			for index, key := range keys {
				f.settle(key, outcomes[index])
			}
			ended()
		}
	})
}

func (f *Feed) readSingle(key string) {
	f.spawn(func() func() {
		begun := time.Now()
		state, err := f.ask[*wire.StateResponse](&wire.GetStateRequest{Bucket: f.Bucket, Key: key, Options: wire.NewOptions()})
		result := outcome{err: err}
		if err == nil {
			result = f.inline(key, (*wire.KeyState)(state))
		}
		isSlow := f.hasTimedOut(begun)
		return func() {
			f.singleReads--
			f.adjustConcurrency(isSlow)
			f.check(result.err)
			f.settle(key, result)
		}
	})
}

// hasTimedOut reports whether a read has used up its timeout. It may have succeeded later, if its bytes were moving.
func (f *Feed) hasTimedOut(begun time.Time) bool { return time.Since(begun) > f.Cluster.Timeout() }

// adjustConcurrency allows one read less after a slow one, and one more after any other.
func (r *reads) adjustConcurrency(isSlow bool) {
	if isSlow {
		r.withheldReads = min(r.withheldReads+1, mostSingleReads-1)
	} else {
		r.withheldReads = max(r.withheldReads-1, 0)
	}
}

// inline runs in the background. Like ask, it pauses after a failure.
func (f *Feed) inline(key string, state *wire.KeyState) outcome {
	for index := range state.Versions {
		if err := transfer.Inline(f.ctx, f.Cluster, f.Bucket, key, &state.Versions[index].Value, 0); err != nil {
			_ = f.Cluster.Pause(f.ctx, pollInterval)
			return outcome{err: err}
		}
	}
	return outcome{state: state}
}

func (f *Feed) settle(key string, result outcome) {
	switch {
	case result.err == nil:
		f.compare(key, result.state)
		delete(f.errors, key)
		delete(f.reading, key)
		delete(f.backlog, key)
		if f.pending[key] {
			f.ready = append(f.ready, key)
		}
	case cluster.TagOf(result.err) == wire.ErrorUnavailable:
		f.errors[key], f.unavailable = result.err, append(f.unavailable, key)
	default:
		f.errors[key], f.failed = result.err, append(f.failed, key)
	}
}

func (f *Feed) compare(key string, state *wire.KeyState) {
	f.expiries.note(key, state, time.Now())
	event := Event{Key: key, Digest: f.expiries.mixed(key, state.Digest), State: state}
	saved, isKnown := f.Digests[key]
	if event.Digest == saved {
		return
	}
	if isKnown && state.Digest == saved && !state.HidesExpiry {
		// Release 2c35ca4 saved the digest as it was read. The key is unchanged.
		event.State = nil
	}
	event.SaveIn(f.Digests)
	f.events = append(f.events, event)
}

// SaveIn records the event's digest. A key without a value needs no entry.
func (e Event) SaveIn(digests map[string]Digest) {
	if digests[e.Key] = e.Digest; e.Digest == (Digest{}) {
		delete(digests, e.Key)
	}
}
