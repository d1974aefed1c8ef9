package wire

// A Layout assigns partitions to nodes: section 12. A topology carries it as bytes, so protocol/messages.json does not describe it.
type Layout struct {
	Partitions uint32
	Members    []NodeID
	Tables     []Table
}

// A Table has the preference lists of one replication class.
type Table struct {
	Class uint8
	N     uint8
	Cells []byte
}

// DecodeLayout decodes the body of a layout of format 1.
func DecodeLayout(body []byte) (Layout, error) {
	r := &reader{rest: body}
	count := r.array()
	r.require(count, 6)
	if format := readU8(r); format != 1 {
		r.fail("the layout has the unknown format %d", format)
	}
	// The topology repeats the generation and the version.
	r.skip(2)
	layout := Layout{Partitions: readU32(r), Members: readList(r, readLayoutMember), Tables: readList(r, readTable)}
	r.skip(count - 6)
	return layout, r.finish()
}

func readLayoutMember(r *reader) NodeID {
	count := r.array()
	r.require(count, 1)
	id := readNodeID(r)
	r.skip(count - 1)
	return id
}

func readTable(r *reader) (table Table) {
	count := r.array()
	r.require(count, 2)
	classCount := r.array()
	r.require(classCount, 2)
	table.Class, table.N = readU8(r), readU8(r)
	r.skip(classCount - 2)
	table.Cells = readBytes(r)
	r.skip(count - 2)
	return table
}
