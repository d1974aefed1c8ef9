package transport

import (
	"bufio"
	"context"
	"io"
	"runtime"
	"slices"
	"sync"

	"kvorum.internal/kvorum.git/client/go/internal/pieces"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	// readBytes lets one system call read hundreds of small answers.
	readBytes = 64 << 10
	// writeBytes is the step in which frames are written, so that the progress of a long write shows.
	writeBytes = 64 << 10
	// keptWriteBytes is the largest write buffer that is reused. One long batch must not take memory for good.
	keptWriteBytes = 2 << 20
)

// Serve moves frames until the connection or the context ends.
func (c *Conn) Serve(ctx context.Context) {
	stop := context.AfterFunc(ctx, c.Close)
	defer stop()
	var writer sync.WaitGroup
	writer.Go(c.writeFrames)
	c.readFrames()
	writer.Wait()
}

func (c *Conn) writeFrames() {
	defer c.Close()
	var spare []byte
	for c.awaitFrames() {
		// The callers that are ready to run add their frames first. That saves most system calls, and costs nothing if there are none.
		runtime.Gosched()
		frames, large := c.takeFrames(spare)
		if !c.write(frames) || !c.write(large) {
			return
		}
		pieces.Recycle(large)
		if spare = frames[:0]; cap(spare) > keptWriteBytes {
			spare = nil
		}
	}
}

func (c *Conn) awaitFrames() (isOpen bool) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for !c.isClosed && len(c.frames) == 0 && len(c.largeFrames) == 0 {
		c.hasWork.Wait()
	}
	return !c.isClosed
}

// takeFrames takes only one large frame, so that small requests overtake the others.
func (c *Conn) takeFrames(spare []byte) (frames, large []byte) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	frames, c.frames = c.frames, spare
	if len(c.largeFrames) > 0 {
		large, c.largeFrames[0] = c.largeFrames[0], nil
		c.largeFrames = c.largeFrames[1:]
	}
	return frames, large
}

func (c *Conn) write(frames []byte) (ok bool) {
	for step := range slices.Chunk(frames, writeBytes) {
		if _, err := c.stream.Write(step); err != nil {
			return false
		}
		c.written.Add(int64(len(step)))
	}
	return true
}

// readFrames returns when the stream ends or is no longer made of frames.
func (c *Conn) readFrames() {
	defer c.Close()
	source, header := bufio.NewReaderSize(c.stream, readBytes), make([]byte, wire.HeaderBytes)
	for {
		if _, err := io.ReadFull(source, header); err != nil {
			return
		}
		length, err := wire.BodyLength(header)
		if err != nil {
			return
		}
		body := newBody(length)
		c.isInAnswer.Store(length > source.Buffered())
		if _, err := io.ReadFull(source, body); err != nil {
			return
		}
		c.isInAnswer.Store(false)
		id, err := wire.RequestID(body)
		if err != nil {
			return
		}
		if answers := c.takeWaiting(id, length); answers != nil {
			answers <- Answer{Conn: c, Body: body}
		}
	}
}

// newBody borrows the buffer for an answer that may be a piece. A download recycles it, and other callers leave it to the collector.
func newBody(length int) []byte {
	if length > pieces.BufferBytes/2 && length <= pieces.BufferBytes {
		return pieces.Borrow()[:length]
	}
	return make([]byte, length)
}

func (c *Conn) takeWaiting(id uint64, answerBytes int) chan<- Answer {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	request, isKnown := c.waiting[id]
	if isKnown {
		delete(c.waiting, id)
		c.noteAnswer(id, request, answerBytes)
		<-c.slots
		c.closeIfRetired()
	}
	return request.answers
}
