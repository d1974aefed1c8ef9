package kvorum

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"strings"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// updatePatience is how long an update keeps trying while other writes intervene.
	updatePatience = 30 * time.Second
	// The pause between tries is at most updateSpread times a try's duration. Longer pauses would favour the client that won last.
	updateSpread = 4
	// longestUpdatePause is needed because a try that spans a failover takes unusually long.
	longestUpdatePause = 200 * time.Millisecond
)

// Merge reads all siblings of a key, calls the function with them, and replaces exactly those with its result. The function gets no
// siblings if the key has no value. If it fails, nothing is written and its error is returned, wrapped.
//
// A concurrent write is not lost: it remains as a sibling for the next Merge. The new value has only the expiry, content type and tags
// in the options: those of the siblings are dropped.
//
// Values are limited to 1 MiB. A larger sibling is [ErrLargeValue], and a larger result is [ErrTooLarge].
// There is no [WithRetry] for this call: after [ErrOutcomeUnknown], read the key to find out whether it was applied.
func (b *Bucket) Merge(
	ctx context.Context, key string, merge func(siblings [][]byte) ([]byte, error), options ...Option,
) (WriteResult, error) {
	s, err := b.prepare(forMerge, key, options)
	var read ReadResult
	if err == nil {
		read, err = b.getValues(ctx, key, s)
	}
	var value []byte
	if err == nil {
		siblings := make([][]byte, len(read.Values))
		for index, sibling := range read.Values {
			siblings[index] = sibling.Bytes
		}
		value, err = checkResult(merge(siblings))
	}
	if err != nil {
		return WriteResult{}, b.writeError("merge", key, refusedRetry(options), err)
	}
	if s.replaces = wire.ReplacesNone; len(read.Context) > 0 {
		s.replaces = &wire.ContextReplaces{Context: read.Context}
	}
	s.request.Operation = wire.NewOperation()
	request := b.putRequest(key, &s)
	done, err := b.put(ctx, request, value, &s)
	return newWriteResult(done), b.writeError("merge", key, nil, err)
}

// getValues is the read of a read-modify-write.
func (b *Bucket) getValues(ctx context.Context, key string, s settings) (ReadResult, error) {
	s.request.W = wire.Optional[uint8]{}
	read, err := b.get(ctx, key, &s)
	if read.CRDT != nil {
		return ReadResult{}, errHoldsCRDT
	}
	if err == errLargeValue {
		err = &refusedLocally{code: ErrLargeValue, cause: errors.New("the value is over 1 MiB: " + largeUpdateAdvice)}
	}
	return read, err
}

const largeUpdateAdvice = "for such values use Get with WithLargeValues, then OpenValue, then Put with Replacing"

// checkResult refuses a value that the next read-modify-write could not read.
func checkResult(value []byte, err error) ([]byte, error) {
	if err == nil && len(value) > wire.ValueBytes {
		refusal := &wire.TooLargeError{What: wire.LimitValue, Size: uint64(len(value)), Limit: wire.ValueBytes}
		return nil, &refusedLocally{code: ErrTooLarge, refusal: refusal, cause: errors.New(largeUpdateAdvice)}
	}
	return value, err
}

// Update replaces the value of a key in a consensus bucket by compare-and-set. The function gets the old value, or nil if there is none.
// If it fails, nothing is written and its error is returned, wrapped.
//
// If another write intervenes, Update reads the key and calls the function again. After 30 seconds it fails with [ErrConditionFailed].
// The content type and the tags are kept unless the options replace them. The old value's expiry is not.
//
// Values are limited to 1 MiB. A larger old value is [ErrLargeValue], and a larger result is [ErrTooLarge].
// There is no [WithRetry] for this call: after [ErrOutcomeUnknown], read the key to find out whether it was applied.
func (b *Bucket) Update(ctx context.Context, key string, change func(old []byte) ([]byte, error), options ...Option) (WriteResult, error) {
	s, err := b.prepare(forUpdate, key, options)
	end := time.Now().Add(updatePatience)
	for spread := time.Duration(1); err == nil; spread = min(2*spread, updateSpread) {
		begun := time.Now()
		request, value, readErr := b.prepareUpdate(ctx, key, change, s)
		if readErr != nil {
			return WriteResult{}, b.writeError("update", key, nil, readErr)
		}
		done, writeErr := b.put(ctx, request, value, &s)
		if cluster.TagOf(writeErr) != wire.ErrorConditionFailed || time.Now().After(end) {
			return newWriteResult(done), b.writeError("update", key, nil, writeErr)
		}
		err = b.cluster.Pause(ctx, rand.N(min(spread*time.Since(begun), longestUpdatePause)+1))
	}
	return WriteResult{}, b.writeError("update", key, refusedRetry(options), err)
}

// prepareUpdate reads the key, and returns the conditional put of its new value.
func (b *Bucket) prepareUpdate(
	ctx context.Context, key string, change func([]byte) ([]byte, error), s settings,
) (*wire.PutRequest, []byte, error) {
	read, err := b.getValues(ctx, key, s)
	if err != nil {
		return nil, nil, err
	}
	var old Value
	if read.Exists() {
		old = read.Values[0]
	}
	value, err := checkResult(change(old.Bytes))
	if err != nil {
		return nil, nil, err
	}
	if !s.contentType.IsSet && old.ContentType != "" {
		s.contentType = wire.Some(old.ContentType)
	}
	if s.tags == nil {
		// The S3 gateway's tags describe the old bytes.
		maps.DeleteFunc(old.Tags, func(name, _ string) bool { return strings.HasPrefix(name, ":") })
		s.tags = sortedTags(old.Tags)
	}
	s.replaces, s.request.Operation = &wire.RevisionReplaces{Revision: old.Revision}, wire.NewOperation()
	return b.putRequest(key, &s), value, nil
}
