// Package discovery finds the cluster as kv does: from KVORUM_ENDPOINTS, then the config file, then the ports of kv dev.
//
// Only the first source with endpoints is used. Mixing sources would let a forgotten config file send a test's writes to production.
// The config file always supplies the certificates. Its cluster name and token apply only to nodes that it lists, or that its own
// authority verifies.
package discovery

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"

	"kvorum.internal/kvorum.git/client/go/internal/textfile"
	"kvorum.internal/kvorum.git/client/go/internal/transport"
	"kvorum.internal/kvorum.git/client/go/internal/wire"
)

const (
	endpointsVariable = "KVORUM_ENDPOINTS"
	tokenVariable     = "KVORUM_TOKEN"
	devOrigin         = "the ports of kv dev"
)

var tokenPattern = regexp.MustCompile(`^kvorum_[0-9a-f]{16}_[0-9a-f]{64}$`)

// Settings say where the cluster is, and how the client proves its rights.
type Settings struct {
	Endpoints []transport.Endpoint
	// Origin is the source of the endpoints, for error messages.
	Origin   string
	Identity transport.IdentityFiles
	Token    string
	Cluster  string
	Grown    Grown
}

// Grown is what kv remembers of a cluster that has changed its first layout. It is empty for any other.
type Grown struct {
	// Configured are the config file's endpoints, which may name former members.
	Configured []transport.Endpoint
	File       string
	Members    []wire.NodeID
}

// Complete fills in what the given settings lack. An empty path means the usual config file, which need not exist.
// If endpoints are given, neither the environment nor the usual file is read.
func Complete(given Settings, path string) (found Settings, err error) {
	if given.Token, err = parseToken(given.Token); err != nil {
		return found, fmt.Errorf("Config.Token: %w", err)
	}
	if len(given.Endpoints) > 0 && path == "" {
		return given, nil
	}
	file, err := readConfigFile(path)
	if err != nil {
		return found, err
	}
	found = given
	found.Identity = file.completeIdentity(given.Identity)
	if len(found.Endpoints) == 0 {
		if found.Endpoints, found.Origin, err = findEndpoints(file); err != nil {
			return found, err
		}
	}
	if found.Origin != devOrigin {
		found.Grown = file.grown
	}
	completed, anyNode := file.withNodeIDs(found.Endpoints)
	found.Endpoints = slices.Concat(completed, anyNode)
	if found.Token == "" && len(given.Endpoints) == 0 {
		if found.Token, err = parseToken(os.Getenv(tokenVariable)); err != nil {
			return found, fmt.Errorf("%s: %w", tokenVariable, err)
		}
	}
	// Another authority than the file's may verify the nodes of another cluster.
	hasOtherCA := path == "" && given.Identity.CA != ""
	if path != "" || file.covers(completed, hasOtherCA) {
		found.Cluster = cmp.Or(found.Cluster, file.cluster)
		if found.Token == "" && file.tokenFile != "" {
			found.Token, err = file.readToken()
			if hasOtherCA {
				// Without its id, a node is not one that the file lists.
				found.Endpoints = completed
			}
		}
	}
	if found.Token != "" && found.Origin == devOrigin {
		// Any program might listen on a guessed port.
		return found, errors.New("an access token needs an explicit endpoint: set Config.Endpoints or " + endpointsVariable)
	}
	return found, err
}

func findEndpoints(file *configFile) (endpoints []transport.Endpoint, origin string, err error) {
	if endpoints, err = transport.ParseEndpoints(os.Getenv(endpointsVariable)); err != nil {
		return nil, "", fmt.Errorf("%s: %w", endpointsVariable, err)
	}
	if len(endpoints) > 0 {
		return endpoints, endpointsVariable, nil
	}
	if textfile.Bare(os.Getenv(endpointsVariable)) != "" {
		// This is what "$A,$B" gives if both are unset. It must not lead to another cluster.
		return nil, "", errors.New(endpointsVariable + " has only separators: give HOST:PORT, or unset it")
	}
	if file.unreadable != nil {
		return nil, "", file.unreadable
	}
	if len(file.endpoints) > 0 {
		return slices.Concat(file.endpoints, file.members), file.path, nil
	}
	for port := uint16(7401); port < 7501; port += 10 {
		endpoints = append(endpoints, transport.Endpoint{Host: "127.0.0.1", Port: port})
	}
	return endpoints, devOrigin, nil
}

// parseToken accepts an empty text. Its error omits the text, which may be a secret.
func parseToken(text string) (string, error) {
	token := textfile.Bare(text)
	if token != "" && !tokenPattern.MatchString(token) {
		return "", errors.New("not an access token as kv auth create prints it: kvorum_, 16 hex digits, _, 64 hex digits")
	}
	return token, nil
}
