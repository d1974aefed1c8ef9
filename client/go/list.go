package kvorum

import (
	"cmp"
	"context"
	"iter"
	"math"
	"slices"
	"strings"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// An Entry is a key of a listing, or a common prefix of keys.
type Entry struct {
	Key string
	// IsPrefix marks a common prefix, which occurs only with [WithDelimiter].
	IsPrefix bool
	// Siblings counts the key's values, and Size their bytes. Both are 0 for a common prefix.
	Siblings int
	Size     int64
}

// A Page is one answer of a listing.
type Page struct {
	// Entries are in byte order. A page may have none even if more pages follow.
	Entries []Entry
	// Next is the key for [WithAfter] to get the next page. It is empty after the last one.
	Next string
	// Uncovered counts the partitions that are missing because of [WithPartial].
	Uncovered int
}

// List yields the keys that begin with the prefix, in byte order. It fetches them in pages, and ends after an error.
//
// A listing is no snapshot, but a key that exists throughout is listed exactly once. Without [WithQuorum] it may miss the latest writes.
func (b *Bucket) List(ctx context.Context, prefix string, options ...Option) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		for page, err := range b.Pages(ctx, prefix, options...) {
			if err != nil {
				yield(Entry{}, err)
				return
			}
			for _, entry := range page.Entries {
				if !yield(entry, nil) {
					return
				}
			}
		}
	}
}

// Pages is like [Bucket.List], but yields whole pages.
func (b *Bucket) Pages(ctx context.Context, prefix string, options ...Option) iter.Seq2[Page, error] {
	return func(yield func(Page, error) bool) {
		s, err := newSettings(forList, options)
		for err = cmp.Or(b.nameError, checkPrefix(prefix), err); err == nil; {
			var page Page
			if page, err = b.page(ctx, prefix, &s); err == nil && (!yield(page, nil) || page.Next == "") {
				return
			}
			s.after = wire.Some(page.Next)
		}
		yield(Page{}, b.readError("list", prefix, err))
	}
}

func (b *Bucket) page(ctx context.Context, prefix string, s *settings) (Page, error) {
	request := &wire.ListRequest{
		Bucket: b.name, Prefix: []byte(prefix), After: s.after, Limit: cmp.Or(s.pageSize, wire.PageItems),
		Partial: s.hasGaps, Options: wire.NewOptions(), Delimiter: []byte(s.delimiter), Quorum: s.isQuorum,
	}
	told, err := b.do[*wire.ListResponse](ctx, request, s)
	if err != nil {
		return Page{}, err
	}
	page := Page{Next: told.Next.Value, Uncovered: len(told.Uncovered)}
	for _, item := range told.Items {
		size := int64(min(item.ValueBytes, math.MaxInt64))
		page.Entries = append(page.Entries, Entry{Key: item.Key, Siblings: int(item.Siblings), Size: size})
	}
	for _, common := range told.Prefixes {
		page.Entries = append(page.Entries, Entry{Key: common, IsPrefix: true})
	}
	slices.SortStableFunc(page.Entries, func(a, b Entry) int { return strings.Compare(a.Key, b.Key) })
	return page, nil
}
