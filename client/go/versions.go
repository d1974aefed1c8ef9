package kvorum

import (
	"context"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/transfer"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A KeyVersion is an entry in the history of a key. Its value has only metadata.
type KeyVersion struct {
	Value
	// IsMarker marks a delete.
	IsMarker bool
	// IsNull marks the version that was written without versioning. The next such write replaces it.
	IsNull bool
}

// Versions returns the versions and delete markers of a key in a consensus bucket, the newest first.
func (b *Bucket) Versions(ctx context.Context, key string, options ...Option) ([]KeyVersion, error) {
	told, _, err := b.getVersions(ctx, key, wire.Optional[uint64]{}, options)
	if err != nil {
		return nil, b.readError("list the versions of", key, err)
	}
	versions := make([]KeyVersion, len(told))
	for index, version := range told {
		versions[index] = KeyVersion{newValue(b.name, key, &version.Value), version.IsMarker, version.IsNull}
		versions[index].exists = !version.IsMarker
	}
	return versions, nil
}

// GetVersion reads the version with this revision. It fails with [ErrNoSuchVersion] if there is none, or if that is a delete marker.
// A value over 1 MiB has no bytes: read it with [Bucket.OpenValue].
func (b *Bucket) GetVersion(ctx context.Context, key string, revision uint64, options ...Option) (Value, error) {
	told, s, err := b.getVersions(ctx, key, wire.Some(revision), options)
	for _, version := range told {
		if version.Value.Dot.Counter != revision || version.IsMarker {
			continue
		}
		if err = transfer.Inline(ctx, b.cluster, b.name, key, &version.Value, s.timeout); err == nil {
			return newValue(b.name, key, &version.Value), nil
		}
	}
	if err == nil {
		err = &cluster.Failure{Refusal: wire.ErrorNoSuchVersion}
	}
	return Value{}, b.readError("get a version of", key, err)
}

func (b *Bucket) getVersions(
	ctx context.Context, key string, wanted wire.Optional[uint64], options []Option,
) ([]wire.KeyVersion, settings, error) {
	s, err := b.prepare(forVersions, key, options)
	if err != nil {
		return nil, s, err
	}
	request := &wire.GetVersionsRequest{Bucket: b.name, Key: key, Revision: wanted, Options: s.request}
	told, err := b.do[*wire.VersionsResponse](ctx, request, &s)
	if err != nil {
		return nil, s, err
	}
	return told.Versions, s, nil
}

// DeleteVersion permanently removes a version or a delete marker. If it is the newest, the one before it becomes current.
func (b *Bucket) DeleteVersion(ctx context.Context, key string, revision uint64, options ...Option) error {
	return b.editVersion(ctx, "delete a version of", key, revision, options, func(s *settings) (wire.VersionEdit, error) {
		if s.bypassesGovernance {
			return wire.VersionEditRemoveBypassing, nil
		}
		return wire.VersionEditRemove, nil
	})
}

func (b *Bucket) editVersion(
	ctx context.Context, op, key string, revision uint64, options []Option, editOf func(*settings) (wire.VersionEdit, error),
) error {
	s, err := b.prepare(forEditVersion, key, options)
	request := &wire.EditVersionRequest{Bucket: b.name, Key: key, Revision: revision, Options: s.request}
	if err == nil {
		request.Edit, err = editOf(&s)
	}
	if err == nil {
		_, err = b.do[*wire.PutResponse](ctx, request, &s)
	}
	return b.writeError(op, key, &request.Options, err)
}
