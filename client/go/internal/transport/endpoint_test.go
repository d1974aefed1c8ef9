package transport

import (
	"strings"
	"testing"

	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const nodeDigits = "AB0000000000000000000000000000ff"

func TestEndpointsAreParsedAsUsersTypeThem(t *testing.T) {
	node := wire.NodeID{0: 0xab, 15: 0xff}
	for text, want := range map[string]Endpoint{
		"db1:7401":                             {Host: "db1", Port: 7401},
		` "db1:7401/" `:                        {Host: "db1", Port: 7401},
		"tls://127.0.0.1:1":                    {Host: "127.0.0.1", Port: 1, Security: TLS},
		"plain://[::1]:1":                      {Host: "::1", Port: 1, Security: Plain},
		nodeDigits + "@db1:7401":               {Host: "db1", Port: 7401, Node: node, Security: TLS},
		"QUIC://" + nodeDigits + "@db1:7401":   {Host: "db1", Port: 7401, Node: node, Security: TLS},
		"plain://" + nodeDigits + "@db1:65535": {Host: "db1", Port: 65535, Node: node, Security: Plain},
	} {
		if got, err := ParseEndpoint(text); err != nil || got != want {
			t.Errorf("%s: %+v, %v", text, got, err)
		}
	}
}

func TestAWrongEndpointIsExplainedWithoutItsSecret(t *testing.T) {
	token := "kvorum_0123456789abcdef_" + strings.Repeat("5ec2e7", 10)
	for text, advice := range map[string]string{
		"db1":                        "a port",
		"db1:0":                      "a port",
		"db1:65536":                  "a port",
		"::1:7401":                   "a port",
		":7401":                      "the host",
		"http://db1:7401":            "the scheme",
		"tls://user:5ec2e7@db1:7401": "node id",
		token + "@db1:7401":          "node id",
		token + ":7401":              "the host",
		token:                        "a port",
	} {
		if _, err := ParseEndpoint(text); err == nil || !strings.Contains(err.Error(), advice) || strings.Contains(err.Error(), "5ec2e7") {
			t.Errorf("%s: %v", text, err)
		}
	}
}
