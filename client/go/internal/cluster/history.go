package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// mostAttempts is needed besides the deadline: a node that refuses within microseconds would get thousands of attempts.
	mostAttempts = 16
	// mostFullNodes is the number of DiskFull errors after which a write fails: the usual replication factor.
	mostFullNodes = 3
	// longestLead is the most that is added to the time from a StaleOperation. A key always accepts up to a second.
	longestLead = 500 * time.Millisecond
	// longestThrottled is how long a step of a transfer is repeated while nodes are overloaded. Holders then drop unsealed fragments.
	longestThrottled = 10 * time.Minute
)

// A history is what the attempts of an operation have shown so far: section 9 of protocol/README.md.
//
// Once a write may have been applied, no later answer proves the opposite: "not applied" from a second coordinator is about the second
// attempt only. So the first doubt is kept, and every later attempt is marked as a retry.
type history struct {
	// rounds counts the attempts, and the times that no node was reachable.
	rounds, attemptsLeft int
	isCallersRetry       bool
	// doubt is the first failure after which the write may have been applied, and firstCoordinator is the node of that attempt.
	doubt            *Failure
	firstCoordinator wire.NodeID
	last             *Failure
	// refusedBatch is the response that the caller gets if no other node does better.
	refusedBatch wire.Response
	// avoided has the nodes to try last, the one that failed most recently at the end.
	avoided, full   []wire.NodeID
	hasMetOtherRule bool
	// isSettled says that a node has proved that no attempt was or will be applied.
	isSettled bool
	isOver    bool
	// isOutOfTime says that there was no time for another attempt.
	isOutOfTime bool
}

// isInDoubt reports whether an attempt of this call may have been applied.
func (o *operation) isInDoubt() bool { return o.is(write) && (o.doubt != nil || len(o.flights) > 0) }

func (o *operation) isRetry() bool { return o.isCallersRetry || o.isInDoubt() }

// noteUnanswered records an attempt that was sent and got no usable answer.
func (o *operation) noteUnanswered(node wire.NodeID, cause error) {
	o.last = &Failure{Cause: cause}
	if o.is(write) {
		o.noteDoubt(node, &Failure{Cause: cause, MaybeApplied: true})
	}
}

// noteDoubt keeps the first uncertain outcome, except that the more informative AppliedBelowW replaces it.
func (o *operation) noteDoubt(node wire.NodeID, failure *Failure) {
	if o.doubt == nil {
		o.doubt, o.firstCoordinator = failure, node
	} else if TagOf(failure) == wire.ErrorAppliedBelowW {
		o.doubt = failure
	}
}

// handleRefusal records a node's error, and decides what follows.
func (o *operation) handleRefusal(ended flight, told wire.Error) {
	if ended.isRetry && o.cluster.SettlesRetry(o.bucket, told) {
		o.last, o.isSettled, o.isOver = &Failure{Refusal: told}, true, true
		return
	}
	// The client tracks earlier attempts itself.
	node, refusal := ended.conn.Welcome.Node, Unwrapped(told)
	if !o.hasBetterExplanation(refusal) {
		o.last = &Failure{Refusal: refusal}
	}
	if o.is(write) && LeavesDoubt(refusal) {
		o.noteDoubt(node, &Failure{Refusal: refusal, MaybeApplied: true})
	}
	if isUnavailable(refusal) {
		// This node may be cut off, and so have missed the revocation for which the others refuse the client.
		if revocation := o.cluster.revocation(); revocation != nil {
			o.last, o.refusedBatch, o.isOver = revocation, nil, true
			return
		}
	}
	stale, isStale := told.(*wire.StaleOperationError)
	if next, ok := o.retryAfter(node, refusal); ok {
		o.scheduleRetry(node, next)
	} else if isStale && o.options != nil && !o.isRetry() && time.Now().Before(o.end) {
		o.options.Operation = Retimed(o.options.Operation, stale, time.Since(ended.ticket.SentAt))
		o.nextAt = time.Now()
		o.attemptsLeft++
	} else if isStale || isRemembered(told) {
		// A first attempt is refused while its hedge may still succeed.
		o.nextAt = time.Time{}
	} else {
		o.isOver = true
	}
}

// hasBetterExplanation reports whether an earlier node has reached more owners. A node that is cut off would blame the healthy ones.
func (o *operation) hasBetterExplanation(refusal wire.Error) bool {
	if o.last == nil {
		return false
	}
	earlier, wasUnavailable := o.last.Refusal.(*wire.UnavailableError)
	now, isUnavailable := refusal.(*wire.UnavailableError)
	return wasUnavailable && isUnavailable && earlier.Got > now.Got
}

func (o *operation) retryAfter(node wire.NodeID, refusal wire.Error) (next retry, ok bool) {
	switch tag := refusal.Tag(); {
	case o.is(placed) && lacksHolders(refusal):
		return retry{}, false
	case tag == wire.ErrorUnavailable || tag == wire.ErrorStopping:
		// The node may have been removed from the cluster without knowing it.
		o.cluster.suspectTopology()
	case tag == wire.ErrorOverloaded && o.is(transfer):
		o.extendTo(o.begun.Add(min(time.Since(o.begun)+onTheWay, longestThrottled)))
		o.attemptsLeft++
	case tag == wire.ErrorDeadlineExceeded && o.is(transfer):
		o.timeout = Extended(o.timeout)
	case tag == wire.ErrorDiskFull && !slices.Contains(o.full, node):
		o.full = append(o.full, node)
		return retry{elsewhere: true}, len(o.full) < mostFullNodes
	case tag == wire.ErrorNoSuchBucket && o.cluster.Topology().Bucket(o.bucket) != nil:
		// Either news of the bucket has not reached this node, or the topology is stale.
		return retry{refresh: true, elsewhere: true}, true
	case needsOtherRule(refusal) && !o.hasMetOtherRule:
		// A node that is cut off may know only a deleted bucket of this name. A fresh topology puts that node last.
		o.hasMetOtherRule = true
		return retry{refresh: true}, true
	}
	return adviceFor(refusal)
}

// verdict returns how the call has ended without a success.
func (o *operation) verdict(interruption error) (wire.Response, *Failure) {
	if o.isSettled {
		return nil, o.last
	}
	failure := cmp.Or(o.doubt, o.last, &Failure{Cause: cmp.Or(interruption, errNoAnswer)})
	failure.MaybeApplied = o.isInDoubt()
	if failure.MaybeApplied && failure.Refusal != nil && !LeavesDoubt(failure.Refusal) {
		// The refusal is about one attempt, and another is still in flight.
		failure.Refusal = &wire.EarlierAttemptUnknownError{Operation: o.operationID(), Refusal: failure.Refusal}
	}
	if o.doubt != nil && o.doubt.Refusal == nil && o.last.Refusal != nil && !LeavesDoubt(o.last.Refusal) {
		// The caller needs to know why the retries have failed, such as a revoked token.
		failure.Refusal = &wire.EarlierAttemptUnknownError{Operation: o.operationID(), Refusal: o.last.Refusal}
	}
	if interruption != nil && !errors.Is(failure.Cause, interruption) {
		if failure.Cause == nil || failure.Cause == ErrConnectionLost || failure.Cause == errNoAnswer {
			failure.Cause = interruption
		} else {
			failure.Cause = fmt.Errorf("%w: %w", failure.Cause, interruption)
		}
	}
	// The retries stop a little before the context's deadline, so the context may not have ended yet.
	if o.isOutOfTime && !o.isOver && o.end.Equal(o.limit) && interruption == nil && !errors.Is(failure.Cause, context.DeadlineExceeded) {
		if failure.Cause == nil {
			failure.Cause = errNoTimeLeft
		} else {
			failure.Cause = fmt.Errorf("%w: %w", failure.Cause, errNoTimeLeft)
		}
	}
	// A batch's refusal does not hold if another attempt may have been applied.
	if o.refusedBatch != nil && interruption == nil && (!o.is(write) || !o.isRetry() && mayPassElsewhere(failure.Refusal)) {
		return o.refusedBatch, nil
	}
	if o.is(write) && o.isCallersRetry {
		return nil, failure.OfRetry(o.operationID())
	}
	return nil, failure
}

func (o *operation) operationID() (id [16]byte) {
	if o.options != nil {
		id = o.options.Operation
	}
	return id
}

// Retimed returns a stale operation's id with a later time. It adds a lead, because other clients write while the next attempt travels.
func Retimed(id [16]byte, stale *wire.StaleOperationError, roundTrip time.Duration) [16]byte {
	return wire.OperationAt(id, stale.TimeUs+uint64(min(2*roundTrip, longestLead).Microseconds()))
}

// Extended returns the longer timeout that a transfer uses after nodes were too slow.
func Extended(timeout time.Duration) time.Duration { return min(4*timeout, wire.LongestDeadline) }
