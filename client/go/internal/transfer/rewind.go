package transfer

import (
	"bytes"
	"errors"
	"io"
	"os"
	"strings"
)

var (
	errSpent      = errors.New("the reader cannot be rewound, so open it again before another try")
	errEmptyRetry = errors.New("the reader of a retry is at its end (retry an empty value with Put)")
)

// Rewindable marks a reader that is known to give the same bytes again after a seek.
type Rewindable struct {
	io.ReadSeeker
}

// asSeekable returns the reader if its ReadAt and Seek are known to agree with its Read.
// Another type may have them only from an embedded file, and decompress or decrypt in its own Read.
func asSeekable(reader io.Reader) (seekable, bool) {
	switch reader.(type) {
	case *os.File, *bytes.Reader, *strings.Reader, *io.SectionReader:
		return reader.(seekable), true
	}
	return nil, false
}

// A position is where a reader stood before an upload. The zero value stands for a reader that cannot be rewound.
type position struct {
	seeker io.Seeker
	offset int64
}

func markPosition(reader io.Reader) position {
	var seeker io.Seeker
	if marked, ok := reader.(Rewindable); ok {
		seeker = marked
	} else if seeker, ok = asSeekable(reader); !ok {
		return position{}
	}
	offset, err := seeker.Seek(0, io.SeekCurrent)
	if err != nil {
		return position{}
	}
	return position{seeker: seeker, offset: offset}
}

// isStart reports whether it is certain that no byte of the reader has been consumed.
func (p position) isStart() bool { return p.seeker != nil && p.offset == 0 }

// rewind takes the reader back, and reports whether that has worked.
func (p position) rewind() bool {
	if p.seeker == nil {
		return false
	}
	_, err := p.seeker.Seek(p.offset, io.SeekStart)
	return err == nil
}
