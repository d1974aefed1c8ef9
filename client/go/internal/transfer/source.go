package transfer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"

	"kvorum.internal/kvorum.git/client/go/internal/pieces"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

var errChanged = errors.New("the file has changed during the upload")

// A source gives the bytes of a value, and gives them again when a part must be resent.
type source interface {
	// read fills the buffer, except at the end of the value.
	read(buffer []byte, offset int64) (int, error)
	// forget says that the bytes before this offset, which is the start of a part, need not be kept.
	forget(offset int64)
	has(offset int64) bool
	checkUnchanged() error
	close()
}

type seekable interface {
	io.ReaderAt
	io.Seeker
}

type statter interface {
	Stat() (fs.FileInfo, error)
}

// newSource returns the rest of the reader, and its size or -1.
func newSource(ctx context.Context, reader io.Reader) (source, int64) {
	if known, ok := asSeekable(reader); ok {
		if found := newRandomSource(known); found != nil {
			return found, found.section.Size()
		}
	}
	return &streamSource{ctx: ctx, reader: reader}, -1
}

// A randomSource is a file or a buffer. It needs no memory, because any part can be read again.
type randomSource struct {
	section *io.SectionReader
	file    statter
	before  fs.FileInfo
}

// newRandomSource returns nil for a pipe, a device, or a reader that does not know its size.
func newRandomSource(reader seekable) *randomSource {
	if section, ok := reader.(*io.SectionReader); ok && !hasLastByte(section) {
		return nil
	}
	s := &randomSource{}
	if file, ok := reader.(statter); ok {
		before, err := file.Stat()
		if err != nil || !before.Mode().IsRegular() || before.Size() <= wire.ValueBytes {
			return nil
		}
		s.file, s.before = file, before
	}
	start, err := reader.Seek(0, io.SeekCurrent)
	if err != nil {
		return nil
	}
	end, err := reader.Seek(0, io.SeekEnd)
	if err != nil {
		return nil
	}
	s.section = io.NewSectionReader(reader, start, max(end-start, 0))
	return s
}

// hasLastByte reports whether a section is as long as it says. Its size is only a limit, which may be beyond the end of its source.
func hasLastByte(section *io.SectionReader) bool {
	count, _ := section.ReadAt(make([]byte, 1), section.Size()-1)
	return count == 1
}

func (s *randomSource) read(buffer []byte, offset int64) (int, error) {
	count, err := s.section.ReadAt(buffer, offset)
	switch {
	case err != nil && err != io.EOF:
		return 0, fmt.Errorf("cannot read the value: %w", err)
	case count < len(buffer) && offset+int64(count) < s.section.Size():
		return 0, errChanged
	}
	return count, nil
}

func (s *randomSource) forget(int64)   {}
func (s *randomSource) has(int64) bool { return true }
func (s *randomSource) close()         {}

func (s *randomSource) checkUnchanged() error {
	if s.file == nil {
		return nil
	}
	now, err := s.file.Stat()
	if err == nil && (now.Size() != s.before.Size() || !now.ModTime().Equal(s.before.ModTime())) {
		return errChanged
	}
	return err
}

// A streamSource can be read only once, so it keeps the current part in memory.
type streamSource struct {
	ctx    context.Context
	reader io.Reader
	// blocks hold the bytes from start to end, each but the last one piece of the largest size.
	blocks     [][]byte
	start, end int64
	hasEnded   bool
}

func (s *streamSource) read(buffer []byte, offset int64) (count int, err error) {
	if err := s.fill(offset + int64(len(buffer))); err != nil {
		return 0, err
	}
	buffer = buffer[:max(min(int64(len(buffer)), s.end-offset), 0)]
	for count < len(buffer) {
		at := offset + int64(count) - s.start
		count += copy(buffer[count:], s.blocks[at/wire.PieceBytes][at%wire.PieceBytes:])
	}
	return count, nil
}

// fill does not use io.ReadFull, which would hide the io.ErrUnexpectedEOF of a truncated stream among its own.
func (s *streamSource) fill(end int64) error {
	for s.end < end && !s.hasEnded {
		if err := s.ctx.Err(); err != nil {
			return err
		}
		at := s.end - s.start
		if at == int64(len(s.blocks))*wire.PieceBytes {
			s.blocks = append(s.blocks, pieces.Borrow()[:wire.PieceBytes])
		}
		count, err := s.reader.Read(s.blocks[len(s.blocks)-1][at%wire.PieceBytes:])
		if s.end, s.hasEnded = s.end+int64(count), err == io.EOF; err != nil && !s.hasEnded {
			return fmt.Errorf("cannot read the value: %w", err)
		}
	}
	return nil
}

func (s *streamSource) forget(offset int64) {
	for ; s.start < offset && len(s.blocks) > 0; s.start += wire.PieceBytes {
		pieces.Recycle(s.blocks[0])
		s.blocks[0], s.blocks = nil, s.blocks[1:]
	}
}

func (s *streamSource) has(offset int64) bool { return offset >= s.start }
func (s *streamSource) checkUnchanged() error { return nil }
func (s *streamSource) close()                { s.forget(s.end + 1) }
