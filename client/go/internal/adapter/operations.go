package main

import (
	"context"
	"errors"
	"fmt"

	kvorum "kvorum.internal/kvorum.git/client/go"
)

// A call is a request with the objects that it names.
type call struct {
	*request
	adapter *adapter
	client  *kvorum.Client
	bucket  *kvorum.Bucket
	options []kvorum.Option
}

var operations = map[string]func(call, context.Context) (object, error){
	"close":          call.close,
	"create_bucket":  call.createBucket,
	"put":            call.put,
	"delete":         call.delete,
	"get":            call.get,
	"stat":           call.stat,
	"put_batch":      call.putBatch,
	"get_batch":      call.getBatch,
	"list":           call.list,
	"update":         call.apply,
	"read":           call.get,
	"append":         call.append,
	"versions":       call.versions,
	"get_version":    call.getVersion,
	"delete_version": call.deleteVersion,
	"upload":         call.upload,
	"download":       call.download,
	"watch":          call.watch,
	"acquire":        call.acquire,
	"await_loss":     call.awaitLoss,
	"release":        call.release,
	"load":           call.load,
}

func (c call) close(context.Context) (object, error) { return object{}, c.client.Close() }

func (c call) createBucket(ctx context.Context) (object, error) {
	settings := kvorum.BucketSettings{Rule: c.Rule, N: c.N, W: orZero(c.W), Versioning: c.Versioning}
	created, err := c.client.CreateBucket(ctx, c.Bucket, settings)
	return object{"rule": created.Rule}, err
}

func (c call) put(ctx context.Context) (object, error) {
	return describeWrite(c.bucket.Put(ctx, c.key(), c.Value, c.options...))
}

func (c call) delete(ctx context.Context) (object, error) {
	return describeWrite(c.bucket.Delete(ctx, c.key(), c.options...))
}

func (c call) get(ctx context.Context) (object, error) {
	return describeRead(c.bucket.Get(ctx, c.key(), c.options...))
}

func (c call) stat(ctx context.Context) (object, error) {
	return describeRead(c.bucket.Stat(ctx, c.key(), c.options...))
}

func (c call) putBatch(ctx context.Context) (object, error) {
	items := convert(c.Items, func(item request) kvorum.BatchItem {
		return kvorum.BatchItem{Key: item.key(), Value: item.Value, Options: item.options()}
	})
	outcomes, err := c.bucket.PutBatch(ctx, items, c.options...)
	return describeOutcomes(outcomes, describeWrite), err
}

func (c call) getBatch(ctx context.Context) (object, error) {
	outcomes, err := c.bucket.GetBatch(ctx, convert(parseKeys[[]any](c.Keys), unhex), c.options...)
	return describeOutcomes(outcomes, describeRead), err
}

func (c call) list(ctx context.Context) (object, error) {
	var keys, prefixes []hexBytes
	var siblings []int
	for entry, err := range c.bucket.List(ctx, string(c.Prefix), append(c.options, kvorum.WithPageSize(c.Limit))...) {
		switch {
		case err != nil:
			return nil, err
		case entry.IsPrefix:
			prefixes = append(prefixes, hexBytes(entry.Key))
		default:
			keys, siblings = append(keys, hexBytes(entry.Key)), append(siblings, entry.Siblings)
		}
	}
	return object{"keys": keys, "siblings": siblings, "prefixes": prefixes}, nil
}

func (c call) apply(ctx context.Context) (object, error) {
	result, err := c.bucket.Apply(ctx, c.key(), parseChange(c.Change), c.options...)
	described := object{"retry_checked": !result.MaybeRepeated, "merged": nil}
	if result.Counter != nil {
		described["merged"] = describeCRDT(*result.Counter)
	}
	return described, err
}

func (c call) append(ctx context.Context) (object, error) {
	extend := func(old []byte) ([]byte, error) { return append(old, c.Value...), nil }
	return describeWrite(c.bucket.Update(ctx, c.key(), extend, c.options...))
}

func (c call) versions(ctx context.Context) (object, error) {
	versions, err := c.bucket.Versions(ctx, c.key(), c.options...)
	describe := func(version kvorum.KeyVersion) object {
		return object{"revision": fmt.Sprint(version.Revision), "is_marker": version.IsMarker}
	}
	return object{"versions": convert(versions, describe)}, err
}

func (c call) getVersion(ctx context.Context) (object, error) {
	value, err := c.bucket.GetVersion(ctx, c.key(), c.Revision, c.options...)
	return object{"value": hexBytes(value.Bytes)}, err
}

func (c call) deleteVersion(ctx context.Context) (object, error) {
	return object{}, c.bucket.DeleteVersion(ctx, c.key(), c.Revision, c.options...)
}

func (c call) watch(ctx context.Context) (object, error) {
	watch, err := c.bucket.Watch(string(c.Prefix), c.State)
	if err != nil {
		return nil, err
	}
	var events []object
	if c.Events > 0 {
		for event, err := range watch.Events(ctx) {
			if err != nil {
				return nil, err
			}
			values := convert(event.Values, func(value kvorum.Value) hexBytes { return value.Bytes })
			if events = append(events, object{"key": hexBytes(event.Key), "values": values}); len(events) == c.Events {
				break
			}
		}
	}
	return object{"events": events, "state": hexBytes(watch.State())}, nil
}

func (c call) leaseName() [3]string { return [3]string{c.Client, c.Bucket, c.Key} }

func (c call) lease() (*kvorum.Lease, error) {
	if lease, ok := c.adapter.leases.Load(c.leaseName()); ok {
		return lease.(*kvorum.Lease), nil
	}
	return nil, errors.New("this client has not acquired that lease")
}

func (c call) acquire(ctx context.Context) (object, error) {
	acquire := c.bucket.TryAcquire
	if c.Wait {
		acquire = c.bucket.Acquire
	}
	lease, err := acquire(ctx, c.key(), c.options...)
	if err != nil {
		return nil, err
	}
	c.adapter.leases.Store(c.leaseName(), lease)
	return object{"token": fmt.Sprint(lease.Token())}, nil
}

func (c call) awaitLoss(ctx context.Context) (object, error) {
	lease, err := c.lease()
	if err != nil {
		return nil, err
	}
	select {
	case <-lease.Done():
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if err := lease.Err(); !errors.Is(err, kvorum.ErrLeaseLost) {
		return nil, err
	}
	return object{}, nil
}

func (c call) release(ctx context.Context) (object, error) {
	lease, err := c.lease()
	if err != nil {
		return nil, err
	}
	return object{}, lease.Release(ctx)
}
