package kvorum

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// The errors that the client finds itself. Use them with errors.Is.
var (
	// ErrClosed says that [Client.Close] was called.
	ErrClosed = cluster.ErrClosed
	// ErrUnreachable says that no node could be reached, or none proved to be of the right cluster. Refused credentials are
	// [ErrUnauthenticated] instead.
	ErrUnreachable = cluster.ErrUnreachable
	// ErrNotFound says that a key has no value, where one is needed. A get of such a key is no error, because it has a causal context.
	ErrNotFound = errors.New("the key has no value")
	// ErrSiblings says that a key has several values, where one is needed.
	ErrSiblings = errors.New("the key has siblings: merge them, or choose one")
	// ErrLeaseHeld says that another holder has the lease.
	ErrLeaseHeld = errors.New("the lease is held")
	// ErrLeaseLost says that another holder may have the lease soon, or has it already.
	ErrLeaseLost = errors.New("the lease is lost")
	// ErrLeaseReleased is the cause with which a lease ends after [Lease.Release].
	ErrLeaseReleased = errors.New("the lease was released")
)

// An Error is how an operation has failed.
type Error struct {
	// Op names the operation, such as "put". Bucket and Key are empty if it has none.
	Op, Bucket, Key string

	// MaybeApplied is false only if it is certain that nothing was written. If it is true, the error matches [ErrOutcomeUnknown].
	MaybeApplied bool
	// Operation is the id of a failed write. Repeat the write with [WithRetry] and this id, so that it takes effect once.
	// It is zero for a call without that option, such as [Bucket.Update].
	Operation OperationID

	// Code is the code of a node's error, or of an argument that the client has refused. It may be 0, or from a later version.
	// A delete of nothing has the protocol's code [ErrInvalidArgument], but matches only [ErrNotFound].
	Code Code
	// Refusal is the code of the last attempt, if Code is [ErrEarlierAttemptUnknown].
	Refusal Code
	// Detail is the number of the argument, limit or reason, as in section 10 of the protocol. It is 0 if there is none.
	Detail int
	// Revision is the key's revision after [ErrConditionFailed]. It is 0 if the key has no value.
	Revision uint64

	// Err is what the client has observed, such as context.Canceled or [ErrUnreachable]. It may be nil.
	Err error

	explanation string
	isWrite     bool
	// The text shows an empty bucket or key if that is what the call was given.
	hasBucket, hasKey bool
	// rule is that of the bucket, or 0 if it is unknown.
	rule Rule
}

func (e *Error) Error() string {
	var text strings.Builder
	text.WriteString("kvorum: " + e.Op)
	if e.Key != "" || e.hasKey {
		fmt.Fprintf(&text, " %.100q in", e.Key)
	}
	if e.Bucket != "" || e.hasBucket {
		fmt.Fprintf(&text, " bucket %.100q", e.Bucket)
	}
	if e.explanation != "" {
		text.WriteString(": " + e.explanation)
	}
	if e.Err != nil {
		text.WriteString(": " + e.Err.Error())
	}
	switch {
	case e.MaybeApplied && e.Operation != OperationID{}:
		fmt.Fprintf(&text, " (it may have been applied: retry it as the operation %s)", e.Operation)
	case e.MaybeApplied && (e.Op == "update" || e.Op == "merge"):
		text.WriteString(" (it may have been applied: read the key to find out)")
	case e.MaybeApplied:
		text.WriteString(" (it may have been applied)")
	case e.isWrite:
		text.WriteString(" (not applied)")
	}
	return text.String()
}

// Unwrap returns [Error.Err].
func (e *Error) Unwrap() error { return e.Err }

// Is makes errors.Is match the error's [Code], and the context.Cause of a context that has ended the call.
func (e *Error) Is(target error) bool {
	isNothingToDelete := e.Code == ErrInvalidArgument && e.Detail == int(wire.ArgumentNothingToDelete)
	switch target {
	case ErrOutcomeUnknown:
		return e.MaybeApplied
	case ErrNotFound:
		return e.Code == ErrNoSuchVersion || isNothingToDelete
	case ErrInvalidArgument:
		return e.Code == ErrInvalidArgument && !isNothingToDelete
	case ErrSiblings, ErrLeaseHeld, ErrUnreachable:
		// Like the codes, these describe this call. The context's cause may be the error of another one.
		return false
	}
	if code, ok := target.(Code); ok {
		return e.Code != 0 && code == e.Code
	}
	if target == context.DeadlineExceeded && e.Code == ErrDeadlineExceeded {
		return true
	}
	ended, ok := errors.AsType[*cluster.EndedError](e.Err)
	return ok && errors.Is(ended.Cause, target)
}

// A subject is what an error is about.
type subject struct {
	op, bucket, key string
	isWrite         bool
	// options are those of a write that has an operation id.
	options *wire.Options
	// rule is set for a bucket that is being created.
	rule Rule
}

// newError makes the public error from an internal one. The cluster may be nil.
func newError(about subject, c *cluster.Cluster, err error) *Error {
	e := &Error{Op: about.op, Bucket: about.bucket, Key: about.key, Err: err, isWrite: about.isWrite, rule: about.rule}
	// Only the calls on a bucket have a cluster.
	if e.hasBucket, e.hasKey = c != nil, err == errEmptyKey; e.hasBucket && e.rule == 0 {
		if known := c.Topology().Bucket(about.bucket); known != nil {
			e.rule = Rule(known.Rule)
		}
	}
	if about.options != nil {
		// A retry that has failed in the client says nothing about the earlier attempts.
		e.Operation, e.MaybeApplied = about.options.Operation, about.options.Retry
	}
	switch failure := err.(type) {
	case *refusedLocally:
		if e.Code, e.Detail, e.Err = failure.code, failure.detail, failure.cause; failure.refusal != nil {
			e.explanation = e.explain(failure.refusal, c)
		}
	case *cluster.Failure:
		if e.MaybeApplied, e.Err = failure.MaybeApplied, failure.Cause; failure.Refusal != nil {
			e.Code, e.explanation = Code(failure.Refusal.Tag()), e.explain(failure.Refusal, c)
		}
	}
	if e.MaybeApplied && e.Code == 0 {
		e.Code = ErrOutcomeUnknown
	}
	return e
}

// refusedLocally is an argument that the client refuses without asking a node. It has a refusal, a cause, or both.
type refusedLocally struct {
	code    Code
	detail  int
	refusal wire.Error
	cause   error
}

func (r *refusedLocally) Error() string { return r.code.Error() }

func invalid(format string, arguments ...any) error {
	return &refusedLocally{code: ErrInvalidArgument, cause: fmt.Errorf(format, arguments...)}
}

func invalidArgument(argument wire.Argument) error {
	return &refusedLocally{code: ErrInvalidArgument, refusal: &wire.InvalidArgumentError{Argument: argument}}
}

// checkCount is needed because a node cannot report the limit of a list that is too long to decode.
func checkCount(what wire.Limit, count, limit int) error {
	switch {
	case count <= 0:
		return invalidArgument(wire.ArgumentEmpty)
	case count > limit:
		return &refusedLocally{code: ErrTooLarge, refusal: &wire.TooLargeError{What: what, Size: uint64(count), Limit: uint64(limit)}}
	}
	return nil
}

func miscounted(isWrite bool) error {
	return &cluster.Failure{Cause: fmt.Errorf("%w: the response has the wrong number of items", wire.ErrMalformed), MaybeApplied: isWrite}
}

// readError returns nil if err is nil.
func (b *Bucket) readError(op, key string, err error) error {
	if err == nil {
		return nil
	}
	return newError(subject{op: op, bucket: b.name, key: key}, b.cluster, err)
}

// writeError returns nil if err is nil. The options are nil if the caller cannot retry the write by its id.
func (b *Bucket) writeError(op, key string, options *wire.Options, err error) error {
	if err == nil {
		return nil
	}
	return newError(subject{op: op, bucket: b.name, key: key, isWrite: true, options: options}, b.cluster, err)
}
