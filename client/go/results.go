package kvorum

import (
	"math"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/transfer"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A CausalContext identifies the values that a read has seen. It is an opaque vector clock, valid for one key. Pass it to [Replacing].
// It is empty for a key that was never written, and a write with it then replaces nothing.
type CausalContext []byte

// A Value is one version of a key, with its metadata.
type Value struct {
	// Bytes is empty for a large value, and after [Bucket.Stat]. The caller may keep and modify it.
	Bytes []byte
	// Size is the length of the value, even if Bytes is empty.
	Size int64
	// Revision orders the writes to a key of a consensus bucket.
	Revision uint64
	// Written is the cluster's time of the write. Expires is zero if the value does not expire.
	Written, Expires time.Time
	ContentType      string
	Tags             map[string]string
	// Retention and LegalHold protect a version in a bucket with Object Lock. The retention may have ended.
	Retention Retention
	LegalHold bool

	large *transfer.Large
	// exists tells an empty value from a delete marker or the zero Value.
	exists bool
}

// IsLarge reports whether the bytes must be read with [Bucket.OpenValue].
func (v Value) IsLarge() bool { return v.large != nil }

// A ReadResult is the state of a key.
type ReadResult struct {
	// Values is empty if the key has no value, or holds a CRDT. Several values are siblings.
	Values []Value
	// CRDT is the value in a bucket of counters, sets, maps or registers. It is nil if the key has none.
	CRDT CRDT
	// Context covers exactly what was read, even if that is nothing.
	Context CausalContext
	// Complete is false if a node that might know more did not answer, so that "no value" is uncertain.
	Complete bool
}

// Exists reports whether the key has a value.
func (r ReadResult) Exists() bool { return len(r.Values) > 0 || r.CRDT != nil }

// Revision returns the revision of the value in a consensus bucket, or 0 if there is none. Pass it to [IfRevision].
func (r ReadResult) Revision() uint64 {
	if len(r.Values) == 0 {
		return 0
	}
	return r.Values[0].Revision
}

// Bytes returns the key's only value. It fails with [ErrNotFound], [ErrSiblings] or [ErrLargeValue].
func (r ReadResult) Bytes() ([]byte, error) {
	value, err := r.only()
	if err == nil && int64(len(value.Bytes)) != value.Size {
		err = value.withoutBytes()
	}
	if err != nil {
		return nil, newError(subject{op: "get"}, nil, err)
	}
	return value.Bytes, nil
}

func (r ReadResult) only() (Value, error) {
	switch {
	case r.CRDT != nil:
		return Value{}, errHoldsCRDT
	case len(r.Values) == 0:
		return Value{}, ErrNotFound
	case len(r.Values) > 1:
		return Value{}, ErrSiblings
	}
	return r.Values[0], nil
}

var (
	errHoldsCRDT  = invalid("the key holds a CRDT: read ReadResult.CRDT, and change it with Apply")
	errLargeValue = &refusedLocally{code: ErrLargeValue, refusal: wire.ErrorLargeValue}
)

// withoutBytes says why the value lacks its bytes.
func (v Value) withoutBytes() error {
	if v.IsLarge() {
		return errLargeValue
	}
	return invalid("this value has only metadata: read it with Get or GetVersion")
}

// A WriteResult says that a put or delete is durable on the requested number of nodes.
type WriteResult struct {
	// Context covers this write and what it has replaced, so the writer can replace its own value without a read.
	// It is empty if concurrent writes make that impossible.
	Context CausalContext
	// Revision is higher than all earlier revisions of the key, in a consensus bucket.
	Revision uint64
	// Replaced counts the values that the write has replaced. It is always 0 in a consensus bucket.
	Replaced int
	// Owners and Fallbacks count the nodes that have stored the write.
	Owners, Fallbacks int
	// MaybeRepeated says that a retry could not be checked against earlier attempts, so the write may have taken effect twice.
	MaybeRepeated bool
}

func newWriteResult(done *wire.PutResponse) WriteResult {
	if done == nil {
		return WriteResult{}
	}
	return WriteResult{
		Context:       done.Context,
		Revision:      done.Dot.Counter,
		Replaced:      len(done.Replaced),
		Owners:        int(done.AckedOwners),
		Fallbacks:     int(done.AckedFallbacks),
		MaybeRepeated: !done.RetryChecked,
	}
}

func newValue(bucket, key string, told *wire.Value) Value {
	value := Value{
		Bytes:    told.Value,
		Size:     int64(len(told.Value)),
		Revision: told.Dot.Counter,
		Written:  timeOf(told.About.WrittenMs),
		Expires:  timeOf(told.ExpiresAtMs),
		large:    transfer.Locate(bucket, key, told),
		exists:   true,
	}
	if value.large != nil {
		value.Size = value.large.Size()
	} else if told.LeftOut.IsSet {
		value.Size = int64(min(told.LeftOut.Value, math.MaxInt64))
	}
	if lock := told.About.Lock; lock != nil {
		value.LegalHold = lock.Hold
		if lock.Retention != nil {
			value.Retention = Retention{RetentionMode(lock.Retention.Mode), timeOf(wire.Some(lock.Retention.UntilMs))}
		}
	}
	if description := told.About.Description; description != nil {
		value.ContentType, value.Tags = description.ContentType.Value, make(map[string]string, len(description.Tags))
		for _, tag := range description.Tags {
			value.Tags[tag.Name] = tag.Value
		}
	}
	return value
}

func timeOf(ms wire.Optional[uint64]) time.Time {
	if !ms.IsSet {
		return time.Time{}
	}
	return time.UnixMilli(int64(min(ms.Value, math.MaxInt64)))
}
