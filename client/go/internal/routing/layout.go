package routing

import (
	"encoding/binary"
	"errors"
	"math/bits"

	"github.com/zeebo/blake3"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

// A layout is a [wire.Layout] whose tables are known to be consistent.
type layout struct {
	wire.Layout
}

func parseLayout(body []byte) (*layout, error) {
	decoded, err := wire.DecodeLayout(body)
	if err != nil {
		return nil, err
	}
	if bits.OnesCount32(decoded.Partitions) != 1 {
		return nil, errors.New("the number of partitions is not a power of two")
	}
	l := &layout{decoded}
	for _, table := range l.Tables {
		if l.width(table) == 0 || int64(len(table.Cells)) != int64(l.Partitions)*int64(l.width(table))*2 {
			return nil, errors.New("a table has the wrong length")
		}
		for at := 0; at < len(table.Cells); at += 2 {
			if int(binary.BigEndian.Uint16(table.Cells[at:])) >= len(l.Members) {
				return nil, errors.New("a table names an unknown member")
			}
		}
	}
	return l, nil
}

func (l *layout) width(table wire.Table) int { return min(2*int(table.N), len(l.Members)) }

func (l *layout) partitionOf(bucket, key string) uint32 {
	var short [128]byte
	hash := blake3.Sum256(append(append(append(short[:0], byte(len(bucket))), bucket...), key...))
	return binary.BigEndian.Uint32(hash[:]) >> (32 - bits.TrailingZeros32(l.Partitions))
}

func (l *layout) place(class uint8, partition uint32) (Place, bool) {
	for _, table := range l.Tables {
		if table.Class == class {
			rowBytes := 2 * l.width(table)
			row := table.Cells[int(partition)*rowBytes:][:rowBytes]
			return Place{Partition: partition, Owners: min(int(table.N), len(l.Members)), row: row, members: l.Members}, true
		}
	}
	return Place{}, false
}

// A Place is the preference list of a partition: first the owners, then the fallbacks.
type Place struct {
	Partition uint32
	Owners    int
	row       []byte
	members   []wire.NodeID
}

// Len returns the number of owners and fallbacks.
func (p Place) Len() int { return len(p.row) / 2 }

// Node returns an entry of the preference list.
func (p Place) Node(index int) wire.NodeID {
	return p.members[binary.BigEndian.Uint16(p.row[2*index:])]
}
