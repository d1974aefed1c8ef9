package kvorum

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A Rule says how a bucket merges concurrent writes.
type Rule int

const (
	// RuleSiblings keeps all concurrent values for the application to merge.
	RuleSiblings Rule = 1
	// RuleCounter holds a [Counter] in each key.
	RuleCounter Rule = 2
	// RuleSet holds a [Set] in each key.
	RuleSet Rule = 3
	// RuleMap holds a [Map] in each key.
	RuleMap Rule = 4
	// RuleLossyLWW keeps the last write by the nodes' clocks, and loses the others.
	RuleLossyLWW Rule = 5
	// RuleRegister holds a [Register] in each key.
	RuleRegister Rule = 6
	// RuleConsensus makes each key a linearizable register, with conditions, versions and leases.
	RuleConsensus Rule = 7
)

var ruleNames = map[Rule]string{
	RuleSiblings:  "siblings",
	RuleCounter:   "counter",
	RuleSet:       "set",
	RuleMap:       "map",
	RuleLossyLWW:  "lossy-lww",
	RuleRegister:  "register",
	RuleConsensus: "consensus",
}

// String returns the rule's name as kv has it, such as "lossy-lww".
func (r Rule) String() string { return cmp.Or(ruleNames[r], fmt.Sprintf("Rule(%d)", int(r))) }

// BucketSettings are the settings of a bucket. The zero value of each field is its default.
type BucketSettings struct {
	// Rule cannot be changed later. The default is [RuleSiblings].
	Rule Rule
	// N is the replication factor, from 1 to 5. It cannot be changed later. The default is 3.
	N int
	// R and W are the read and write quorums, from 1 to N. The default is a majority.
	R, W int
	// TTL is the time to live of values that are written without one: at least a millisecond. The default is no expiry.
	// CRDTs cannot expire.
	TTL time.Duration
	// Versioning keeps the old versions of each key. It needs [RuleConsensus].
	Versioning bool
	// ObjectLock allows retentions and legal holds. It needs Versioning, and cannot be turned off.
	ObjectLock bool
	// DefaultRetention needs ObjectLock.
	DefaultRetention DefaultRetention
}

// classes has the replication class for each replication factor.
var classes = map[int]uint8{1: 1, 2: 2, 3: 0, 4: 4, 5: 5}

var bucketNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9._-]{0,63}$`)

func checkBucketName(name string) error {
	if !bucketNamePattern.MatchString(name) {
		return invalid("a bucket's name is 1 to 64 of a-z 0-9 . _ -, and starts with a letter or a digit")
	}
	return nil
}

// CreateBucket creates a bucket, and returns its settings. It fails with [ErrBucketExists] even if they are the same.
//
// After [ErrOutcomeUnknown], call it again. It then returns ErrBucketExists if the first call was applied.
func (c *Client) CreateBucket(ctx context.Context, name string, settings BucketSettings) (BucketSettings, error) {
	about := subject{op: "create", bucket: name, isWrite: true, rule: cmp.Or(settings.Rule, RuleSiblings)}
	encoded, err := settings.encode()
	if err = cmp.Or(checkBucketName(name), err); err == nil {
		settings, err = askBucket(ctx, c.cluster, &wire.BucketCreateRequest{Bucket: wire.Bucket{Name: name, Settings: encoded}})
	}
	if err != nil {
		return BucketSettings{}, newError(about, c.cluster, err)
	}
	return settings, nil
}

// Settings returns the bucket's current settings, or [ErrNoSuchBucket].
func (b *Bucket) Settings(ctx context.Context) (BucketSettings, error) {
	if b.nameError != nil {
		return BucketSettings{}, b.readError("show", "", b.nameError)
	}
	settings, err := askBucket(ctx, b.cluster, &wire.BucketShowRequest{Name: b.name})
	return settings, b.readError("show", "", err)
}

func askBucket(ctx context.Context, c *cluster.Cluster, request wire.Request) (BucketSettings, error) {
	response, err := c.Do[*wire.BucketsResponse](ctx, &cluster.Call{Request: request})
	if err != nil {
		return BucketSettings{}, err
	}
	if len(response.Buckets) != 1 {
		return BucketSettings{}, miscounted(request.Tag() == wire.RequestBucketCreate)
	}
	c.LearnBucket(response.Buckets[0])
	return decodeSettings(&response.Buckets[0].Settings), nil
}

func (s BucketSettings) encode() (encoded wire.Settings, err error) {
	class, isKnown := classes[cmp.Or(s.N, 3)]
	switch {
	case !isKnown:
		return encoded, invalidArgument(wire.ArgumentClass)
	case s.Rule < 0 || s.Rule > RuleConsensus:
		return encoded, invalid("%d is not a merge rule: use a constant such as RuleSiblings", s.Rule)
	}
	if err := checkTTL(s.TTL); err != nil {
		return encoded, err
	}
	encoded = wire.Settings{Class: class, Rule: wire.MergeRule(cmp.Or(s.Rule, RuleSiblings))}
	encoded.R.IsSet, encoded.R.Value = s.R != 0, quorum(s.R)
	encoded.W.IsSet, encoded.W.Value = s.W != 0, quorum(s.W)
	encoded.TTLMs.IsSet, encoded.TTLMs.Value = s.TTL != 0, ttlMs(s.TTL)
	if s.Versioning {
		encoded.State = &wire.State{Versioning: wire.VersioningEnabled}
	}
	encoded.Lock, err = s.encodeLock()
	return encoded, err
}

func decodeSettings(told *wire.Settings) BucketSettings {
	return BucketSettings{
		Rule:             Rule(told.Rule),
		N:                cmp.Or(int(told.Class), 3),
		R:                int(told.R.Value),
		W:                int(told.W.Value),
		TTL:              durationOf(told.TTLMs.Value),
		Versioning:       told.State != nil && told.State.Versioning == wire.VersioningEnabled,
		ObjectLock:       told.Lock != nil,
		DefaultRetention: decodeDefaultRetention(told.Lock),
	}
}
