package main

import (
	"context"
	"io"
	"math"
	"strconv"
	"sync"
	"sync/atomic"

	kvorum "kvorum.internal/kvorum.git/client/go"
)

const period = 251

// A pattern is an endless stream in which byte i is i modulo the period.
type pattern struct {
	periods []byte
	offset  int
}

func (p *pattern) Read(buffer []byte) (int, error) {
	count := copy(buffer, p.periods[p.offset:])
	p.offset = (p.offset + count) % period
	return count, nil
}

func (c call) upload(ctx context.Context) (object, error) {
	source := &pattern{periods: make([]byte, 256*period)}
	for index := range source.periods {
		source.periods[index] = byte(index % period)
	}
	return describeWrite(c.bucket.Upload(ctx, c.key(), io.LimitReader(source, c.Size), c.options...))
}

// A byteSum adds up what is written to it.
type byteSum uint64

func (s *byteSum) Write(buffer []byte) (int, error) {
	sum := *s
	for _, value := range buffer {
		sum += byteSum(value)
	}
	*s = sum
	return len(buffer), nil
}

func (c call) download(ctx context.Context) (object, error) {
	end := int64(math.MaxInt64)
	if c.End != nil {
		end = *c.End
	}
	reader, err := c.bucket.Open(ctx, c.key(), append(c.options, kvorum.WithRange(c.Start, end))...)
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	var sum byteSum
	size, err := io.Copy(&sum, reader)
	return object{"size": size, "sum": sum}, err
}

func (c call) load(ctx context.Context) (object, error) {
	keys, value := make([]string, parseKeys[int](c.Keys)), make([]byte, c.ValueBytes)
	for index := range keys {
		keys[index] = "load/" + strconv.Itoa(index)
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var next atomic.Int64
	var workers sync.WaitGroup
	for range c.InFlight {
		workers.Go(func() {
			var err error
			for index := next.Add(1) - 1; index < c.Requests && err == nil; index = next.Add(1) - 1 {
				if key := keys[index%int64(len(keys))]; c.Kind == "put" {
					_, err = c.bucket.Put(ctx, key, value)
				} else {
					_, err = c.bucket.Get(ctx, key)
				}
			}
			if err != nil {
				fail(err)
			}
		})
	}
	workers.Wait()
	return object{}, context.Cause(ctx)
}
