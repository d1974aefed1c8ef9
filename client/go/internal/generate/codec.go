package main

import (
	"fmt"
	"strings"
)

// A codec says how a type of the schema is declared, read and written in Go. In write, the word VALUE stands for the value.
type codec struct {
	goType, read, write string
}

// primitives gives the Go type, and the suffix of the functions that read and append it.
var primitives = map[string]struct{ goType, suffix string }{
	"u8":          {"uint8", "U8"},
	"u16":         {"uint16", "U16"},
	"u32":         {"uint32", "U32"},
	"u64":         {"uint64", "U64"},
	"bool":        {"bool", "Bool"},
	"text":        {"string", "Text"},
	"key":         {"string", "Name"},
	"bucket name": {"string", "Name"},
	"bytes":       {"[]byte", "Bytes"},
	"bytes[16]":   {"[16]byte", "Bytes16"},
	"bytes[32]":   {"[32]byte", "Bytes32"},
	"node id":     {"NodeID", "NodeID"},
}

func (s *schema) element(name string) (goType, suffix string) {
	if primitive, ok := primitives[name]; ok {
		return primitive.goType, primitive.suffix
	}
	if s.definitions[name] == nil {
		panic(fmt.Sprintf("the type %q is not supported", name))
	}
	return name, name
}

func (s *schema) codec(schemaType string) codec {
	if name, isOptional := strings.CutSuffix(schemaType, "?"); isOptional {
		goType, suffix := s.element(name)
		switch found := s.definitions[name]; {
		case name == "bytes" || found != nil && len(found.Variants) > 0 && !found.isEnum():
			return codec{goType, "readNilable(r, read" + suffix + ")", "appendNilable(b, VALUE, VALUE != nil, append" + suffix + ")"}
		case found != nil && len(found.Fields) > 0:
			return wrapped("*"+goType, "Pointer", suffix)
		default:
			return wrapped("Optional["+goType+"]", "Optional", suffix)
		}
	}
	if name, isList := strings.CutPrefix(schemaType, "["); isList {
		goType, suffix := s.element(strings.TrimSuffix(name, "]"))
		return wrapped("[]"+goType, "List", suffix)
	}
	goType, suffix := s.element(schemaType)
	return codec{goType, "read" + suffix + "(r)", "append" + suffix + "(b, VALUE)"}
}

func wrapped(goType, wrapper, suffix string) codec {
	return codec{goType, "read" + wrapper + "(r, read" + suffix + ")", "append" + wrapper + "(b, VALUE, append" + suffix + ")"}
}

// goName turns a name such as "expires_at_ms" into "ExpiresAtMs".
func (f field) goName() string {
	var name strings.Builder
	for word := range strings.SplitSeq(f.Name, "_") {
		if word == "id" || word == "ttl" {
			word = strings.ToUpper(word)
		}
		name.WriteString(strings.ToUpper(word[:1]) + word[1:])
	}
	return name.String()
}

// goDefault returns the field's default as a Go literal, or "" if the zero value will do.
func (f field) goDefault() string {
	literal := strings.ReplaceAll(string(f.Default), " ", "")
	switch literal {
	case "", "null", "false", "0", `""`, "[]", "[null,null]":
		return ""
	}
	if literal != "true" && strings.Trim(literal, "0123456789") != "" {
		panic(fmt.Sprintf("the default %s of %s is not supported", literal, f.Name))
	}
	return literal
}
