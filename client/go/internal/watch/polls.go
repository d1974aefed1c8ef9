package watch

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"kvorum.internal/kvorum.git/client/go/internal/cluster"
	"kvorum.internal/kvorum.git/client/go/internal/routing"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// pollSilence is the time without an answer after which a node counts as silent.
const pollSilence = 10 * time.Second

// polls asks every member for its recently changed keys. It works in rounds, so that the notices of one write usually cause one read.
type polls struct {
	nodes map[wire.NodeID]*polledNode
	// awaited has the nodes that have yet to answer in this round. A late answer counts for a later round.
	awaited []wire.NodeID
	noticed []string
	// isSupported says that a node has answered a poll.
	isSupported bool

	pollError, silenceError error
	// The check for silenceError reads the whole layout, so it is repeated only if one of these has changed.
	checkedSilent   []wire.NodeID
	checkedTopology *routing.Topology
}

type polledNode struct {
	position *wire.Position
	heardAt  time.Time
	err      error
	isAsked  bool
}

func (f *Feed) startPolls() {
	f.endRound()
	topology := f.Cluster.Topology()
	before := len(f.nodes)
	maps.DeleteFunc(f.nodes, func(id wire.NodeID, _ *polledNode) bool { return topology.Node(id) == nil })
	// A member that has left takes its unread notices with it.
	f.hasGap = f.hasGap || len(f.nodes) < before
	for _, member := range topology.Nodes {
		if f.nodes[member.ID] == nil {
			f.nodes[member.ID] = &polledNode{heardAt: time.Now()}
		}
		if node := f.nodes[member.ID]; !node.isAsked {
			f.awaited = append(f.awaited, member.ID)
			f.poll(member.ID, node)
		}
	}
	f.checkPolls()
	f.checkSilence(topology)
}

func (f *Feed) poll(id wire.NodeID, node *polledNode) {
	node.isAsked = true
	request := &wire.RecentKeysRequest{Bucket: f.Bucket, Prefix: []byte(f.Prefix), Position: node.position, Options: wire.NewOptions()}
	f.spawn(func() func() {
		page, err := f.Cluster.AskNode[*wire.RecentResponse](f.ctx, id, request)
		return func() {
			if node.isAsked, node.err = false, err; err == nil {
				node.position, node.heardAt, f.isSupported = &page.Position, time.Now(), true
				f.hasGap = f.hasGap || page.IsGap
				f.noticed = append(f.noticed, page.Keys...)
			}
			f.awaited = slices.DeleteFunc(f.awaited, func(awaited wire.NodeID) bool { return awaited == id })
			if len(f.awaited) == 0 {
				f.endRound()
			}
			if err == nil && page.HasMore {
				f.poll(id, node)
			}
		}
	})
}

func (f *Feed) endRound() {
	for _, key := range f.noticed {
		if f.changedKeys() < mostChangedKeys {
			f.queue(key)
		} else if !f.pending[key] {
			f.hasGap = true
		}
	}
	f.noticed, f.awaited = nil, nil
}

// hasPositions reports whether every member has answered or failed once.
func (f *Feed) hasPositions() bool {
	for _, node := range f.nodes {
		if node.position == nil && node.err == nil {
			return false
		}
	}
	return true
}

// checkPolls ignores failed polls while any succeeds. But a majority of refusals counts, because a node that is cut off still serves
// a deleted bucket. So does a revocation that any member reports.
func (f *Feed) checkPolls() {
	var worst error
	failed, refused := 0, 0
	for _, node := range f.nodes {
		if node.err == nil {
			continue
		}
		if cluster.IsRevocation(cluster.RefusalOf(node.err)) {
			f.failure = node.err
			return
		}
		failed++
		if f.isPermanent(node.err) {
			refused, worst = refused+1, node.err
		} else if worst == nil {
			worst = node.err
		}
	}
	if f.pollError = nil; 2*refused > len(f.nodes) {
		f.failure = worst
	} else if failed == len(f.nodes) {
		f.pollError = f.check(worst)
	}
}

func (f *Feed) checkSilence(topology *routing.Topology) {
	var silent []wire.NodeID
	var names []string
	for _, member := range topology.Nodes {
		if time.Since(f.nodes[member.ID].heardAt) > pollSilence {
			silent, names = append(silent, member.ID), append(names, member.Name)
		}
	}
	if topology == f.checkedTopology && slices.Equal(silent, f.checkedSilent) {
		return
	}
	f.checkedTopology, f.checkedSilent, f.silenceError = topology, silent, nil
	if topology.LacksWriteQuorum(f.Bucket, silent) {
		f.silenceError = fmt.Errorf("no answer from %s, so the changes of some keys are delayed", strings.Join(names, ", "))
	}
}
