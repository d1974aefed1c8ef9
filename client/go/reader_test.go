package kvorum

import (
	"bytes"
	"context"
	"io"
	"io/fs"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"testing/iotest"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

func randomBytes(size int) []byte {
	content := make([]byte, size)
	rand.NewChaCha8([32]byte{}).Read(content)
	return content
}

// stream hides that a reader can seek.
func stream(content []byte) io.Reader { return io.MultiReader(bytes.NewReader(content)) }

func TestAReaderOfASmallValueKeepsTheContractsOfIO(t *testing.T) {
	t.Parallel()
	ctx, bucket, key, content := t.Context(), connect(t).Bucket("default"), newKey(t), randomBytes(100)
	must(bucket.Upload(ctx, key, iotest.OneByteReader(stream(content))))
	reader := must(bucket.Open(ctx, key, WithRange(10, 1000)))
	if err := iotest.TestReader(reader, content[10:]); err != nil {
		t.Error(err)
	}
	reader.Close()
	expectError(t, errorOf(reader.Read(nil)), fs.ErrClosed)
}

func TestAValueOfTwoPartsIsStreamedAndReadAtAnyOffset(t *testing.T) {
	t.Parallel()
	ctx, bucket, key := t.Context(), connect(t).Bucket("default"), newKey(t)
	// The period of the bytes does not divide a piece, so a misplaced piece shows.
	content := bytes.Repeat(randomBytes(4099), wire.PartBytes/4099+2)
	must(bucket.Upload(ctx, key, stream(content)))
	expectError(t, errorOf(bucket.Get(ctx, key)), ErrLargeValue)
	reader := must(bucket.OpenValue(ctx, must(bucket.Get(ctx, key, WithLargeValues())).Values[0]))
	defer reader.Close()
	for _, offset := range []int64{wire.PartBytes - 100, 0, wire.PieceBytes - 1, int64(len(content)) - 200} {
		at, sought := make([]byte, 200), make([]byte, 200)
		must(reader.ReadAt(at, offset))
		must(reader.Seek(offset, io.SeekStart))
		must(io.ReadFull(reader, sought))
		if want := content[offset:][:200]; !bytes.Equal(at, want) || !bytes.Equal(sought, want) {
			t.Errorf("the bytes at %d are wrong", offset)
		}
	}
	if count, err := reader.ReadAt(make([]byte, 2), reader.Size()-1); count != 1 || err != io.EOF {
		t.Errorf("a read over the end gives %d, %v", count, err)
	}
}

func TestAWrongHashFailsEveryFurtherRead(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	ctx, bucket, key := t.Context(), client.Bucket("default"), newKey(t)
	must(bucket.Put(ctx, key, make([]byte, wire.ValueBytes+1)))
	relay.once(func(e *exchange, request *wire.GetRangeRequest) {
		e.answer(&wire.RangeResponse{Bytes: bytes.Repeat([]byte{1}, int(request.Length))})
	})
	reader := must(bucket.Open(ctx, key))
	defer reader.Close()
	expectError(t, errorOf(io.ReadAll(reader)), ErrDamaged)
	expectError(t, errorOf(reader.Read(make([]byte, 1))), ErrDamaged)
}

func TestAnUploadRecoversFromAFailedStep(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	ctx, bucket, content := t.Context(), client.Bucket("default"), randomBytes(wire.ValueBytes+1)
	for name, plant := range map[string]func(){
		"wrong hash": func() { relay.once(func(e *exchange, _ *wire.PutPieceRequest) { e.answer(&wire.PieceResponse{}) }) },
		"lost holder": func() {
			relay.once(func(e *exchange, _ *wire.SealPartRequest) { e.refuse(&wire.UnavailableError{}) })
		},
		"lost part": func() {
			relay.once(func(e *exchange, _ *wire.FinishUploadRequest) {
				e.refuse(&wire.PartsMissingError{Numbers: []uint32{0}})
			})
		},
	} {
		key, placed := newKey(t), len(relay.requests[*wire.PlacePartRequest]())
		plant()
		must(bucket.Upload(ctx, key, stream(content)))
		stored := must(io.ReadAll(must(bucket.Open(ctx, key))))
		if len(relay.requests[*wire.PlacePartRequest]()) < placed+2 || !bytes.Equal(stored, content) {
			t.Errorf("%s: the part was not sent again intact", name)
		}
	}
}

func TestAFailedUploadIsDiscardedUnlessItWasBeingFinished(t *testing.T) {
	t.Parallel()
	content := make([]byte, wire.ValueBytes+1)
	run := func(name string, discards int, upload func(*relay, *Bucket, string) error, targets ...error) {
		relay, client := startRelay(t)
		bucket, key := client.Bucket("default"), newKey(t)
		expectError(t, upload(relay, bucket, key), targets...)
		discarded, aborted := relay.requests[*wire.DiscardPartsRequest](), relay.requests[*wire.AbortUploadRequest]()
		if min(len(discarded), 1) != discards || len(aborted) == 0 || must(bucket.Stat(t.Context(), key)).Exists() {
			t.Errorf("%s: %d discards and %d aborts", name, len(discarded), len(aborted))
		}
	}
	run("truncated stream", 1, func(_ *relay, bucket *Bucket, key string) error {
		return errorOf(bucket.Upload(t.Context(), key, io.MultiReader(stream(content), iotest.ErrReader(io.ErrUnexpectedEOF))))
	}, io.ErrUnexpectedEOF)
	run("changed file", 1, func(relay *relay, bucket *Bucket, key string) error {
		path := filepath.Join(t.TempDir(), "file")
		check(os.WriteFile(path, content, 0o600))
		relay.once(func(e *exchange, _ *wire.SealPartRequest) {
			check(os.Truncate(path, 1))
			e.pass()
		})
		file := must(os.Open(path))
		defer file.Close()
		return errorOf(bucket.Upload(t.Context(), key, file))
	})
	run("cancelled begin", 0, func(relay *relay, bucket *Bucket, key string) error {
		ctx, cancel := context.WithCancel(t.Context())
		relay.once(func(e *exchange, _ *wire.BeginUploadRequest) {
			begun := e.forward()
			cancel()
			e.answer(begun)
		})
		return errorOf(bucket.Put(ctx, key, content))
	}, context.Canceled)
	run("cancelled piece", 1, func(relay *relay, bucket *Bucket, key string) error {
		ctx, cancel := context.WithCancel(t.Context())
		relay.once(func(*exchange, *wire.PutPieceRequest) { cancel() })
		return errorOf(bucket.Put(ctx, key, content))
	}, context.Canceled)
	run("cancelled finish", 0, func(relay *relay, bucket *Bucket, key string) error {
		ctx, cancel := context.WithCancel(t.Context())
		relay.once(func(*exchange, *wire.FinishUploadRequest) { cancel() })
		return errorOf(bucket.Put(ctx, key, content))
	}, context.Canceled, ErrOutcomeUnknown)
}

func TestCloseLetsAnInterruptedUploadRemoveItsParts(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	relay.once(func(*exchange, *wire.SealPartRequest) { client.Close() })
	expectError(t, errorOf(client.Bucket("default").Put(t.Context(), newKey(t), make([]byte, wire.ValueBytes+1))), ErrClosed)
	if len(relay.requests[*wire.DiscardPartsRequest]()) == 0 || len(relay.requests[*wire.AbortUploadRequest]()) == 0 {
		t.Error("the upload was left open")
	}
}

func TestCloseReturnsAlthoughAnUploadIsStuckInARead(t *testing.T) {
	t.Parallel()
	client, failed := connect(t), make(chan error)
	output, input := io.Pipe()
	go func() { failed <- errorOf(client.Bucket("default").Upload(t.Context(), newKey(t), output)) }()
	must(input.Write([]byte{1}))
	client.Close()
	input.Close()
	expectError(t, <-failed, ErrClosed)
}

func TestASmallValueThatNeedsAnUploadStillReadsAsASmallOne(t *testing.T) {
	t.Parallel()
	relay, client := startRelay(t)
	relay.play(func(e *exchange) {
		if e.request.Tag() == wire.RequestPut {
			e.refuse(wire.ErrorNeedsUpload)
		} else {
			e.pass()
		}
	})
	bucket, key, id, content := client.Bucket("histories"), newKey(t), NewOperationID(), randomBytes(2000)
	must(bucket.Put(t.Context(), key, content, WithOperation(id)))
	expectValue(t, bucket, key, string(content))
	if id[7] ^= 1; [9]byte(relay.requests[*wire.FinishUploadRequest]()[0].Options.Operation[:]) != [9]byte(id[:]) {
		t.Error("the upload was not finished under the id that belongs to the put")
	}
}

func TestAFailedUploadLeavesItsReaderReadyForAnotherTry(t *testing.T) {
	t.Parallel()
	ctx, bucket := t.Context(), connect(t).Bucket("registers")
	for _, size := range []int{100, wire.ValueBytes + 100} {
		content, path := randomBytes(size), filepath.Join(t.TempDir(), "file")
		check(os.WriteFile(path, content, 0o600))
		file := must(os.Open(path))
		defer file.Close()
		original := newKey(t)
		must(bucket.Put(ctx, original, content))
		opened := must(bucket.Open(ctx, original))
		defer opened.Close()
		section := io.NewSectionReader(file, 0, int64(size))
		for _, reader := range []io.Reader{file, bytes.NewReader(content), bytes.NewBuffer(content), section, opened} {
			key := newKey(t)
			must(io.ReadFull(reader, make([]byte, 10)))
			expectError(t, errorOf(bucket.Upload(ctx, key, reader, IfRevision(9))), ErrConditionFailed)
			must(bucket.Upload(ctx, key, reader))
			if stored := must(io.ReadAll(must(bucket.Open(ctx, key)))); !bytes.Equal(stored, content[10:]) {
				t.Errorf("%T: %d of %d bytes were stored", reader, len(stored), size-10)
			}
		}
	}
}

func TestASpentStreamIsNotRetriedAsAnEmptyValue(t *testing.T) {
	t.Parallel()
	ctx, bucket, key, reader := t.Context(), connect(t).Bucket("registers"), newKey(t), stream([]byte("new"))
	must(bucket.Put(ctx, key, []byte("old")))
	expectText(t, errorOf(bucket.Upload(ctx, key, reader, IfAbsent())), "open it again")
	expectError(t, errorOf(bucket.Upload(ctx, key, reader, WithRetry(NewOperationID()))), ErrOutcomeUnknown)
	expectValue(t, bucket, key, "old")
	must(bucket.Upload(ctx, key, stream([]byte("new")), WithRetry(NewOperationID())))
	expectValue(t, bucket, key, "new")
}

func TestARetryStoresAnEmptyValueOnlyFromAReaderThatWasAlwaysEmpty(t *testing.T) {
	t.Parallel()
	ctx, bucket, key := t.Context(), connect(t).Bucket("registers"), newKey(t)
	must(bucket.Put(ctx, key, []byte("old")))
	for _, reader := range []io.Reader{bytes.NewReader([]byte("new")), bytes.NewBufferString("new")} {
		must(io.ReadAll(reader))
		expectText(t, errorOf(bucket.Upload(ctx, key, reader, WithRetry(NewOperationID()))), "is at its end")
		expectValue(t, bucket, key, "old")
	}
	must(bucket.Upload(ctx, key, bytes.NewReader(nil), WithRetry(NewOperationID())))
	expectValue(t, bucket, key, "")
}

func TestOnlyAStoredValueOpensAsAnEmptyOne(t *testing.T) {
	t.Parallel()
	ctx, bucket, key := t.Context(), connect(t).Bucket("histories"), newKey(t)
	must(bucket.Put(ctx, key, nil))
	must(bucket.Delete(ctx, key))
	versions := must(bucket.Versions(ctx, key))
	expectError(t, errorOf(bucket.OpenValue(ctx, versions[0].Value)), ErrNotFound)
	expectError(t, errorOf(bucket.OpenValue(ctx, Value{})), ErrNotFound)
	must(bucket.OpenValue(ctx, versions[1].Value)).Close()
}

func TestCloseDoesNotWaitForAStalledCopy(t *testing.T) {
	t.Parallel()
	ctx, bucket, key, content := t.Context(), connect(t).Bucket("default"), newKey(t), randomBytes(wire.ValueBytes+1)
	must(bucket.Put(ctx, key, content))
	reader := must(bucket.Open(ctx, key))
	output, input := io.Pipe()
	go func() { input.CloseWithError(errorOf(io.Copy(input, reader))) }()
	must(output.Read(make([]byte, 1)))
	reader.Close()
	rest, err := io.ReadAll(output)
	if expectError(t, err, fs.ErrClosed); !bytes.HasPrefix(content[1:], rest) {
		t.Error("the bytes that were being written have changed")
	}
	if reader.download != nil {
		t.Error("the buffers were not freed")
	}
}

// An invertingReader changes the bytes in Read, as a decrypting one does. Its embedded ReadAt does not.
type invertingReader struct{ *bytes.Reader }

func (r invertingReader) Read(buffer []byte) (int, error) {
	count, err := r.Reader.Read(buffer)
	for index := range count {
		buffer[index] ^= 0xff
	}
	return count, err
}

func TestAnUploadDoesNotBypassAReadersOwnRead(t *testing.T) {
	t.Parallel()
	ctx, bucket, key := t.Context(), connect(t).Bucket("default"), newKey(t)
	must(bucket.Upload(ctx, key, invertingReader{bytes.NewReader([]byte{0, 1})}))
	expectValue(t, bucket, key, "\xff\xfe")
}

// A bufferingReader has state that its embedded Seek does not reset, as a decompressing one has.
type bufferingReader struct {
	io.Seeker
	io.Reader
}

func TestAnUploadDoesNotTrustAnEmbeddedSeek(t *testing.T) {
	t.Parallel()
	ctx, bucket, key, file := t.Context(), connect(t).Bucket("registers"), newKey(t), bytes.NewReader([]byte("new"))
	must(bucket.Put(ctx, key, []byte("old")))
	reader := bufferingReader{Seeker: file, Reader: io.LimitReader(file, file.Size())}
	expectText(t, errorOf(bucket.Upload(ctx, key, reader, IfAbsent())), "open it again")
	expectText(t, errorOf(bucket.Upload(ctx, key, reader, WithRetry(NewOperationID()))), "is at its end")
	expectValue(t, bucket, key, "old")
}

func TestASectionMayReachBeyondItsSource(t *testing.T) {
	t.Parallel()
	ctx, bucket, content := t.Context(), connect(t).Bucket("default"), randomBytes(wire.ValueBytes+100)
	for _, start := range []int64{10, wire.ValueBytes} {
		for _, length := range []int64{2 * wire.ValueBytes, math.MaxInt64} {
			key := newKey(t)
			if _, err := bucket.Upload(ctx, key, io.NewSectionReader(bytes.NewReader(content), start, length)); err != nil {
				t.Fatal(err)
			}
			if stored := must(io.ReadAll(must(bucket.Open(ctx, key)))); !bytes.Equal(stored, content[start:]) {
				t.Errorf("%d bytes from %d on: %d were stored", length, start, len(stored))
			}
		}
	}
}
