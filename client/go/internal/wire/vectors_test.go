package wire

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
)

// A vector is a golden file of protocol/vectors.
type vector struct {
	name           string
	Message        string
	Frame          map[string]any
	Hex            []string
	SurplusHex     []string `json:"surplus_hex"`
	plain, surplus []byte
}

// unusedTags are the requests and responses for administration, diagnostics, copying, resuming and direct transfers.
var unusedTags = map[string]*regexp.Regexp{
	"request":  regexp.MustCompile(`^(19|2[1-9]|31|3[4-8]|4[0-46-8]|54|5[89]|8[0-25])$`),
	"response": regexp.MustCompile(`^(19|2[1-9]|34|4[0368]|5[48]|8[125]|91)$`),
	"greeting": regexp.MustCompile(`^$`),
}

func loadVectors(t testing.TB) (vectors []vector) {
	paths, _ := filepath.Glob("../../../../protocol/vectors/*.json")
	for _, path := range paths {
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		v, decoder := vector{name: strings.TrimSuffix(filepath.Base(path), ".json")}, json.NewDecoder(bytes.NewReader(text))
		decoder.UseNumber()
		if err := decoder.Decode(&v); err != nil {
			t.Fatal(path, err)
		}
		if v.Message != "" && !unusedTags[v.Message].MatchString(fmt.Sprint(v.Frame["tag"])) {
			v.plain, _ = hex.DecodeString(strings.Join(v.Hex, ""))
			v.surplus, _ = hex.DecodeString(strings.Join(v.SurplusHex, ""))
			vectors = append(vectors, v)
		}
	}
	if len(vectors) < 100 {
		t.Fatalf("only %d vectors were found", len(vectors))
	}
	return vectors
}

// recode decodes a body, and returns the message and its frame.
func recode(kind string, body []byte) (message any, frame []byte, err error) {
	id, _ := RequestID(body)
	switch kind {
	case "greeting":
		return recodeWith(body, DecodeGreeting, func(m Greeting) []byte { return AppendGreeting(nil, m) })
	case "request":
		return recodeWith(body, DecodeRequest, func(m Request) []byte { return AppendRequest(nil, id, m) })
	default:
		return recodeWith(body, DecodeResponse, func(m Response) []byte { return AppendResponse(nil, id, m) })
	}
}

func recodeWith[T any](body []byte, decode func([]byte) (T, error), encode func(T) []byte) (any, []byte, error) {
	message, err := decode(body)
	if err != nil {
		return nil, nil, err
	}
	return message, encode(message), nil
}

// hasSuccessor reports whether a later revision of the vector exists. An older one's surplus then stands where a field was added.
func (v vector) hasSuccessor() bool {
	cut := strings.LastIndexByte(v.name, '-') + 1
	_, err := os.Stat(fmt.Sprintf("../../../../protocol/vectors/%s%c.json", v.name[:cut], v.name[cut]+1))
	return err == nil
}

func TestEveryVectorDecodesToItsReadableFormAndEncodesToItsBytes(t *testing.T) {
	for _, v := range loadVectors(t) {
		message, frame, err := recode(v.Message, v.plain[HeaderBytes:])
		if err != nil {
			t.Errorf("%s: %v", v.name, err)
			continue
		}
		delete(v.Frame, "request_id")
		if difference := compare(v.Frame, reflect.ValueOf(message)); difference != "" {
			t.Errorf("%s: %s", v.name, difference)
		}
		if again, _, err := recode(v.Message, frame[HeaderBytes:]); err != nil || !reflect.DeepEqual(normal(again), normal(message)) {
			t.Errorf("%s changes when it is encoded: %v", v.name, err)
		}
		if v.hasSuccessor() {
			continue
		}
		if !bytes.Equal(frame, v.plain) {
			t.Errorf("%s is encoded as %x", v.name, frame)
		}
		if later, _, err := recode(v.Message, v.surplus[HeaderBytes:]); err != nil || !reflect.DeepEqual(later, message) {
			t.Errorf("%s decodes differently with a surplus: %v", v.name, err)
		}
	}
}

// normal hides the difference between absent and empty bytes.
func normal(message any) string {
	text, _ := json.Marshal(message)
	return strings.ReplaceAll(string(text), `""`, "null")
}

// compare returns how a decoded value differs from the readable form of a vector, or "".
func compare(want any, got reflect.Value) string {
	if strings.HasPrefix(got.Type().Name(), "Optional[") {
		if !got.Field(1).Bool() {
			return differs(want, nil)
		}
		got = got.Field(0)
	}
	switch want := want.(type) {
	case nil:
		return differs(true, got.IsZero())
	case map[string]any:
		return compareFields(want, got)
	case []any:
		if got.Kind() != reflect.Slice || got.Len() != len(want) {
			return differs(want, got)
		}
		for index, element := range want {
			if difference := compare(element, got.Index(index)); difference != "" {
				return fmt.Sprintf("%d: %s", index, difference)
			}
		}
		return ""
	case string:
		kind, text, _ := strings.Cut(want, ":")
		if kind == "uint" {
			return differs(text, got.Uint())
		}
		if kind != "hex" {
			text = hex.EncodeToString([]byte(text))
		}
		if node, ok := reflect.TypeAssert[NodeID](got); ok {
			return differs(text, node)
		}
		return differs(text, fmt.Sprintf("%x", got.Interface()))
	}
	return differs(want, got)
}

func compareFields(want map[string]any, got reflect.Value) (difference string) {
	tag := got
	if method := got.MethodByName("Tag"); method.IsValid() {
		tag = method.Call(nil)[0]
	}
	for got.Kind() == reflect.Interface || got.Kind() == reflect.Pointer {
		got = got.Elem()
	}
	for name, value := range want {
		field := tag
		if name != "tag" && got.Kind() == reflect.Struct {
			field = got.FieldByNameFunc(func(goName string) bool { return strings.EqualFold(goName, strings.ReplaceAll(name, "_", "")) })
		}
		if !field.IsValid() {
			return "there is no field " + name
		}
		if difference := compare(value, field); difference != "" {
			return name + ": " + difference
		}
	}
	return ""
}

func differs(want, got any) string {
	if fmt.Sprint(want) == fmt.Sprint(got) {
		return ""
	}
	return fmt.Sprintf("got %v, want %v", got, want)
}
