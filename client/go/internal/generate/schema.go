package main

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"fmt"
	"os"
	"slices"
	"strings"
)

// A definition is a struct if it has fields, and a choice if it has variants.
type definition struct {
	Fields   []field   `json:"fields"`
	Variants []variant `json:"variants"`
	Open     bool      `json:"open"`
}

type variant struct {
	Tag    int     `json:"tag"`
	Name   string  `json:"name"`
	Struct string  `json:"struct"`
	Fields []field `json:"fields"`
}

type field struct {
	Name    string         `json:"name"`
	Type    string         `json:"type"`
	Default jsontext.Value `json:"default"`
}

func (v variant) hasFields() bool { return v.Struct != "" || len(v.Fields) > 0 }

// isEnum reports whether this is a choice of which no variant has fields.
func (d *definition) isEnum() bool {
	return len(d.Variants) > 0 && !slices.ContainsFunc(d.Variants, variant.hasFields)
}

// A schema is the part of protocol/messages.json that the client uses.
type schema struct {
	definitions map[string]*definition
	// reached has the names of the types that each root adds.
	reached map[string][]string
	// uses counts the fields and variants that refer to a type.
	uses    map[string]int
	inField map[string]bool
}

func loadSchema(path string) (*schema, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	s := &schema{reached: map[string][]string{}, uses: map[string]int{}, inField: map[string]bool{}}
	if err := json.Unmarshal(text, &s.definitions); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	for name, wanted := range used {
		choice := s.definitions[name]
		choice.Variants = slices.DeleteFunc(choice.Variants, func(v variant) bool { return !slices.Contains(wanted, v.Name) })
		if len(choice.Variants) != len(wanted) {
			return nil, fmt.Errorf("%s lacks a variant of %s that the client uses", path, name)
		}
	}
	for _, root := range roots {
		s.visit(root.choice, root.choice)
	}
	return s, nil
}

func (s *schema) visit(root, name string) {
	found := s.definitions[name]
	if s.uses[name]++; found == nil || s.uses[name] > 1 {
		return
	}
	s.reached[root] = append(s.reached[root], name)
	s.visitFields(root, found.Fields)
	for _, v := range found.Variants {
		s.visit(root, v.Struct)
		s.visitFields(root, v.Fields)
	}
}

func (s *schema) visitFields(root string, fields []field) {
	for _, f := range fields {
		name := strings.Trim(f.Type, "[]?")
		s.inField[name] = true
		s.visit(root, name)
	}
}

// isInlined reports whether a struct only holds the fields of one variant, and so needs no type of its own.
func (s *schema) isInlined(name string) bool { return s.uses[name] == 1 && !s.inField[name] }
