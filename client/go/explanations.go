package kvorum

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

var argumentTexts = map[wire.Argument]string{
	wire.ArgumentMalformed:         "the node cannot decode the request",
	wire.ArgumentReadQuorum:        "R must be from 1 to the bucket's number of owners",
	wire.ArgumentWriteQuorum:       "W must be from 1 to the bucket's number of owners",
	wire.ArgumentClass:             "N must be from 1 to 5",
	wire.ArgumentNothingToDelete:   "there is no value to delete",
	wire.ArgumentEmpty:             "a batch, a page or a change needs at least one item",
	wire.ArgumentUnknownRequest:    "the node does not know this request: upgrade it",
	wire.ArgumentExpired:           "the expiry is in the past",
	wire.ArgumentStrictWriteQuorum: "a strict write cannot use less than the bucket's W",
	wire.ArgumentRule:              "the bucket's merge rule does not allow this: see Bucket.Settings",
	wire.ArgumentFieldKind:         "the map has a field of this name with another type",
	wire.ArgumentField:             "a field's name is empty, or appears twice in one change",
	wire.ArgumentAmount:            "the counter would overflow a signed 64-bit integer",
	wire.ArgumentSession:           "the session token is not valid: start a new session",
	wire.ArgumentAbout:             "the content type and tags may have 4,096 bytes in all, no control characters and no empty name",
	wire.ArgumentCopies:            "a value over 1 MiB needs a bucket with an N of 3 or more",
	wire.ArgumentCondition:         "a condition needs a bucket with the rule consensus",
	wire.ArgumentOperationTime:     "use an id from NewOperationID, and check that this machine's clock is not over a minute fast",
	wire.ArgumentMajority:          "a consensus bucket needs an N of 3 or more, and always uses a majority: leave out R and W",
	wire.ArgumentVersioning:        "versions need a bucket with the rule consensus",
	wire.ArgumentNoObjectLock:      "a retention or a legal hold needs a value in a bucket with ObjectLock",
	wire.ArgumentObjectLock:        "a bucket with ObjectLock needs Versioning, and has no TTL",
	wire.ArgumentRetention:         "a retention lasts at most 10 years in compliance mode, and 1,000 in governance mode",
	wire.ArgumentLockedExpiry:      "a locked version cannot have a time to live",
	wire.ArgumentUnfinishedUpgrade: "the operator must first run kv cluster upgrade finish",
}

// ruleWrites says how the keys under each rule are written.
var ruleWrites = map[Rule]string{
	RuleSiblings:  "Put, and not Apply",
	RuleLossyLWW:  "Put, and not Apply",
	RuleConsensus: "Put, and not Apply",
	RuleCounter:   "only Apply with Increment or Decrement, and no TTL",
	RuleSet:       "only Apply with Add or Remove, and no TTL",
	RuleRegister:  "only Apply with Assign, and no TTL",
	RuleMap:       "only Apply with Fields, and no TTL",
}

var limitUnits = map[wire.Limit]string{
	wire.LimitValue:     "bytes in the value",
	wire.LimitBatch:     "bytes in the request",
	wire.LimitPage:      "keys on a page",
	wire.LimitAnswer:    "bytes in the answer",
	wire.LimitBuckets:   "buckets",
	wire.LimitRecord:    "entries in the key's record",
	wire.LimitMergeable: "bytes in the CRDT, an element or a field's name",
	wire.LimitItems:     "elements or fields",
	wire.LimitParts:     "parts",
}

var accessTexts = map[wire.AccessRefusal]string{
	wire.AccessRefusalNothing: "give an access token or a client certificate",
	wire.AccessRefusalWrong:   "the cluster does not know this token or certificate",
	wire.AccessRefusalExpired: "the token or certificate has expired",
	wire.AccessRefusalRevoked: "the token or certificate was revoked",
}

var causeTexts = map[wire.OwnerCause]string{
	wire.OwnerCauseUnreachable:  "is down",
	wire.OwnerCauseTimedOut:     "did not answer in time",
	wire.OwnerCauseOverloaded:   "is overloaded",
	wire.OwnerCauseDamaged:      "has a damaged copy",
	wire.OwnerCauseRefilling:    "is rebuilding its data",
	wire.OwnerCauseWrongLayout:  "has another layout",
	wire.OwnerCauseStopping:     "is stopping",
	wire.OwnerCauseDiskFull:     "has a full disk",
	wire.OwnerCauseNotAnOwner:   "is only a fallback",
	wire.OwnerCauseOversized:    "has no room in the key's record",
	wire.OwnerCauseClockSkew:    "has a wrong clock",
	wire.OwnerCauseDiskError:    "cannot write to its disk",
	wire.OwnerCauseBucketClosed: "is deleting the bucket",
}

// explain fills in the details of a node's error, and returns its description. The cluster supplies the nodes' names, and may be nil.
func (e *Error) explain(refusal wire.Error, c *cluster.Cluster) string {
	text := Code(refusal.Tag()).Error()
	switch r := refusal.(type) {
	case *wire.EarlierAttemptUnknownError:
		e.Refusal = Code(r.Refusal.Tag())
		return text + ": " + e.explain(r.Refusal, c)
	case *wire.UnavailableError:
		return fmt.Sprintf("%s: %d of the %d needed%s", text, r.Got, r.Needed, explainCauses(r.Causes, c))
	case *wire.AppliedBelowWError:
		return fmt.Sprintf("%s: %d of the %d needed%s", text, r.Got, r.Needed, explainCauses(r.Causes, c))
	case *wire.SessionUnmetError:
		return text + explainCauses(r.Causes, c)
	case *wire.BadContextError:
		e.Detail = int(r.Reason)
	case *wire.InvalidArgumentError:
		e.Detail = int(r.Argument)
		if writes, ok := ruleWrites[e.rule]; ok && r.Argument == wire.ArgumentRule {
			return fmt.Sprintf("a bucket with the rule %v takes %s", e.rule, writes)
		}
		return cmp.Or(argumentTexts[r.Argument], fmt.Sprintf("%s: number %d in the protocol", text, e.Detail))
	case *wire.TooLargeError:
		e.Detail = int(r.What)
		return fmt.Sprintf("%s: %d %s, and the limit is %d", text, r.Size, unitOf(r), r.Limit)
	case *wire.UnauthenticatedError:
		e.Detail = int(r.Reason)
		return text + ": " + cmp.Or(accessTexts[r.Reason], fmt.Sprintf("reason %d", e.Detail))
	case *wire.ForbiddenError:
		return text + explainNeeded(r.Needed)
	case *wire.ChangeRefusedError:
		e.Detail = int(r.Reason.Tag())
	case *wire.OldNodeError:
		return fmt.Sprintf("%s (node %s)", text, r.Node)
	case *wire.ConditionFailedError:
		if e.Revision = r.Revision; r.Revision == 0 {
			return text + ": the key has no value"
		}
		return fmt.Sprintf("%s: the key is at revision %d", text, r.Revision)
	}
	return text
}

func unitOf(refusal *wire.TooLargeError) string {
	// The protocol has one number for both limits of a batch.
	if refusal.What == wire.LimitBatch && refusal.Limit <= wire.BatchItems {
		return "items in the batch"
	}
	return cmp.Or(limitUnits[refusal.What], "units")
}

func explainCauses(causes []wire.OwnerFailure, c *cluster.Cluster) string {
	if len(causes) == 0 || c == nil {
		return ""
	}
	texts := make([]string, len(causes))
	for index, owner := range causes {
		cause := cmp.Or(causeTexts[owner.Cause], fmt.Sprintf("has failed with cause %d", owner.Cause))
		texts[index] = c.Topology().NodeName(owner.Node) + " " + cause
	}
	return " (" + strings.Join(texts, ", ") + ")"
}

func explainNeeded(needed wire.Needed) string {
	rights, ok := needed.(*wire.RightsNeeded)
	if !ok {
		return ""
	}
	var names []string
	for bit, name := range []string{"read", "write", "admin", "unlock"} {
		if rights.Rights&(1<<bit) != 0 {
			names = append(names, name)
		}
	}
	text := fmt.Sprintf(": it needs the right %s on the bucket %s", strings.Join(names, " and "), rights.Bucket)
	if !slices.Contains(names, "admin") {
		text += ", or on a prefix that covers the key or the whole listing"
	}
	return text
}
