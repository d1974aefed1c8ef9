// Package textfile reads config files, tokens and certificates, however an editor or a shell has saved them.
//
// Its errors name the file and never show its content, which may be secret.
package textfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

const (
	byteOrderMark = '\ufeff'
	// mostBytes stops a mistaken path, such as a device, from filling the memory.
	mostBytes = 16 << 20
)

var (
	secretPattern = regexp.MustCompile(`(?i)PRIVATE KEY|-----BEGIN|[\r\n]|kvorum_[0-9a-f]{16}`)
	// The shortest key has 64 characters in base64. No key or token begins with a slash there, so an absolute path does not match.
	base64Pattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9+/]{59,}=*$`)
)

// LooksSecret reports whether a text that should be a name seems to hold PEM or an access token, perhaps in base64.
func LooksSecret(text string) bool {
	return secretPattern.MatchString(text) || base64Pattern.MatchString(Bare(text))
}

// Read returns the text of a file in UTF-8, or in UTF-16 with a byte order mark.
func Read(path string) (string, error) {
	file, err := os.Open(path)
	if failed, ok := errors.AsType[*fs.PathError](err); ok && LooksSecret(path) {
		return "", fmt.Errorf("a key, a certificate or a token stands where the name of its file must be: %w", failed.Err)
	} else if err != nil {
		return "", err
	}
	defer file.Close()
	raw, err := io.ReadAll(io.LimitReader(file, mostBytes+1))
	switch {
	case err != nil:
		return "", err
	case len(raw) > mostBytes:
		return "", fmt.Errorf("%s is too large: the limit is 16 MiB", path)
	}
	return decode(path, raw)
}

func decode(path string, raw []byte) (string, error) {
	var order binary.ByteOrder
	switch {
	case utf8.Valid(raw):
		return strings.TrimPrefix(string(raw), string(byteOrderMark)), nil
	case len(raw)%2 == 0 && bytes.HasPrefix(raw, []byte{0xff, 0xfe}):
		order = binary.LittleEndian
	case len(raw)%2 == 0 && bytes.HasPrefix(raw, []byte{0xfe, 0xff}):
		order = binary.BigEndian
	default:
		return "", fmt.Errorf("%s is not text: save it as UTF-8", path)
	}
	// PEM that was appended in UTF-8 would decode to other characters, and pass as a comment.
	if bytes.Contains(raw, []byte("-BEGIN")) {
		return "", fmt.Errorf("%s mixes UTF-16 and UTF-8: save all of it as UTF-8", path)
	}
	return fromUTF16(raw[2:], order), nil
}

func fromUTF16(raw []byte, order binary.ByteOrder) string {
	units := make([]uint16, len(raw)/2)
	for index := range units {
		units[index] = order.Uint16(raw[2*index:])
	}
	return string(utf16.Decode(units))
}

// ReadPEM reads a PEM file, and replaces the escapes of line breaks that it has if it is on one line.
func ReadPEM(path string) (string, error) {
	text, err := Read(path)
	return strings.NewReplacer(`\r`, "", `\n`, "\n").Replace(text), err
}

// TidyPEM prepares a text for the PEM decoder. It may be indented, quoted, or have spaces in place of line breaks.
func TidyPEM(text string) []byte {
	const mark = "-----"
	var tidy bytes.Buffer
	for part := range strings.SplitSeq(text, mark) {
		if strings.HasPrefix(part, "BEGIN ") || strings.HasPrefix(part, "END ") {
			tidy.WriteString(mark + part + mark + "\n")
			continue
		}
		for line := range strings.FieldsSeq(part) {
			tidy.WriteString(line + "\n")
		}
	}
	return tidy.Bytes()
}

// IsBlank reports whether a character is white space or a byte order mark.
func IsBlank(character rune) bool { return unicode.IsSpace(character) || character == byteOrderMark }

// Bare removes the blanks and one pair of quotes around a text.
func Bare(text string) string {
	text = strings.TrimFunc(text, IsBlank)
	if last := len(text) - 1; last > 0 && text[0] == text[last] && (text[0] == '"' || text[0] == '\'') {
		return strings.TrimFunc(text[1:last], IsBlank)
	}
	return text
}
