package transfer

import (
	"errors"
	"io"
)

var (
	errSpent      = errors.New("the reader cannot seek, so open it again before another try")
	errEmptyRetry = errors.New("the reader of a retry is at its end (retry an empty value with Put)")
)

// markPosition returns a function that takes the reader back to its current position, or nil if it cannot seek.
func markPosition(reader io.Reader) (rewind func() error) {
	seeker, ok := reader.(io.Seeker)
	if !ok {
		return nil
	}
	start, err := seeker.Seek(0, io.SeekCurrent)
	if err != nil {
		return nil
	}
	return func() error {
		_, err := seeker.Seek(start, io.SeekStart)
		return err
	}
}

// An unspentReader fails if its reader has no bytes at all, because an earlier attempt has probably read them.
type unspentReader struct {
	reader   io.Reader
	hasBytes bool
}

func (r *unspentReader) Read(buffer []byte) (int, error) {
	count, err := r.reader.Read(buffer)
	if r.hasBytes = r.hasBytes || count > 0; err == io.EOF && !r.hasBytes {
		return 0, errEmptyRetry
	}
	return count, err
}
