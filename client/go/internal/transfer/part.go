package transfer

import (
	"bytes"
	"context"
	"errors"
	"sync"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/pieces"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// partAttempts is small, because requests have their own retries. A part is resent only if its holders fail or time out.
const partAttempts = 4

func (u *upload) sendParts(ctx context.Context) (parts []wire.Part, err error) {
	for start := int64(0); ; start += wire.PartBytes {
		if count, err := u.source.read(make([]byte, 1), start); err != nil {
			return nil, err
		} else if count == 0 {
			return parts, u.source.checkUnchanged()
		}
		if len(parts) == wire.Parts {
			return nil, tooLarge(wire.LimitParts, wire.Parts+1, wire.Parts)
		}
		u.source.forget(start)
		part, err := u.sendPart(ctx, uint32(len(parts)))
		if err != nil {
			return nil, err
		}
		parts = append(parts, part)
	}
}

// sendPart stores a part, and asks for a new place after a failure.
func (u *upload) sendPart(ctx context.Context, number uint32) (wire.Part, error) {
	for attempt := 1; ; attempt++ {
		request := &wire.PlacePartRequest{Bucket: u.put.Bucket, Key: u.put.Key, Upload: u.id, Number: number, Options: wire.NewOptions()}
		call := cluster.Call{Request: request, Timeout: u.timeout}
		placed, err := u.cluster.Do[*wire.PlacedResponse](ctx, &call)
		if err != nil {
			return wire.Part{}, err
		}
		// The node that has placed the part is known to reach its holders.
		part, err := u.sendPartTo(ctx, int64(number)*wire.PartBytes, placed.Place, call.Node)
		if err == nil || attempt == partAttempts || ctx.Err() != nil || !mayGoElsewhere(err) {
			return part, err
		}
		if cluster.TagOf(err) == wire.ErrorUnavailable && u.pause(ctx, attempt) != nil {
			return part, err
		}
		// Its holders may only have been slow.
		u.timeout = cluster.Extended(u.timeout)
	}
}

// mayGoElsewhere reports whether a new place may fix a failure. It cannot fix that of the source.
func mayGoElsewhere(err error) bool {
	switch cluster.TagOf(err) {
	case wire.ErrorNoSuchBucket, wire.ErrorNoSuchUpload, wire.ErrorNotAllowed, wire.ErrorUnauthenticated, wire.ErrorForbidden:
		return false
	}
	_, ok := errors.AsType[*cluster.Failure](err)
	return ok
}

func (u *upload) sendPartTo(ctx context.Context, start int64, place wire.PartPlace, gateway wire.NodeID) (wire.Part, error) {
	length, hashes, err := u.sendPieces(ctx, start, place, gateway)
	if err != nil {
		return wire.Part{}, err
	}
	request := &wire.SealPartRequest{
		Bucket: u.put.Bucket, Key: u.put.Key, Upload: u.id, Place: place, Length: length, Options: wire.NewOptions(),
	}
	sealed, err := u.cluster.Do[*wire.SealedResponse](ctx, &cluster.Call{Request: request, Timeout: u.timeout, Node: gateway})
	if err != nil {
		return wire.Part{}, err
	}
	if sealed.Part.Length != length || sealed.Part.Hash != pieces.Hash(hashes) {
		return wire.Part{}, damaged("the stored part differs from the bytes that were sent")
	}
	return sealed.Part, nil
}

// sendPieces sends the pieces of a part, a few at a time. It returns the part's length and the concatenated hashes of the pieces.
func (u *upload) sendPieces(ctx context.Context, start int64, place wire.PartPlace, gateway wire.NodeID) (uint32, []byte, error) {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var senders sync.WaitGroup
	var hashes [][]byte
	underWay, length := make(chan struct{}, pieces.UnderWay), int64(0)
	for isLast := false; !isLast && ctx.Err() == nil; {
		underWay <- struct{}{}
		buffer := pieces.Borrow()[:min(place.Coding.PieceLength(), wire.PartBytes-length)]
		count, err := u.source.read(buffer, start+length)
		if err != nil {
			fail(err)
		}
		if count == 0 {
			pieces.Recycle(buffer)
			break
		}
		length += int64(count)
		isLast = count < len(buffer) || length == wire.PartBytes
		request := &wire.PutPieceRequest{
			Bucket: u.put.Bucket, Key: u.put.Key, Upload: u.id, Place: place,
			Piece: uint32(len(hashes)), Bytes: buffer[:count], Options: wire.NewOptions(),
		}
		hash := new([16]byte)
		hashes = append(hashes, hash[:])
		senders.Go(func() {
			*hash = pieces.Hash(request.Bytes)
			if err := u.sendPiece(ctx, request, *hash, gateway); err != nil {
				fail(err)
			}
			pieces.Recycle(buffer)
			<-underWay
		})
	}
	senders.Wait()
	return uint32(length), bytes.Join(hashes, nil), context.Cause(ctx)
}

func (u *upload) sendPiece(ctx context.Context, request *wire.PutPieceRequest, hash [16]byte, gateway wire.NodeID) error {
	done, err := u.cluster.Move[*wire.PieceResponse](ctx, &cluster.Call{Request: request, Timeout: u.timeout, Node: gateway})
	if err == nil && done.Hash != hash {
		return damaged("a node has received other bytes than were sent")
	}
	return err
}

func damaged(cause string) error {
	return &cluster.Failure{Refusal: wire.ErrorDamaged, Cause: errors.New(cause)}
}
