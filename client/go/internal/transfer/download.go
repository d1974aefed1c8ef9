package transfer

import (
	"context"
	"io"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/pieces"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A Large says where the bytes of a large value are.
type Large struct {
	Bucket, Key string
	Upload      uint64
	Parts       []wire.Part
}

// Locate returns where the bytes of a value are, or nil if it has them itself.
func Locate(bucket, key string, value *wire.Value) *Large {
	if value.Large == nil {
		return nil
	}
	return &Large{Bucket: bucket, Key: key, Upload: value.Dot.Actor, Parts: value.Large.Parts}
}

// Size returns the length of the value.
func (l *Large) Size() (size int64) {
	for _, part := range l.Parts {
		size += int64(part.Length)
	}
	return size
}

// Inline fetches the bytes of a small value that is stored like a large one, as a consensus bucket may do.
func Inline(ctx context.Context, c *cluster.Cluster, bucket, key string, value *wire.Value, timeout time.Duration) error {
	large := Locate(bucket, key, value)
	if large == nil || large.Size() > wire.ValueBytes {
		return nil
	}
	content := make([]byte, large.Size())
	if _, err := large.ReadAt(ctx, c, content, 0, timeout); err != nil {
		return err
	}
	value.Value, value.Large = content, nil
	return nil
}

// ReadAt fills a buffer, which must end within the value.
func (l *Large) ReadAt(ctx context.Context, c *cluster.Cluster, buffer []byte, offset int64, timeout time.Duration) (count int, err error) {
	download := l.Download(ctx, c, offset, offset+int64(len(buffer)), timeout)
	defer download.Close()
	for count < len(buffer) && err == nil {
		var piece []byte
		piece, err = download.Next()
		count += copy(buffer[count:], piece)
	}
	return count, err
}

// A Download reads a range of a large value in order, and fetches a few pieces ahead.
//
// If it reads a whole part, it verifies the part's hash before it returns the last piece. So a download of the whole value without an
// error proves it intact.
type Download struct {
	value   *Large
	cluster *cluster.Cluster
	ctx     context.Context
	cancel  context.CancelFunc
	timeout time.Duration

	// parts are those that remain to be requested. The offsets next and end count from the start of the first of them.
	parts     []wire.Part
	next, end int64
	fetches   []*fetch
	// hashes has those of the current part's pieces. It is nil unless the download has seen the start of that part.
	hashes []byte
	lent   []byte
}

// A fetch is one GetRange in flight.
type fetch struct {
	request       *wire.GetRangeRequest
	done          chan struct{}
	content, body []byte
	hash          [16]byte
	err           error
}

// Download prepares to read the bytes from start up to end. The timeout applies to each request.
func (l *Large) Download(ctx context.Context, c *cluster.Cluster, start, end int64, timeout time.Duration) *Download {
	ctx, cancel := context.WithCancel(ctx)
	return &Download{value: l, cluster: c, ctx: ctx, cancel: cancel, timeout: timeout, parts: l.Parts, next: start, end: end}
}

// Next returns the next bytes, which are valid until the next call, or io.EOF. It must not be called again after an error.
func (d *Download) Next() ([]byte, error) {
	pieces.Recycle(d.lent)
	d.lent = nil
	for len(d.fetches) < pieces.UnderWay {
		request := d.nextRequest()
		if request == nil {
			break
		}
		f := &fetch{request: request, done: make(chan struct{})}
		if !d.cluster.Go(func() { d.fetch(f) }) {
			return nil, cluster.ErrClosed
		}
		d.fetches = append(d.fetches, f)
	}
	if len(d.fetches) == 0 {
		return nil, io.EOF
	}
	f := d.fetches[0]
	<-f.done
	d.fetches, d.lent = d.fetches[1:], f.body
	if f.err != nil {
		return nil, f.err
	}
	if !d.verify(f) {
		return nil, damaged("the bytes that arrived do not have the value's hash")
	}
	return f.content, nil
}

// nextRequest keeps each range within one piece, so that it involves the fewest nodes. It returns nil at the end.
func (d *Download) nextRequest() *wire.GetRangeRequest {
	for len(d.parts) > 0 && d.next >= int64(d.parts[0].Length) {
		passed := int64(d.parts[0].Length)
		d.parts, d.next, d.end = d.parts[1:], d.next-passed, d.end-passed
	}
	if len(d.parts) == 0 || d.next >= d.end {
		return nil
	}
	part, offset := d.parts[0], d.next
	pieceLength := part.Coding.PieceLength()
	d.next = min((offset/pieceLength+1)*pieceLength, int64(part.Length), d.end)
	return &wire.GetRangeRequest{
		Bucket: d.value.Bucket, Key: d.value.Key, Upload: d.value.Upload, Part: part,
		Offset: uint32(offset), Length: uint32(d.next - offset), Options: wire.NewOptions(),
	}
}

func (d *Download) fetch(f *fetch) {
	defer close(f.done)
	call := cluster.Call{Request: f.request, Timeout: d.timeout}
	response, err := d.cluster.Move[*wire.RangeResponse](d.ctx, &call)
	if f.err = err; err == nil {
		f.content, f.body, f.hash = response.Bytes, call.Body, pieces.Hash(response.Bytes)
	}
}

func (d *Download) verify(f *fetch) (isIntact bool) {
	request := f.request
	if request.Offset == 0 {
		d.hashes = []byte{}
	}
	if d.hashes != nil {
		d.hashes = append(d.hashes, f.hash[:]...)
		if request.Offset+request.Length == request.Part.Length && pieces.Hash(d.hashes) != request.Part.Hash {
			return false
		}
	}
	return len(f.content) == int(request.Length)
}

// Close cancels the requests in flight, and waits for their goroutines.
func (d *Download) Close() {
	d.cancel()
	for _, f := range d.fetches {
		<-f.done
		pieces.Recycle(f.body)
	}
	pieces.Recycle(d.lent)
	d.fetches, d.lent = nil, nil
}
