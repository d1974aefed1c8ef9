package kvorum

import (
	"cmp"
	"context"
	"encoding/binary"
	"slices"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A BatchItem is one put of a batch.
type BatchItem struct {
	Key string
	// Value has at most 1 MiB.
	Value []byte
	// Options say what the put replaces, when the value expires, and what metadata it has.
	Options []Option
}

// An Outcome is the result or the error of one item of a batch.
type Outcome[T any] struct {
	Result T
	Err    error
}

// GetBatch reads 1 to 1,024 keys in one request, and returns their outcomes in order. The answer must fit in 16 MiB.
// An empty batch is an error, and one invalid key refuses the whole batch.
func (b *Bucket) GetBatch(ctx context.Context, keys []string, options ...Option) ([]Outcome[ReadResult], error) {
	s, err := newSettings(forGet, options)
	err = cmp.Or(b.nameError, err, checkCount(wire.LimitBatch, len(keys), wire.BatchItems))
	for index, key := range keys {
		err = cmp.Or(err, inItem(index, checkKey(key)))
	}
	if err != nil {
		return nil, b.readError("get a batch from", "", err)
	}
	response, err := b.do[*wire.BatchGetResponse](ctx, &wire.BatchGetRequest{Bucket: b.name, Keys: keys, Options: s.request}, &s)
	if err == nil && len(response.Outcomes) != len(keys) {
		err = miscounted(false)
	}
	if err != nil {
		return nil, b.readError("get a batch from", "", err)
	}
	outcomes := make([]Outcome[ReadResult], len(keys))
	for index, key := range keys {
		switch told := response.Outcomes[index].(type) {
		case *wire.DoneGetOutcome:
			outcomes[index].Result, err = b.withBytes(ctx, key, (*wire.GetResponse)(told), &s)
		case *wire.MergedGetOutcome:
			outcomes[index].Result, err = b.newReadResult(key, (*wire.MergedResponse)(told))
		case *wire.FailedGetOutcome:
			err = &cluster.Failure{Refusal: told.Error}
		}
		outcomes[index].Err = b.readError("get", key, err)
	}
	return outcomes, nil
}

// PutBatch stores 1 to 1,024 values of up to 16 MiB in all, and returns their outcomes in order. A batch is no transaction: each item
// succeeds or fails independently and in any order, so no key should appear twice. But an empty batch is an error, and one invalid
// key or option refuses the whole batch before anything is sent.
//
// If the whole batch fails, repeat the same items in the same order with [WithRetry]. If an item fails, repeat it with [Bucket.Put] and the
// id in its own error.
func (b *Bucket) PutBatch(ctx context.Context, items []BatchItem, options ...Option) ([]Outcome[WriteResult], error) {
	s, err := newSettings(forBatch, options)
	request := &wire.BatchPutRequest{Bucket: b.name, Options: s.request}
	if err = cmp.Or(b.nameError, err, checkCount(wire.LimitBatch, len(items), wire.BatchItems)); err == nil {
		err = addItems(request, items)
	}
	var outcomes []putOutcome
	if err == nil {
		outcomes, err = b.sendRetiming(ctx, request, &s)
	}
	if err != nil {
		if slices.ContainsFunc(items, func(item BatchItem) bool { return refusedRetry(item.Options).Retry }) {
			request.Options = wire.Options{Retry: true}
		}
		return nil, b.writeError("put a batch in", "", &request.Options, err)
	}
	results := make([]Outcome[WriteResult], len(items))
	for index, item := range request.Items {
		results[index].Result = newWriteResult(outcomes[index].done)
		if err := outcomes[index].err; err != nil {
			results[index].Err = b.writeError("put", item.Key, &wire.Options{Operation: item.Operation}, err)
		}
	}
	return results, nil
}

// addItems derives each item's operation id from that of the batch, so that one id is enough to retry all of them.
func addItems(request *wire.BatchPutRequest, items []BatchItem) error {
	for index, item := range items {
		s, err := newSettings(forItem, item.Options)
		if err = cmp.Or(checkKey(item.Key), err); err != nil {
			return inItem(index, err)
		}
		id := request.Options.Operation
		binary.BigEndian.PutUint16(id[:], binary.BigEndian.Uint16(id[:])^uint16(index+1))
		request.Items = append(request.Items, wire.PutItem{
			Key: item.Key, Value: item.Value, Replaces: s.replaces, Operation: id, ExpiresAtMs: s.expiresAtMs, TTLMs: s.ttlMs(),
		})
		request.About = append(request.About, s.about())
	}
	if !slices.ContainsFunc(request.About, func(about wire.About) bool { return about.Description != nil }) {
		request.About = nil
	}
	return nil
}

// inItem names the item whose argument the client has refused. It returns nil if err is nil.
func inItem(index int, err error) error {
	if refused, ok := err.(*refusedLocally); ok && refused.cause != nil {
		return invalid("item %d: %w", index, refused.cause)
	}
	return err
}

type putOutcome struct {
	done *wire.PutResponse
	err  error
}

// retimingRounds limits how often the items of a batch get a later time.
const retimingRounds = 16

// sendRetiming sends a batch, and then again with a later time the items whose operation ids were too old for their keys.
func (b *Bucket) sendRetiming(ctx context.Context, request *wire.BatchPutRequest, s *settings) ([]putOutcome, error) {
	begun, timeout := time.Now(), cmp.Or(s.timeout, b.cluster.Timeout())
	end := begun.Add(timeout)
	if deadline, ok := ctx.Deadline(); ok && deadline.Before(end) {
		end = deadline
	}
	outcomes, err := b.sendBatch(ctx, request, timeout, s.session)
	if err != nil {
		return nil, err
	}
	for range retimingRounds {
		took := time.Since(begun)
		// An attempt that runs out of time would turn a definite refusal into an unknown outcome.
		if begun = time.Now(); end.Sub(begun) <= 2*took {
			break
		}
		stale, places := retimeStale(request, outcomes, took)
		if len(places) == 0 {
			break
		}
		again, err := b.sendBatch(ctx, stale, end.Sub(begun), s.session)
		for index, place := range places {
			if outcomes[place].err = err; err == nil {
				outcomes[place] = again[index]
			}
		}
	}
	return outcomes, nil
}

// retimeStale gives the stale items a later time. It returns a batch of them, and their places in the whole one.
func retimeStale(whole *wire.BatchPutRequest, outcomes []putOutcome, took time.Duration) (stale *wire.BatchPutRequest, places []int) {
	stale = &wire.BatchPutRequest{Bucket: whole.Bucket, Options: whole.Options}
	for place, outcome := range outcomes {
		// The refusal of an item that is in doubt is wrapped, so that item keeps its time.
		if refusal, ok := cluster.RefusalOf(outcome.err).(*wire.StaleOperationError); ok {
			whole.Items[place].Operation = cluster.Retimed(whole.Items[place].Operation, refusal, took)
			stale.Items, places = append(stale.Items, whole.Items[place]), append(places, place)
			if whole.About != nil {
				stale.About = append(stale.About, whole.About[place])
			}
		}
	}
	return stale, places
}

func (b *Bucket) sendBatch(
	ctx context.Context, request *wire.BatchPutRequest, timeout time.Duration, session *Session,
) ([]putOutcome, error) {
	call := cluster.Call{Request: request, Timeout: timeout}
	response, err := b.call[*wire.BatchPutResponse](ctx, &call, session)
	if err != nil {
		return nil, err
	}
	if len(response.Outcomes) != len(request.Items) {
		return nil, miscounted(true)
	}
	outcomes := make([]putOutcome, len(request.Items))
	for index, told := range response.Outcomes {
		switch told := told.(type) {
		case *wire.DonePutOutcome:
			outcomes[index].done = (*wire.PutResponse)(told)
		case *wire.FailedPutOutcome:
			refusal := cluster.Unwrapped(told.Error)
			failure := &cluster.Failure{Refusal: refusal, MaybeApplied: cluster.LeavesDoubt(refusal)}
			if call.InDoubt && !b.cluster.SettlesRetry(b.name, told.Error) {
				failure = failure.OfRetry(request.Items[index].Operation)
			}
			outcomes[index].err = failure
		}
	}
	return outcomes, nil
}
