package discovery

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/pelletier/go-toml/v2"

	"kvorum.internal/kvorum.git/client/go/internal/textfile"
	"kvorum.internal/kvorum.git/client/go/internal/transport"
)

// A configFile is the client's config.toml. The zero value stands for a missing one.
type configFile struct {
	path      string
	endpoints []transport.Endpoint
	// members are the other endpoints that kv has remembered for this file.
	members   []transport.Endpoint
	grown     Grown
	identity  transport.IdentityFiles
	tokenFile string
	cluster   string
	// unreadable is set if the usual file may exist, but cannot be reached.
	unreadable error
}

// usualPath returns where kv keeps its settings. Relative paths in these variables do not count.
func usualPath() string {
	if folder := os.Getenv("XDG_CONFIG_HOME"); filepath.IsAbs(folder) {
		return folder + string(filepath.Separator) + filepath.Join("kvorum", "config.toml")
	}
	if home, err := os.UserHomeDir(); err == nil && filepath.IsAbs(home) {
		return home + filepath.FromSlash("/.config/kvorum/config.toml")
	}
	return ""
}

func readConfigFile(named string) (*configFile, error) {
	file := &configFile{path: cmp.Or(named, usualPath())}
	if found, err := os.Stat(file.path); named == "" && (err != nil || found.IsDir()) {
		if err := checkAbsent(file.path); err != nil {
			return &configFile{unreadable: fmt.Errorf("%w: fix that, or set Config.Endpoints or %s", err, endpointsVariable)}, nil
		}
		return &configFile{}, nil
	}
	text, err := textfile.Read(file.path)
	if err != nil {
		return nil, err
	}
	if err := file.parse(text); err != nil {
		return nil, fmt.Errorf("%s: %w", file.path, err)
	}
	file.readMembers()
	return file, nil
}

// checkAbsent fails unless it is certain that nothing is at the path. A dangling link may lead to a volume that is not mounted.
func checkAbsent(path string) error {
	for nearest := path; nearest != ""; nearest = parent(nearest) {
		_, err := os.Lstat(nearest)
		if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) {
			continue
		} else if err != nil {
			return err
		}
		if _, err := os.Stat(nearest); err != nil {
			return fmt.Errorf("the link %s leads nowhere: %w", nearest, errors.Unwrap(err))
		}
		if nearest == path {
			return fmt.Errorf("%s is not a file", path)
		}
		break
	}
	return nil
}

// parent removes the last name from a path. Unlike filepath.Dir it does not clean the path, which would skip a link before "..".
func parent(path string) string {
	folder, _ := filepath.Split(path)
	if folder == path {
		return ""
	}
	return strings.TrimRight(filepath.FromSlash(folder), string(filepath.Separator))
}

const knownSettings = "the settings are endpoints (a list of texts), and the texts cluster, ca, certificate, key, revoked and token_file"

// parse decodes into a map, because the library would match the fields of a struct without regard to case.
func (f *configFile) parse(text string) error {
	var settings map[string]any
	if err := toml.Unmarshal([]byte(text), &settings); err != nil {
		// The parser's message may quote a secret.
		if invalid, ok := errors.AsType[*toml.DecodeError](err); ok {
			line, _ := invalid.Position()
			return fmt.Errorf("line %d is not valid TOML: %s", line, knownSettings)
		}
		return errors.New("it is not valid TOML: " + knownSettings)
	}
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		if name == "endpoints" {
			continue
		}
		if err := f.setText(name, settings[name]); err != nil {
			return err
		}
	}
	return f.setEndpoints(settings["endpoints"])
}

func (f *configFile) setText(name string, value any) error {
	field := map[string]*string{
		"cluster":     &f.cluster,
		"ca":          &f.identity.CA,
		"certificate": &f.identity.Certificate,
		"key":         &f.identity.Key,
		"revoked":     &f.identity.Revoked,
		"token_file":  &f.tokenFile,
	}[name]
	switch text, _ := value.(string); {
	case field == nil && textfile.LooksSecret(name):
		return errors.New("a secret stands in place of a setting's name: " + knownSettings)
	case field == nil:
		return fmt.Errorf("the setting %.40q is unknown: %s", name, knownSettings)
	case text == "":
		// An empty text would turn a check off in silence.
		return fmt.Errorf("%s must be a text that is not empty", name)
	case name == "cluster":
		*field = text
	case textfile.LooksSecret(text):
		return fmt.Errorf("%s must name a file, and not be its content", name)
	default:
		*field = f.resolve(text)
	}
	return nil
}

func (f *configFile) setEndpoints(value any) error {
	errNoList := errors.New(`it needs endpoints as a list of texts, as in endpoints = ["db1:7401"]`)
	list, ok := value.([]any)
	if !ok {
		return errNoList
	}
	for _, element := range list {
		text, ok := element.(string)
		if !ok {
			return errNoList
		}
		endpoint, err := transport.ParseEndpoint(text)
		if err != nil {
			return err
		}
		f.endpoints = append(f.endpoints, endpoint)
	}
	return nil
}

// resolve does not clean the path: after a symbolic link, only the system knows where ".." leads.
func (f *configFile) resolve(path string) string {
	if filepath.IsAbs(path) {
		return path
	}
	folder, _ := filepath.Split(f.path)
	return folder + path
}

// completeIdentity adds the files that are not given. A certificate and its key count as one.
func (f *configFile) completeIdentity(given transport.IdentityFiles) transport.IdentityFiles {
	given.CA, given.Revoked = cmp.Or(given.CA, f.identity.CA), cmp.Or(given.Revoked, f.identity.Revoked)
	if given.Certificate == "" && given.Key == "" {
		given.Certificate, given.Key = f.identity.Certificate, f.identity.Key
	}
	return given
}

// withNodeIDs gives each bare endpoint the node id that the file lists for its address.
// Another member may have taken over such an address, so anyNode has these endpoints again, without the id and for TLS only.
func (f *configFile) withNodeIDs(endpoints []transport.Endpoint) (completed, anyNode []transport.Endpoint) {
	completed = slices.Clone(endpoints)
	for index, endpoint := range endpoints {
		same := slices.IndexFunc(f.endpoints, func(listed transport.Endpoint) bool { return listed.Address() == endpoint.Address() })
		if same < 0 || endpoint.Security != transport.Either {
			continue
		}
		if completed[index] = f.endpoints[same]; completed[index].NamesNode() {
			endpoint.Security = transport.TLS
			anyNode = append(anyNode, endpoint)
		}
	}
	return completed, anyNode
}

// covers reports whether the file's token and cluster name apply to all endpoints: it lists each, or its authority verifies the node.
func (f *configFile) covers(endpoints []transport.Endpoint, hasOtherCA bool) bool {
	for _, endpoint := range endpoints {
		needsTLS := endpoint.Security == transport.TLS || f.identity.CA != "" && !endpoint.IsLoopback()
		isVerified := needsTLS && !hasOtherCA
		if !isVerified && !slices.Contains(f.endpoints, endpoint) && !slices.Contains(f.members, endpoint) {
			return false
		}
	}
	return true
}

// readMembers reads what kv has saved for this file, unless its endpoints have changed since.
func (f *configFile) readMembers() {
	path, err := filepath.EvalSymlinks(f.path)
	if err != nil || f.identity.CA == "" {
		return
	}
	path += ".members"
	var saved struct {
		Configured, Members []string
		HasLaterLayout      bool `toml:"has_later_layout"`
	}
	if text, err := textfile.Read(path); err != nil || toml.Unmarshal([]byte(text), &saved) != nil {
		return
	}
	configured, _ := transport.ParseEndpoints(strings.Join(saved.Configured, ","))
	if !slices.Equal(configured, f.endpoints) {
		return
	}
	members, _ := transport.ParseEndpoints(strings.Join(saved.Members, ","))
	for _, member := range members {
		if member.Security != transport.TLS || !member.NamesNode() {
			continue
		}
		if !slices.Contains(configured, member) {
			f.members = append(f.members, member)
		}
		if saved.HasLaterLayout {
			f.grown = Grown{File: path, Members: append(f.grown.Members, member.Node), Configured: configured}
		}
	}
}

func (f *configFile) readToken() (string, error) {
	text, err := textfile.Read(f.tokenFile)
	if err != nil {
		return "", fmt.Errorf("the token_file of %s: %w", f.path, err)
	}
	token, err := parseToken(text)
	if err == nil && token == "" {
		err = errors.New("it is empty, but must hold an access token")
	}
	if err != nil {
		return "", fmt.Errorf("%s: %w", f.tokenFile, err)
	}
	return token, nil
}
