package cluster

import (
	"slices"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// traits say how a request is routed and retried.
type traits struct {
	// options is nil for a request without an operation id.
	options *wire.Options
	bucket  string
	// key is set if the request goes to the key's owners.
	key string
	// part is set for the requests of one part of a large value, which all go to the same node.
	part wire.Optional[uint64]
	// needs has the features without which a node would ignore part of the request, or fail without naming the cause.
	needs uint64
	flags
}

type flags uint8

const (
	// write: the request changes what readers see.
	write flags = 1 << iota
	// unhedged: a second attempt in flight would do harm.
	unhedged
	// transfer: a step of an upload or a download, which a busy cluster slows down and does not fail.
	transfer
	// bulk: it moves bulk data, which may be slow on the network or disk.
	bulk
	// patient: it outlasts its timeout while its bytes are moving, because it is a step of a watch or a transfer.
	patient
	// placed: it needs specific fragment holders. If those fail, the part is placed again instead of retrying.
	placed
)

func (f flags) is(wanted flags) bool { return f&wanted != 0 }

func traitsOf(request wire.Request) traits {
	switch r := request.(type) {
	case *wire.GetRequest:
		return traits{options: &r.Options, bucket: r.Bucket, key: r.Key}
	case *wire.PutRequest:
		return traits{options: &r.Options, bucket: r.Bucket, key: r.Key, flags: write, needs: writeNeeds(r.Replaces, r.About)}
	case *wire.DeleteRequest:
		return traits{options: &r.Options, bucket: r.Bucket, key: r.Key, flags: write, needs: writeNeeds(r.Replaces, wire.About{})}
	case *wire.UpdateRequest:
		return traits{options: &r.Options, bucket: r.Bucket, key: r.Key, flags: write}
	case *wire.BatchGetRequest:
		return traits{options: &r.Options, bucket: r.Bucket}
	case *wire.BatchPutRequest:
		return traits{options: &r.Options, bucket: r.Bucket, flags: write, needs: batchNeeds(r)}
	case *wire.ListRequest:
		return traits{options: &r.Options, bucket: r.Bucket, needs: needsIf(len(r.Delimiter) > 0 || r.Quorum, wire.FeatureListings)}
	case *wire.GetVersionsRequest:
		return traits{options: &r.Options, bucket: r.Bucket, key: r.Key, needs: wire.FeatureObjects}
	case *wire.EditVersionRequest:
		needs := wire.FeatureObjects | needsIf(r.Edit != wire.VersionEditRemove, wire.FeatureProtect)
		return traits{options: &r.Options, bucket: r.Bucket, key: r.Key, flags: write, needs: needs}
	case *wire.BucketCreateRequest:
		needs := needsIf(r.Bucket.Settings.Rule == wire.MergeRuleConsensus, wire.FeatureConsensus)
		needs |= needsIf(r.Bucket.Settings.Lock != nil, wire.FeatureProtect)
		return traits{flags: write, needs: needs | needsIf(r.Bucket.Settings.State != nil, wire.FeatureObjects)}
	case *wire.RecentKeysRequest:
		return traits{options: &r.Options, bucket: r.Bucket, needs: wire.FeatureWatch}
	case *wire.ListDigestsRequest:
		// A page of digests is slow even on a healthy node.
		return traits{options: &r.Options, bucket: r.Bucket, flags: unhedged | patient, needs: wire.FeatureWatch}
	case *wire.GetStateRequest:
		return traits{options: &r.Options, bucket: r.Bucket, key: r.Key, flags: patient, needs: wire.FeatureWatch}
	case *wire.BatchGetStateRequest:
		return traits{options: &r.Options, bucket: r.Bucket, flags: patient, needs: wire.FeatureWatch}
	}
	return transferTraitsOf(request)
}

// transferTraitsOf covers large values. An unfinished upload is invisible, so only its end counts as a write.
func transferTraitsOf(request wire.Request) traits {
	switch r := request.(type) {
	case *wire.BeginUploadRequest:
		// A hedge would start a second upload.
		return traits{options: &r.Options, bucket: r.Bucket, key: r.Key, flags: unhedged | patient, needs: wire.FeatureLargeValues}
	case *wire.PlacePartRequest:
		return traits{options: &r.Options, bucket: r.Bucket, part: partOf(r.Upload, r.Number), flags: transfer | patient}
	case *wire.PutPieceRequest:
		return traits{options: &r.Options, bucket: r.Bucket, part: partOf(r.Upload, r.Place.Number), flags: transfer | bulk | patient | placed}
	case *wire.SealPartRequest:
		return traits{options: &r.Options, bucket: r.Bucket, part: partOf(r.Upload, r.Place.Number), flags: transfer | bulk | patient | placed}
	case *wire.FinishUploadRequest:
		needs := writeNeeds(r.Replaces, r.About)
		return traits{options: &r.Options, bucket: r.Bucket, key: r.Key, flags: write | transfer | patient, needs: needs}
	case *wire.AbortUploadRequest:
		return traits{options: &r.Options, bucket: r.Bucket, flags: write}
	case *wire.DiscardPartsRequest:
		return traits{options: &r.Options, bucket: r.Bucket, needs: wire.FeatureRedundancy}
	case *wire.GetRangeRequest:
		return traits{options: &r.Options, bucket: r.Bucket, part: wire.Some(r.Part.ID), flags: transfer | bulk | patient}
	}
	return traits{}
}

func partOf(upload uint64, number uint32) wire.Optional[uint64] {
	return wire.Some(upload + uint64(number))
}

func needsIf(condition bool, feature uint64) uint64 {
	if condition {
		return feature
	}
	return 0
}

func writeNeeds(replaces wire.Replaces, about wire.About) uint64 {
	return needsIf(replaces.Tag() == wire.ReplacesRevision, wire.FeatureConsensus) | needsIf(about != wire.About{}, wire.FeatureAbout) |
		needsIf(about.Lock != nil, wire.FeatureProtect)
}

func batchNeeds(batch *wire.BatchPutRequest) uint64 {
	hasCondition := slices.ContainsFunc(batch.Items, func(item wire.PutItem) bool { return item.Replaces.Tag() == wire.ReplacesRevision })
	hasLock := slices.ContainsFunc(batch.About, func(about wire.About) bool { return about.Lock != nil })
	return needsIf(hasCondition, wire.FeatureConsensus) | needsIf(len(batch.About) > 0, wire.FeatureAbout) | needsIf(hasLock, wire.FeatureProtect)
}
