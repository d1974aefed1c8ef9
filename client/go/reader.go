package kvorum

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"sync"
	"sync/atomic"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/transfer"
)

// A Reader reads one value of any size. It implements [io.ReadSeekCloser], [io.ReaderAt] and [io.WriterTo].
//
// Read fetches a few megabytes ahead. It verifies the hash of each part of 64 MiB that it reads from start to end, before it returns
// that part's last bytes. So only reaching io.EOF proves a value intact. If the value is replaced meanwhile, reads fail with [ErrReplaced].
//
// For a range within a part, only the nodes verify the hashes.
//
// It is safe for concurrent use, and calls of ReadAt run in parallel.
type Reader struct {
	bucket  *Bucket
	key     string
	value   Value
	ctx     context.Context
	cancel  context.CancelFunc
	timeout time.Duration
	// The reader covers size bytes of the value, from start on.
	start, size int64
	isClosed    atomic.Bool

	mutex    sync.Mutex
	position int64
	download *transfer.Download
	// unread has the fetched bytes from the position on.
	unread []byte
	// err stays until the next seek, so that a second read cannot pass over a wrong hash.
	err error
}

// Open returns a reader for the only value of a key. It fails with [ErrNotFound] or [ErrSiblings].
// The context applies to all reads, and the timeout to each request. The caller must close the reader.
func (b *Bucket) Open(ctx context.Context, key string, options ...Option) (*Reader, error) {
	s, err := b.prepare(forOpen, key, options)
	var read ReadResult
	if s.allowsLarge = true; err == nil {
		read, err = b.get(ctx, key, &s)
	}
	var value Value
	if err == nil {
		value, err = read.only()
	}
	if err != nil {
		return nil, b.readError("open", key, err)
	}
	return b.newReader(ctx, key, value, &s), nil
}

// OpenValue is like [Bucket.Open] for a value that a get, a watch or [Bucket.GetVersion] has returned, such as one of several siblings.
// It fails with [ErrNotFound] for a delete marker or the zero Value.
func (b *Bucket) OpenValue(ctx context.Context, value Value, options ...Option) (*Reader, error) {
	s, err := newSettings(forOpenValue, options)
	key := ""
	if value.IsLarge() {
		key = value.large.Key
	} else if int64(len(value.Bytes)) != value.Size {
		err = value.withoutBytes()
	} else if value.Size == 0 && !value.exists {
		err = fmt.Errorf("%w: this is a delete marker, or the zero Value", ErrNotFound)
	}
	if err != nil {
		return nil, b.readError("open", key, err)
	}
	return b.newReader(ctx, key, value, &s), nil
}

func (b *Bucket) newReader(ctx context.Context, key string, value Value, s *settings) *Reader {
	start, end := min(s.start, value.Size), value.Size
	if s.end.IsSet {
		end = min(s.end.Value, end)
	}
	r := &Reader{bucket: b, key: key, value: value, timeout: s.timeout, start: start, size: end - start}
	r.ctx, r.cancel = context.WithCancel(ctx)
	return r
}

// Value returns the value's metadata.
func (r *Reader) Value() Value { return r.value }

// Size returns the length of the value, or of its range.
func (r *Reader) Size() int64 { return r.size }

// Read implements [io.Reader].
func (r *Reader) Read(buffer []byte) (int, error) {
	r.mutex.Lock()
	defer r.unlock()
	if err := r.fill(); err != nil {
		return 0, err
	}
	count := copy(buffer, r.unread)
	r.advance(count)
	return count, nil
}

// WriteTo implements [io.WriterTo], which saves io.Copy a copy. It returns the writer's errors as they are.
// Read and Seek wait until it has returned.
func (r *Reader) WriteTo(writer io.Writer) (written int64, err error) {
	r.mutex.Lock()
	defer r.unlock()
	for {
		if err := r.fill(); err == io.EOF {
			return written, nil
		} else if err != nil {
			return written, err
		}
		count, err := writer.Write(r.unread)
		r.advance(count)
		if written += int64(count); err != nil {
			return written, err
		}
		if len(r.unread) > 0 {
			return written, io.ErrShortWrite
		}
	}
}

func (r *Reader) advance(count int) { r.unread, r.position = r.unread[count:], r.position+int64(count) }

// fill makes sure that there are unread bytes.
func (r *Reader) fill() error {
	switch {
	case r.isClosed.Load():
		return r.readError(fs.ErrClosed)
	case r.err != nil || len(r.unread) > 0:
	case r.position >= r.size:
		return io.EOF
	case !r.value.IsLarge():
		r.unread = r.value.Bytes[r.start+r.position : r.start+r.size]
	default:
		if r.download == nil {
			r.download = r.value.large.Download(r.ctx, r.bucket.cluster, r.start+r.position, r.start+r.size, r.timeout)
		}
		r.unread, r.err = r.download.Next()
	}
	return r.readError(r.err)
}

// ReadAt implements [io.ReaderAt]. Each call on a large value takes a round trip, so use buffers of a megabyte or more.
func (r *Reader) ReadAt(buffer []byte, offset int64) (count int, err error) {
	switch {
	case r.isClosed.Load():
		return 0, r.readError(fs.ErrClosed)
	case offset < 0:
		return 0, r.readError(invalid("the offset %d is before the start of the value", offset))
	case offset >= r.size:
		return 0, io.EOF
	}
	within := buffer[:min(int64(len(buffer)), r.size-offset)]
	if !r.value.IsLarge() {
		count = copy(within, r.value.Bytes[r.start+offset:])
	} else if count, err = r.value.large.ReadAt(r.ctx, r.bucket.cluster, within, r.start+offset, r.timeout); err != nil {
		return count, r.readError(err)
	}
	if count < len(buffer) {
		return count, io.EOF
	}
	return count, nil
}

// Seek implements [io.Seeker]. It sends no request.
func (r *Reader) Seek(offset int64, whence int) (int64, error) {
	r.mutex.Lock()
	defer r.unlock()
	base, isKnown := map[int]int64{io.SeekStart: 0, io.SeekCurrent: r.position, io.SeekEnd: r.size}[whence]
	target := base + offset
	if !isKnown || target < 0 {
		return 0, r.readError(invalid("cannot seek to %d with the whence %d", offset, whence))
	}
	// Asking for the position does not clear an error.
	isQuery := whence == io.SeekCurrent && offset == 0
	if ahead := target - r.position; isQuery || r.err == nil && ahead >= 0 && ahead <= int64(len(r.unread)) {
		r.advance(int(ahead))
	} else {
		r.stopDownload()
		r.position, r.err = target, nil
	}
	return target, nil
}

// Close cancels the requests in flight, and frees the buffers. It always returns nil. Later reads fail with fs.ErrClosed.
// It does not wait for a call in progress, such as a copy to a writer that has stalled.
func (r *Reader) Close() error {
	r.isClosed.Store(true)
	r.cancel()
	r.freeIfClosed()
	return nil
}

func (r *Reader) unlock() {
	r.mutex.Unlock()
	r.freeIfClosed()
}

// freeIfClosed leaves the buffers to the call that holds the mutex, if there is one: its writer may be using them, for any time.
func (r *Reader) freeIfClosed() {
	if r.isClosed.Load() && r.mutex.TryLock() {
		r.stopDownload()
		r.mutex.Unlock()
	}
}

func (r *Reader) stopDownload() {
	if r.download != nil {
		r.download.Close()
	}
	r.download, r.unread = nil, nil
}

func (r *Reader) readError(err error) error { return r.bucket.readError("read", r.key, err) }
