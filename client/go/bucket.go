package kvorum

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/transfer"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A Bucket is a named set of keys with common settings. It is safe for concurrent use.
type Bucket struct {
	cluster   *cluster.Cluster
	name      string
	nameError error
}

// Name returns the bucket's name.
func (b *Bucket) Name() string { return b.name }

// String returns the bucket's name.
func (b *Bucket) String() string { return b.name }

// Put stores a value. By default it replaces the values that the key's coordinator holds: see [Replacing] and [IfRevision].
// A value over 1 MiB takes several requests, as in [Bucket.Upload].
func (b *Bucket) Put(ctx context.Context, key string, value []byte, options ...Option) (WriteResult, error) {
	s, err := b.prepare(forPut, key, options)
	if err != nil {
		return WriteResult{}, b.writeError("put", key, new(s.request), err)
	}
	request := b.putRequest(key, &s)
	done, err := b.put(ctx, request, value, &s)
	return newWriteResult(done), b.writeError("put", key, &request.Options, err)
}

func (b *Bucket) putRequest(key string, s *settings) *wire.PutRequest {
	return &wire.PutRequest{
		Bucket: b.name, Key: key, Replaces: s.replaces, Options: s.request, ExpiresAtMs: s.expiresAtMs, TTLMs: s.ttlMs(), About: s.about(),
	}
}

func (b *Bucket) put(ctx context.Context, request *wire.PutRequest, value []byte, s *settings) (*wire.PutResponse, error) {
	if len(value) <= transfer.InlineBytes(b.cluster, b.name) {
		request.Value = value
		if done, err := b.do[*wire.PutResponse](ctx, request, s); cluster.TagOf(err) != wire.ErrorNeedsUpload {
			return done, err
		}
	}
	return b.store(ctx, request, bytes.NewReader(value), s)
}

// Upload stores a value of up to 1 TiB from a reader. It becomes visible once it is completely stored. The options are those of
// [Bucket.Put], but the timeout applies to each request.
//
// An os.File, a bytes.Reader, a strings.Reader or an io.SectionReader needs about 25 MiB of memory. Any other reader is read only with
// Read, and needs 64 MiB more, to resend a part.
// If the upload fails or the context ends, Upload takes up to three more seconds to remove the stored parts. It cannot interrupt a Read.
//
// After an error, these four types, a bytes.Buffer and a [Reader] are back where they began, unless the file is a pipe. Open any other
// reader again before another try, even if it has a Seek method, or that try stores only the rest.
// With [WithRetry], a reader at its end is refused, unless it can be rewound and has no bytes at all.
func (b *Bucket) Upload(ctx context.Context, key string, value io.Reader, options ...Option) (WriteResult, error) {
	s, err := b.prepare(forPut, key, options)
	if err == nil && value == nil {
		err = invalid("the reader is nil")
	}
	if err != nil {
		return WriteResult{}, b.writeError("upload", key, new(s.request), err)
	}
	if opened, ok := value.(*Reader); ok {
		value = transfer.Rewindable{ReadSeeker: opened}
	}
	request := b.putRequest(key, &s)
	done, err := b.store(ctx, request, value, &s)
	return newWriteResult(done), b.writeError("upload", key, &request.Options, err)
}

func (b *Bucket) store(ctx context.Context, request *wire.PutRequest, value io.Reader, s *settings) (*wire.PutResponse, error) {
	call := cluster.Call{Timeout: s.timeout}
	if s.session != nil {
		// Each request of an upload has the whole timeout.
		if _, err := s.session.enter(ctx, b.cluster, &call); err != nil {
			return nil, err
		}
		defer s.session.leave(&call)
	}
	return transfer.Store(ctx, b.cluster, call, request, value)
}

// Get reads all values of a key. A key without a value is no error: see [ReadResult.Exists] and [ReadResult.Bytes].
// A value over 1 MiB is the error [ErrLargeValue], unless the option [WithLargeValues] is given.
func (b *Bucket) Get(ctx context.Context, key string, options ...Option) (result ReadResult, err error) {
	s, err := b.prepare(forGet, key, options)
	if err == nil {
		result, err = b.get(ctx, key, &s)
	}
	return result, b.readError("get", key, err)
}

func (b *Bucket) get(ctx context.Context, key string, s *settings) (ReadResult, error) {
	var end time.Time
	for {
		response, err := b.do[wire.Response](ctx, &wire.GetRequest{Bucket: b.name, Key: key, Options: s.request}, s)
		if err != nil {
			return ReadResult{}, err
		}
		result, err := b.withBytes(ctx, key, response, s)
		if cluster.TagOf(err) != wire.ErrorReplaced {
			return result, err
		}
		if end = cmp.Or(end, time.Now().Add(cmp.Or(s.timeout, b.cluster.Timeout()))); time.Now().After(end) {
			return ReadResult{}, err
		}
	}
}

// withBytes makes the result of a get. It fetches the small values that are stored like large ones.
func (b *Bucket) withBytes(ctx context.Context, key string, response wire.Response, s *settings) (ReadResult, error) {
	if done, ok := response.(*wire.GetResponse); ok {
		for index := range done.Values {
			if err := transfer.Inline(ctx, b.cluster, b.name, key, &done.Values[index], s.timeout); err != nil {
				return ReadResult{}, err
			}
			if done.Values[index].Large != nil && !s.allowsLarge {
				return ReadResult{}, errLargeValue
			}
		}
	}
	return b.newReadResult(key, response)
}

func (b *Bucket) newReadResult(key string, response wire.Response) (ReadResult, error) {
	switch done := response.(type) {
	case *wire.GetResponse:
		values := make([]Value, len(done.Values))
		for index := range values {
			values[index] = newValue(b.name, key, &done.Values[index])
		}
		return ReadResult{Values: values, Context: done.Context, Complete: done.Complete}, nil
	case *wire.MergedResponse:
		return ReadResult{CRDT: newCRDT(done.Value), Context: done.Context, Complete: done.Complete}, nil
	}
	return ReadResult{}, fmt.Errorf("%w: the response %d does not fit a get", wire.ErrMalformed, response.Tag())
}

// Stat is like [Bucket.Get], but returns only the metadata of the values, whatever their size.
func (b *Bucket) Stat(ctx context.Context, key string, options ...Option) (ReadResult, error) {
	s, err := b.prepare(forGet, key, options)
	if err != nil {
		return ReadResult{}, b.readError("stat", key, err)
	}
	response, err := b.do[wire.Response](ctx, &wire.GetRequest{Bucket: b.name, Key: key, Options: s.request, AboutOnly: true}, &s)
	if err != nil {
		return ReadResult{}, b.readError("stat", key, err)
	}
	result, err := b.newReadResult(key, response)
	return result, b.readError("stat", key, err)
}

// Delete deletes the values that the key's coordinator holds, or those named by [Replacing] or [IfRevision]. A concurrent put survives.
//
// It fails with [ErrNotFound] if the key has no value, with two exceptions. In a bucket with versioning it adds a delete marker even
// then. With [Replacing] outside a consensus bucket, it succeeds even if the values read are gone.
// An empty causal context names no value, so that delete always fails with ErrNotFound.
func (b *Bucket) Delete(ctx context.Context, key string, options ...Option) (WriteResult, error) {
	s, err := b.prepare(forDelete, key, options)
	request := &wire.DeleteRequest{Bucket: b.name, Key: key, Replaces: s.replaces, Options: s.request}
	var done *wire.PutResponse
	if err == nil {
		done, err = b.do[*wire.PutResponse](ctx, request, &s)
	}
	return newWriteResult(done), b.writeError("delete", key, &request.Options, err)
}

// prepare checks the arguments of a call on one key.
func (b *Bucket) prepare(kind scope, key string, options []Option) (settings, error) {
	s, err := newSettings(kind, options)
	return s, cmp.Or(checkKey(key), b.nameError, err)
}

var errEmptyKey = invalid("a key has 1 to 4,096 bytes, and this one has 0")

func checkKey(key string) error {
	if key == "" {
		return errEmptyKey
	}
	if len(key) > wire.KeyBytes {
		return invalid("a key has 1 to 4,096 bytes, and this one has %d", len(key))
	}
	return nil
}

func checkPrefix(prefix string) error {
	if len(prefix) > wire.KeyBytes {
		return invalid("a prefix has at most 4,096 bytes, and this one has %d", len(prefix))
	}
	return nil
}

func (b *Bucket) do[T wire.Response](ctx context.Context, request wire.Request, s *settings) (T, error) {
	return b.call[T](ctx, &cluster.Call{Request: request, Timeout: s.timeout}, s.session)
}

func (b *Bucket) call[T wire.Response](ctx context.Context, call *cluster.Call, session *Session) (none T, err error) {
	if session != nil {
		if call.Timeout, err = session.enter(ctx, b.cluster, call); err != nil {
			return none, err
		}
		defer session.leave(call)
	}
	return b.cluster.Do[T](ctx, call)
}
