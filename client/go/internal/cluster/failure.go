package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvorum.internal/kvorum.git/client/go/internal/transport"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

var (
	// ErrClosed says that the client was closed.
	ErrClosed = errors.New("the client is closed")
	// ErrUnreachable says that no node could be used.
	ErrUnreachable = errors.New("no node could be reached")
	// ErrConnectionLost says that a connection ended while a request waited for its answer.
	ErrConnectionLost = errors.New("the connection was lost before the answer")

	errNoAnswer   = fmt.Errorf("no answer in time: %w", context.DeadlineExceeded)
	errNoTimeLeft = fmt.Errorf("no time for another attempt: %w", context.DeadlineExceeded)
)

// A Failure is how a call has failed. It has a refusal, a cause, or both.
type Failure struct {
	// Refusal is a node's error.
	Refusal wire.Error
	// Cause is what the client has observed.
	Cause error
	// MaybeApplied is false only if it is certain that nothing was written.
	MaybeApplied bool
}

func (f *Failure) Error() string {
	if f.Cause != nil {
		return f.Cause.Error()
	}
	return fmt.Sprintf("a node returned the error %d", f.Refusal.Tag())
}

func (f *Failure) Unwrap() error { return f.Cause }

// An EndedError is the error of a context that has a cause of its own.
type EndedError struct {
	Err error
	// Cause is not unwrapped: it may be the failure of another call, which says nothing about this one.
	Cause error
}

func (e *EndedError) Error() string { return e.Err.Error() + ": " + e.Cause.Error() }
func (e *EndedError) Unwrap() error { return e.Err }

// Ended is like ctx.Err, but keeps the context's cause.
func Ended(ctx context.Context) error {
	err := ctx.Err()
	if err == nil {
		return nil
	}
	if cause := context.Cause(ctx); cause != err {
		return &EndedError{Err: err, Cause: cause}
	}
	return err
}

// RefusalOf returns the node's error in a failure, or nil.
func RefusalOf(err error) wire.Error {
	if failure, ok := errors.AsType[*Failure](err); ok {
		return failure.Refusal
	}
	return nil
}

// TagOf returns the code of the node's error in a failure, or 0.
func TagOf(err error) wire.ErrorTag {
	if refusal := RefusalOf(err); refusal != nil {
		return refusal.Tag()
	}
	return 0
}

// MaybeApplied reports whether a failed write may have been applied.
func MaybeApplied(err error) bool {
	failure, ok := errors.AsType[*Failure](err)
	return ok && failure.MaybeApplied
}

// AsFailure returns the failure in an error, or one with the error as its cause.
func AsFailure(err error) *Failure {
	if failure, ok := errors.AsType[*Failure](err); ok {
		return failure
	}
	return &Failure{Cause: err}
}

// OfRetry returns the failure as it applies to an operation of which an earlier attempt may have been applied.
func (f *Failure) OfRetry(operation [16]byte) *Failure {
	doubted := *f
	if f.Refusal != nil && !f.MaybeApplied {
		doubted.Refusal = &wire.EarlierAttemptUnknownError{Operation: operation, Refusal: f.Refusal}
	}
	doubted.MaybeApplied = true
	return &doubted
}

// unreachable combines the reasons why each node could not be used. Wrong credentials count only if a quorum of the nodes says so,
// because a node that has lost its disk knows no tokens.
func unreachable(reasons []error, quorum int) *Failure {
	failure := &Failure{Cause: ErrUnreachable}
	var texts []string
	var denials []wire.Error
	for _, reason := range reasons {
		texts = append(texts, reason.Error())
		if refusal := greetingRefusal(reason); isDenial(refusal) {
			denials = append(denials, refusal)
		} else if failure.Refusal == nil {
			failure.Refusal = refusal
		}
	}
	if index := slices.IndexFunc(denials, IsRevocation); index >= 0 {
		failure.Refusal = denials[index]
	} else if len(denials) >= quorum {
		failure.Refusal = denials[0]
	}
	if isDenial(failure.Refusal) {
		// Waiting does not help, so a caller that retries while the cluster is unreachable must not match this.
		failure.Cause = errors.New(strings.Join(texts, "; "))
	} else if len(texts) > 0 {
		failure.Cause = fmt.Errorf("%w: %s", ErrUnreachable, strings.Join(texts, "; "))
	}
	return failure
}

// greetingRefusal returns the node's error in the reason why it could not be used, or nil.
func greetingRefusal(reason error) wire.Error {
	if refused, ok := errors.AsType[*transport.RefusedError](reason); ok {
		return refused.Refusal
	}
	return RefusalOf(reason)
}

// IsRevocation reports whether a node knows the credentials as revoked or expired. No other node can know better.
func IsRevocation(refusal wire.Error) bool {
	denial, ok := refusal.(*wire.UnauthenticatedError)
	return ok && (denial.Reason == wire.AccessRefusalRevoked || denial.Reason == wire.AccessRefusalExpired)
}

// isDenial reports whether a node refuses the client's credentials.
func isDenial(refusal wire.Error) bool {
	return refusal != nil && refusal.Tag() == wire.ErrorUnauthenticated
}

func unexpected(response wire.Response) error {
	return fmt.Errorf("%w: the response %d does not fit the request", wire.ErrMalformed, response.Tag())
}
