package routing

import (
	"encoding/hex"
	"encoding/json/v2"
	"os"
	"slices"
	"strings"
	"testing"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

type routingVector struct {
	LayoutHex []string `json:"layout_hex"`
	Keys      []struct {
		Bucket    string   `json:"bucket"`
		KeyHex    string   `json:"key_hex"`
		Class     uint8    `json:"class"`
		Partition uint32   `json:"partition"`
		Owners    []string `json:"owners"`
		Fallbacks []string `json:"fallbacks"`
	} `json:"keys"`
}

// load returns the vector, and a topology with its layout in which all members are up.
func load(t *testing.T) (vector routingVector, told *wire.TopologyResponse) {
	text, err := os.ReadFile("../../../../protocol/vectors/routing-1.json")
	if err == nil {
		err = json.Unmarshal(text, &vector)
	}
	if err != nil || len(vector.Keys) == 0 {
		t.Fatal(err)
	}
	told = &wire.TopologyResponse{}
	told.Layout, _ = hex.DecodeString(strings.Join(vector.LayoutHex, ""))
	layout, _ := wire.DecodeLayout(told.Layout)
	for _, id := range layout.Members {
		told.Nodes = append(told.Nodes, wire.Node{ID: id, Up: true})
	}
	return vector, told
}

var defaultBucket = []wire.Bucket{{Name: "default"}}

func TestKeysHaveTheOwnersOfTheVector(t *testing.T) {
	vector, told := load(t)
	for _, want := range vector.Keys {
		key, _ := hex.DecodeString(want.KeyHex)
		topology := NewTopology(told, []wire.Bucket{{Name: want.Bucket, Settings: wire.Settings{Class: want.Class}}})
		place, _ := topology.Place(want.Bucket, string(key))
		var nodes []string
		for index := range place.Len() {
			nodes = append(nodes, place.Node(index).String())
		}
		wanted := slices.Concat(want.Owners, want.Fallbacks)
		if place.Partition != want.Partition || place.Owners != len(want.Owners) || !slices.Equal(nodes, wanted) {
			t.Errorf("%s in %s: partition %d, %d owners of %v", want.KeyHex, want.Bucket, place.Partition, place.Owners, nodes)
		}
	}
}

func TestAnOwnerThatIsDownComesAfterTheFallbacks(t *testing.T) {
	_, told := load(t)
	told.Nodes[0].Up = false
	topology := NewTopology(told, defaultBucket)
	place, _ := topology.Place("default", "hello")
	want := []wire.NodeID{place.Node(2), place.Node(1), place.Node(3), place.Node(4), told.Nodes[0].ID}
	if order := topology.Order(place.Node(2), place, 0); !slices.Equal(order, want) {
		t.Errorf("got %v, want %v", order, want)
	}
}

func TestAWriteQuorumSurvivesOneAbsentNodeButNotTwo(t *testing.T) {
	_, told := load(t)
	topology, absent := NewTopology(told, defaultBucket), []wire.NodeID{told.Nodes[0].ID, told.Nodes[1].ID}
	if topology.LacksWriteQuorum("default", absent[:1]) || !topology.LacksWriteQuorum("default", absent) {
		t.Error("the quorum is judged wrongly")
	}
}

func TestNoDamagedLayoutCausesAPanic(t *testing.T) {
	_, told := load(t)
	for at, intact := range told.Layout {
		for _, damage := range []byte{0, 1, 3, 0x7f, 0x90, 0xff} {
			told.Layout[at] = damage
			topology := NewTopology(told, defaultBucket)
			place, _ := topology.Place("default", "hello")
			if order := topology.Order(wire.NodeID{}, place, 0); len(order) != len(told.Nodes) {
				t.Fatalf("with %#x at %d, a request can go to only %d nodes", damage, at, len(order))
			}
		}
		told.Layout[at] = intact
	}
}
