// Package transfer stores and reads values of any size: section 19 of protocol/README.md.
//
// A large value is a sequence of parts, each sent in pieces of a few megabytes. It becomes visible once all parts are durable.
// A part that fails is sent again to a new place.
package transfer

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/pieces"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// finishAttempts applies when parts must be resent or the response is lost.
	finishAttempts = 4
	// firstPause grows fourfold, so that the attempts of a part or a finish outlast a restarted node's reconnection.
	firstPause = 200 * time.Millisecond
	// abortPatience limits each request that cleans up. If they fail, the cluster aborts the upload after 30 days.
	abortPatience = time.Second
)

// InlineBytes returns the size of the largest value that a put stores in the key's record.
func InlineBytes(c *cluster.Cluster, bucket string) int {
	if settings := c.Topology().Bucket(bucket); settings != nil && settings.InlineBytes.IsSet {
		return int(min(settings.InlineBytes.Value, wire.ValueBytes))
	}
	return wire.ValueBytes
}

// Store runs a put whose value comes from a reader. The call has the put's timeout and session. The put's operation id may change.
//
// After a failure, the reader is back where it began, or else the error says so: a second try would store only the rest.
func Store(ctx context.Context, c *cluster.Cluster, call cluster.Call, put *wire.PutRequest, value io.Reader) (*wire.PutResponse, error) {
	// An empty buffer may have been drained, so it counts as a stream.
	if buffer, ok := value.(*bytes.Buffer); ok && buffer.Len() > 0 {
		done, err := Store(ctx, c, call, put, bytes.NewReader(buffer.Bytes()))
		if err == nil {
			buffer.Reset()
		}
		return done, err
	}
	begin := markPosition(value)
	u := &upload{cluster: c, put: put, timeout: cmp.Or(call.Timeout, c.Timeout()), mayBeSpent: put.Options.Retry && !begin.isStart()}
	done, err := u.store(ctx, call, value)
	if err == nil || begin.rewind() {
		return done, err
	}
	failure := cluster.AsFailure(err)
	if failure.Cause == nil {
		failure.Cause = errSpent
	} else {
		failure.Cause = fmt.Errorf("%w; %w", failure.Cause, errSpent)
	}
	return nil, failure
}

func (u *upload) store(ctx context.Context, call cluster.Call, value io.Reader) (*wire.PutResponse, error) {
	c, put := u.cluster, u.put
	ctx, unbind := c.BindWithCleanup(ctx)
	defer unbind()
	source, size := newSource(ctx, value)
	defer source.close()
	if size > wire.Parts*wire.PartBytes {
		return nil, notStored(put, tooLarge(wire.LimitValue, uint64(size), wire.Parts*wire.PartBytes))
	}
	u.source = source
	if done, err := u.storeInline(ctx, call); done != nil || err != nil {
		return done, err
	}
	done, err := u.run(ctx)
	if err != nil || call.Session == nil {
		return done, err
	}
	// An upload cannot be part of a session, so a read adds the new version to it.
	call.Request = &wire.GetRequest{Bucket: put.Bucket, Key: put.Key, Options: wire.NewOptions()}
	if _, err := c.Do[*wire.GetResponse](ctx, &call); err != nil {
		return nil, cluster.AsFailure(err).OfRetry(put.Options.Operation)
	}
	return done, nil
}

func tooLarge(what wire.Limit, size, limit uint64) error {
	return &cluster.Failure{Refusal: &wire.TooLargeError{What: what, Size: size, Limit: limit}}
}

// notStored is the failure of a put that has ended before FinishUpload. An unfinished upload is invisible, whatever its steps have done.
func notStored(put *wire.PutRequest, err error) error {
	failure := cluster.AsFailure(err)
	switch refusal := failure.Refusal.(type) {
	case *wire.AppliedBelowWError:
		failure.Refusal = &wire.UnavailableError{Needed: refusal.Needed, Got: refusal.Got, Causes: refusal.Causes}
	case *wire.OutcomeUnknownError:
		failure.Refusal = wire.ErrorDeadlineExceeded
	}
	if put.Options.Retry {
		return failure.OfRetry(put.Options.Operation)
	}
	return failure
}

// An upload is a large put in progress.
type upload struct {
	cluster *cluster.Cluster
	put     *wire.PutRequest
	source  source
	// timeout applies to each request, and grows when nodes are slow.
	timeout time.Duration
	id      uint64
	// mayBeSpent says that an earlier attempt may have consumed the reader, so that an empty value is probably a mistake.
	mayBeSpent bool
	// wasRefusedInline says that the value is small, but that the key's record has no room for it.
	wasRefusedInline bool
}

// storeInline puts a small value in one request. It returns neither a response nor an error if the value needs the upload.
func (u *upload) storeInline(ctx context.Context, call cluster.Call) (*wire.PutResponse, error) {
	buffer, limit := pieces.Borrow(), InlineBytes(u.cluster, u.put.Bucket)
	defer pieces.Recycle(buffer)
	count, err := u.source.read(buffer[:limit+1], 0)
	if err != nil {
		return nil, notStored(u.put, cmp.Or(u.cluster.Interruption(ctx), err))
	}
	if count == 0 && u.mayBeSpent {
		return nil, notStored(u.put, errEmptyRetry)
	}
	if count > limit {
		return nil, nil
	}
	u.put.Value, call.Request = buffer[:count], u.put
	done, err := u.cluster.Do[*wire.PutResponse](ctx, &call)
	if u.put.Value, u.wasRefusedInline = nil, cluster.TagOf(err) == wire.ErrorNeedsUpload; u.wasRefusedInline {
		return nil, nil
	}
	return done, err
}

// begin opens the upload. If it is interrupted, it waits briefly for the id, without which the upload could not be aborted.
func (u *upload) begin(ctx context.Context) error {
	if err := u.cluster.Interruption(ctx); err != nil {
		return err
	}
	lingering, cancel := linger(ctx)
	defer cancel()
	// It writes the key's record, so the put's quorum applies.
	request := &wire.BeginUploadRequest{Bucket: u.put.Bucket, Key: u.put.Key, Options: wire.NewOptions()}
	request.Options.W, request.Options.Strict = u.put.Options.W, u.put.Options.Strict
	begun, err := u.cluster.Do[*wire.PutResponse](lingering, &cluster.Call{Request: request, Timeout: u.timeout})
	if err == nil {
		u.id = begun.Dot.Actor
	}
	interruption := u.cluster.Interruption(ctx)
	if err == nil && interruption != nil {
		u.cleanUp(ctx, (*wire.AbortUploadRequest)(u.reference()))
	}
	return cmp.Or(interruption, err)
}

// linger returns a context with the same deadline, which outlasts a cancellation by abortPatience.
func linger(ctx context.Context) (context.Context, context.CancelFunc) {
	lingering, cancel := context.WithCancel(context.WithoutCancel(ctx))
	release := func() {}
	if deadline, ok := ctx.Deadline(); ok {
		lingering, release = context.WithDeadline(lingering, deadline)
	}
	stop := context.AfterFunc(ctx, func() {
		select {
		case <-time.After(abortPatience):
			cancel()
		case <-lingering.Done():
		}
	})
	return lingering, func() {
		stop()
		release()
		cancel()
	}
}

func (u *upload) run(ctx context.Context) (*wire.PutResponse, error) {
	if err := u.begin(ctx); err != nil {
		return nil, notStored(u.put, err)
	}
	parts, err := u.sendParts(ctx)
	if err != nil {
		// Discarding is safe only because FinishUpload was never sent.
		u.cleanUp(ctx, (*wire.DiscardPartsRequest)(u.reference()))
		u.cleanUp(ctx, (*wire.AbortUploadRequest)(u.reference()))
		return nil, notStored(u.put, cmp.Or(u.cluster.Interruption(ctx), err))
	}
	done, err := u.finish(ctx, parts)
	// After a success, an earlier attempt may have stored the value by an upload of its own.
	if err == nil && done.Dot.Actor != u.id || err != nil && (!cluster.MaybeApplied(err) || ctx.Err() != nil) {
		u.cleanUp(ctx, (*wire.AbortUploadRequest)(u.reference()))
	}
	return done, err
}

func (u *upload) reference() *wire.UploadRequest {
	return &wire.UploadRequest{Bucket: u.put.Bucket, Key: u.put.Key, Upload: u.id, Options: wire.NewOptions()}
}

// cleanUp sends a request even if the context has ended. It only frees space sooner, so its result does not matter.
func (u *upload) cleanUp(ctx context.Context, request wire.Request) {
	_, _ = u.cluster.Do[wire.Response](context.WithoutCancel(ctx), &cluster.Call{Request: request, Timeout: abortPatience})
}

// finish makes the value visible, and resends the parts that were lost in the meantime.
func (u *upload) finish(ctx context.Context, parts []wire.Part) (*wire.PutResponse, error) {
	put := u.put
	request := &wire.FinishUploadRequest{
		Bucket: put.Bucket, Key: put.Key, Upload: u.id, Parts: parts, Replaces: put.Replaces,
		Options: put.Options, ExpiresAtMs: put.ExpiresAtMs, TTLMs: put.TTLMs, About: put.About,
	}
	if u.wasRefusedInline {
		// The key may remember its refusal of the inline value under the put's own id.
		request.Options.Operation[7] ^= 1
	}
	for attempt := 1; ; attempt++ {
		done, err := u.cluster.Do[*wire.PutResponse](ctx, &cluster.Call{Request: request, Timeout: u.timeout})
		// The call may have given the id a later time, which the caller's retry needs.
		copy(put.Options.Operation[9:], request.Options.Operation[9:])
		var missing []uint32
		if refusal, ok := cluster.Unwrapped(cluster.RefusalOf(err)).(*wire.PartsMissingError); ok {
			missing = refusal.Numbers
		}
		maySucceed := len(missing) > 0 || attempt == 1 && cluster.MaybeApplied(err)
		if !maySucceed || attempt == finishAttempts || u.pause(ctx, attempt) != nil {
			return done, err
		}
		// The parts of a slow holder count as missing too. A longer timeout may find those that cannot be sent again.
		u.timeout = cluster.Extended(u.timeout)
		canResend := !slices.ContainsFunc(missing, func(number uint32) bool {
			return int(number) >= len(parts) || !u.source.has(int64(number)*wire.PartBytes)
		})
		// An error of resending is not returned, because it would claim that nothing was applied.
		if canResend && u.resend(ctx, missing, parts) != nil || !canResend && attempt > 1 {
			return nil, err
		}
		request.Options.Retry = request.Options.Retry || cluster.MaybeApplied(err)
	}
}

func (u *upload) resend(ctx context.Context, numbers []uint32, parts []wire.Part) (err error) {
	for _, number := range numbers {
		if parts[number], err = u.sendPart(ctx, number); err != nil {
			return err
		}
	}
	return u.source.checkUnchanged()
}

func (u *upload) pause(ctx context.Context, attempt int) error {
	return u.cluster.Pause(ctx, firstPause<<(2*(attempt-1)))
}
