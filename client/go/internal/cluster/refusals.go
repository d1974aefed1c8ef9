package cluster

import (
	"slices"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A retry says how to make another attempt.
type retry struct {
	after time.Duration
	// refresh: fetch the topology first.
	refresh bool
	// elsewhere: prefer any other node.
	elsewhere bool
}

// adviceFor returns how a request may still succeed after this error: the retry column of section 10.
func adviceFor(refusal wire.Error) (advice retry, ok bool) {
	if overloaded, ok := refusal.(*wire.OverloadedError); ok {
		return retry{after: time.Duration(overloaded.RetryAfterMs) * time.Millisecond, elsewhere: true}, true
	}
	switch refusal.Tag() {
	case wire.ErrorUnavailable, wire.ErrorAppliedBelowW, wire.ErrorOutcomeUnknown, wire.ErrorStopping, wire.ErrorUncovered,
		wire.ErrorClockSkew, wire.ErrorSessionUnmet:
		// The coordinator may be cut off from the other owners.
		return retry{elsewhere: true}, true
	case wire.ErrorWrongLayout, wire.ErrorMoved:
		// If a fresh topology still prefers this node, then the node's own layout is stale.
		return retry{refresh: true, elsewhere: true}, true
	case wire.ErrorDeadlineExceeded:
		return retry{}, true
	}
	return retry{}, false
}

// IsTransient reports whether the same request can succeed later.
func IsTransient(refusal wire.Error) bool {
	_, ok := adviceFor(Unwrapped(refusal))
	return ok
}

// LeavesDoubt reports whether a write may have been applied in spite of this error. That includes the codes of later versions.
func LeavesDoubt(refusal wire.Error) bool {
	switch tag := refusal.Tag(); tag {
	case wire.ErrorAppliedBelowW, wire.ErrorOutcomeUnknown, wire.ErrorEarlierAttemptUnknown:
		return true
	default:
		return (tag < wire.ErrorUnavailable || tag > wire.ErrorNeedsUpload) && (tag < wire.ErrorBucketChanged || tag > wire.ErrorQuotaExceeded)
	}
}

// Unwrapped returns the error of the attempt itself, without the node's remark that earlier attempts are unknown.
func Unwrapped(refusal wire.Error) wire.Error {
	if wrapped, ok := refusal.(*wire.EarlierAttemptUnknownError); ok {
		return wrapped.Refusal
	}
	return refusal
}

// SettlesRetry reports whether this reply to a retry proves that no attempt was or will be applied. Only consensus buckets give one.
func (c *Cluster) SettlesRetry(bucket string, refusal wire.Error) bool {
	settings := c.Topology().Bucket(bucket)
	return isRemembered(refusal) && (settings == nil || settings.Rule == wire.MergeRuleConsensus)
}

// isRemembered reports whether a key of a consensus bucket remembers this refusal for the operation.
func isRemembered(refusal wire.Error) bool {
	switch refusal.Tag() {
	case wire.ErrorConditionFailed, wire.ErrorNoSuchVersion, wire.ErrorTooManyVersions, wire.ErrorNeedsUpload, wire.ErrorLocked:
		return true
	}
	return isInvalid(refusal, wire.ArgumentNothingToDelete)
}

// needsOtherRule reports whether a bucket with another merge rule or replication factor might take the request.
func needsOtherRule(refusal wire.Error) bool {
	return isInvalid(refusal,
		wire.ArgumentRule, wire.ArgumentCondition, wire.ArgumentMajority, wire.ArgumentVersioning, wire.ArgumentCopies)
}

func isInvalid(refusal wire.Error, arguments ...wire.Argument) bool {
	invalid, ok := refusal.(*wire.InvalidArgumentError)
	return ok && slices.Contains(arguments, invalid.Argument)
}

// lacksHolders reports whether too few fragment holders are available. Holders that are merely overloaded are retried.
func lacksHolders(refusal wire.Error) bool {
	if unavailable, ok := refusal.(*wire.UnavailableError); ok {
		hasFailed := func(holder wire.OwnerFailure) bool { return holder.Cause != wire.OwnerCauseOverloaded }
		return len(unavailable.Causes) == 0 || slices.ContainsFunc(unavailable.Causes, hasFailed)
	}
	return refusal.Tag() == wire.ErrorDiskFull
}

// batchRefusal returns an error that all items of a batch share because their node may be cut off or stale. Otherwise it returns nil.
func batchRefusal(response wire.Response) wire.Error {
	switch r := response.(type) {
	case *wire.BatchGetResponse:
		return sharedRefusal(r.Outcomes, func(failed *wire.FailedGetOutcome) wire.Error { return failed.Error }, isUnavailable)
	case *wire.BatchStateResponse:
		return sharedRefusal(r.Outcomes, func(failed *wire.FailedStateOutcome) wire.Error { return failed.Error }, isUnavailable)
	case *wire.BatchPutResponse:
		return sharedRefusal(r.Outcomes, func(failed *wire.FailedPutOutcome) wire.Error { return failed.Error }, mayPassElsewhere)
	}
	return nil
}

func isUnavailable(refusal wire.Error) bool {
	return refusal != nil && refusal.Tag() == wire.ErrorUnavailable
}

// mayPassElsewhere reports whether a write was not applied, for a reason that a node which is cut off would give.
func mayPassElsewhere(refusal wire.Error) bool {
	return isUnavailable(Unwrapped(refusal)) || needsOtherRule(refusal)
}

func sharedRefusal[Outcome, Failed any](outcomes []Outcome, errorOf func(Failed) wire.Error, counts func(wire.Error) bool) wire.Error {
	var shared wire.Error
	for _, outcome := range outcomes {
		failed, ok := any(outcome).(Failed)
		if !ok || !counts(errorOf(failed)) {
			return nil
		}
		shared = errorOf(failed)
	}
	return shared
}
