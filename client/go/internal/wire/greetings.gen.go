// Code generated from protocol/messages.json by internal/generate. DO NOT EDIT.

package wire

// Greeting is a choice of the protocol.
type Greeting interface {
	Tag() GreetingTag
	variant
}

// GreetingTag identifies a variant of Greeting, and stands for one without fields.
type GreetingTag uint16

// The tags of Greeting.
const (
	GreetingHello   GreetingTag = 1
	GreetingWelcome GreetingTag = 2
	GreetingRefused GreetingTag = 3
)

func (t GreetingTag) Tag() GreetingTag     { return t }
func (GreetingTag) fieldCount() int        { return 0 }
func (GreetingTag) encode(b []byte) []byte { return b }

func decodeGreeting(r *reader, tag uint16, count int) Greeting {
	switch GreetingTag(tag) {
	case GreetingHello:
		return readVariant(r, new(HelloGreeting), count)
	case GreetingWelcome:
		return readVariant(r, new(WelcomeGreeting), count)
	case GreetingRefused:
		return readVariant(r, new(RefusedGreeting), count)
	default:
		r.fail("Greeting has the unknown tag %d", tag)
	}
	r.skip(count)
	return GreetingTag(tag)
}

// HelloGreeting is the variant Hello of Greeting.
type HelloGreeting struct {
	ProtocolMin uint16
	ProtocolMax uint16
	Features    uint64
	Auth        []byte
}

func (m *HelloGreeting) encode(b []byte) []byte {
	b = appendU16(b, m.ProtocolMin)
	b = appendU16(b, m.ProtocolMax)
	b = appendU64(b, m.Features)
	b = appendBytes(b, m.Auth)
	return b
}

func (m *HelloGreeting) decode(r *reader, count int) {
	r.require(count, 2)
	m.ProtocolMin = readU16(r)
	m.ProtocolMax = readU16(r)
	if count > 2 {
		m.Features = readU64(r)
	}
	if count > 3 {
		m.Auth = readBytes(r)
	}
	r.skip(count - 4)
}

func (*HelloGreeting) Tag() GreetingTag { return GreetingHello }
func (*HelloGreeting) fieldCount() int  { return 4 }

// WelcomeGreeting is the variant Welcome of Greeting.
type WelcomeGreeting struct {
	Protocol    uint16
	Features    uint64
	Node        NodeID
	ClusterName string
	Members     []NodeID
}

func (m *WelcomeGreeting) encode(b []byte) []byte {
	b = appendU16(b, m.Protocol)
	b = appendU64(b, m.Features)
	b = appendNodeID(b, m.Node)
	b = appendText(b, m.ClusterName)
	b = appendList(b, m.Members, appendNodeID)
	return b
}

func (m *WelcomeGreeting) decode(r *reader, count int) {
	r.require(count, 4)
	m.Protocol = readU16(r)
	m.Features = readU64(r)
	m.Node = readNodeID(r)
	m.ClusterName = readText(r)
	if count > 4 {
		m.Members = readList(r, readNodeID)
	}
	r.skip(count - 5)
}

func (*WelcomeGreeting) Tag() GreetingTag { return GreetingWelcome }
func (*WelcomeGreeting) fieldCount() int  { return 5 }

// RefusedGreeting is the variant Refused of Greeting.
type RefusedGreeting struct {
	Error Error
}

func (m *RefusedGreeting) encode(b []byte) []byte {
	b = appendError(b, m.Error)
	return b
}

func (m *RefusedGreeting) decode(r *reader, count int) {
	r.require(count, 1)
	m.Error = readError(r)
	r.skip(count - 1)
}

func (*RefusedGreeting) Tag() GreetingTag { return GreetingRefused }
func (*RefusedGreeting) fieldCount() int  { return 1 }
