// Package routing finds the owners of a key by consistent hashing: section 12 of protocol/README.md.
//
// Nodes forward misrouted requests, so a stale topology costs a hop but never causes a wrong result.
package routing

import (
	"cmp"
	"maps"
	"slices"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A Topology is the cluster as one node knew it a moment ago. It is never modified.
type Topology struct {
	// Source is that node.
	Source  wire.NodeID
	Nodes   []wire.Node
	label   wire.LayoutLabel
	byID    map[wire.NodeID]*wire.Node
	buckets map[string]*wire.Settings
	// layout is nil if its format is unknown.
	layout *layout
}

// NewTopology combines a node's answers.
func NewTopology(told *wire.TopologyResponse, buckets []wire.Bucket) *Topology {
	t := &Topology{Source: told.Node, Nodes: told.Nodes, label: told.LayoutName}
	t.byID, t.buckets = map[wire.NodeID]*wire.Node{}, map[string]*wire.Settings{}
	for index, node := range t.Nodes {
		t.byID[node.ID] = &t.Nodes[index]
	}
	for _, bucket := range buckets {
		t.buckets[bucket.Name] = &bucket.Settings
	}
	// Without a layout, requests go to any node.
	t.layout, _ = parseLayout(told.Layout)
	return t
}

// WithBucket returns a copy that also knows this bucket.
func (t *Topology) WithBucket(bucket wire.Bucket) *Topology {
	copied := *t
	copied.buckets = maps.Clone(t.buckets)
	copied.buckets[bucket.Name] = &bucket.Settings
	return &copied
}

// Node returns a member, or nil.
func (t *Topology) Node(id wire.NodeID) *wire.Node { return t.byID[id] }

// NodeName returns a member's name, or else its id.
func (t *Topology) NodeName(id wire.NodeID) string {
	if node := t.byID[id]; node != nil {
		return node.Name
	}
	return id.String()
}

// Bucket returns the settings of a bucket, or nil.
func (t *Topology) Bucket(name string) *wire.Settings { return t.buckets[name] }

// Place returns the preference list of a key, if the bucket and its table are known.
func (t *Topology) Place(bucket, key string) (Place, bool) {
	settings := t.buckets[bucket]
	if settings == nil || t.layout == nil {
		return Place{}, false
	}
	return t.layout.place(settings.Class, t.layout.partitionOf(bucket, key))
}

// Order returns all members in the order in which a request tries them: the first one, the preference list, and then the others,
// rotated by spread. In each of the two groups, the nodes that are down come last.
func (t *Topology) Order(first wire.NodeID, place Place, spread uint64) []wire.NodeID {
	order := make([]wire.NodeID, 0, len(t.Nodes))
	isListed := make(map[wire.NodeID]bool, len(t.Nodes))
	add := func(id wire.NodeID, mayBeDown bool) {
		if node := t.byID[id]; node != nil && (node.Up || mayBeDown) && !isListed[id] {
			order, isListed[id] = append(order, id), true
		}
	}
	add(first, true)
	for _, mayBeDown := range []bool{false, true} {
		for index := range place.Len() {
			add(place.Node(index), mayBeDown)
		}
	}
	count := uint64(len(t.Nodes))
	for _, mayBeDown := range []bool{false, true} {
		for index := range count {
			add(t.Nodes[(spread%count+index)%count].ID, mayBeDown)
		}
	}
	return order
}

// IsOlderThan compares the layouts.
func (t *Topology) IsOlderThan(other *Topology) bool {
	return cmp.Or(cmp.Compare(t.label.Lineage, other.label.Lineage), cmp.Compare(t.label.Version, other.label.Version)) < 0
}

// HasFirstLayout reports whether the layout is the one with which the cluster was created.
func (t *Topology) HasFirstLayout() bool { return t.label.Version == 1 }

// HasOwnerOutside reports whether a member that owns partitions is not among these nodes.
func (t *Topology) HasOwnerOutside(nodes []wire.NodeID) bool {
	owners := t.ids()
	if t.layout != nil {
		owners = t.layout.Members
	}
	return slices.ContainsFunc(owners, func(owner wire.NodeID) bool { return !slices.Contains(nodes, owner) })
}

// IsForgottenIn reports whether the other topology is from an initial member that has forgotten later owners with its disk.
func (t *Topology) IsForgottenIn(other *Topology) bool {
	return other.HasFirstLayout() && !t.HasFirstLayout() && t.HasOwnerOutside(other.ids())
}

// SharesMemberWith reports whether a node is in both topologies.
func (t *Topology) SharesMemberWith(other *Topology) bool {
	return slices.ContainsFunc(t.Nodes, func(node wire.Node) bool { return other.Node(node.ID) != nil })
}

// Majority returns the smallest number of members that is more than half of them.
func (t *Topology) Majority() int { return len(t.Nodes)/2 + 1 }

func (t *Topology) ids() []wire.NodeID { return slices.Collect(maps.Keys(t.byID)) }

// ReachesMajority reports whether the node that gave this topology reaches most of the members.
func (t *Topology) ReachesMajority() bool {
	up := 0
	for _, node := range t.Nodes {
		if node.Up {
			up++
		}
	}
	return up >= t.Majority()
}

// LacksWriteQuorum reports whether some keys of a bucket have neither W owners nor a majority besides the absent nodes.
func (t *Topology) LacksWriteQuorum(bucket string, absent []wire.NodeID) bool {
	settings := t.buckets[bucket]
	if settings == nil || t.layout == nil || len(absent) == 0 {
		return false
	}
	for partition := range t.layout.Partitions {
		place, ok := t.layout.place(settings.Class, partition)
		if !ok {
			return false
		}
		needed := place.Owners/2 + 1
		if settings.W.IsSet {
			needed = min(needed, int(settings.W.Value))
		}
		for index := range place.Owners {
			if !slices.Contains(absent, place.Node(index)) {
				needed--
			}
		}
		if needed > 0 {
			return true
		}
	}
	return false
}
