package main

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
)

// A printer collects the source of one file.
type printer struct {
	bytes.Buffer
	schema *schema
}

func (p *printer) line(format string, arguments ...any) { fmt.Fprintf(p, format+"\n", arguments...) }

func (p *printer) definition(name string) {
	switch found := p.schema.definitions[name]; {
	case found.isEnum():
		p.enum(name, found)
	case len(found.Variants) > 0:
		p.choice(name, found)
	case !p.schema.isInlined(name):
		p.line("\n// %s is a struct of the protocol.", name)
		p.structure(name, found.Fields)
		if p.schema.inField[name] {
			p.line("\nfunc append%s(b []byte, m %[1]s) []byte { return m.encode(appendArray(b, %d)) }", name, len(found.Fields))
			p.line("\nfunc read%s(r *reader) (m %[1]s) {\nm.decode(r, r.array())\nreturn m\n}", name)
		}
	}
}

func (p *printer) structure(name string, fields []field) {
	p.line("type %s struct {", name)
	for _, f := range fields {
		p.line("%s %s", f.goName(), p.schema.codec(f.Type).goType)
	}
	p.line("}\n\nfunc (m *%s) encode(b []byte) []byte {", name)
	for _, f := range fields {
		p.line("b = %s", strings.ReplaceAll(p.schema.codec(f.Type).write, "VALUE", "m."+f.goName()))
	}
	p.line("return b\n}\n\nfunc (m *%s) decode(r *reader, count int) {", name)
	required := slices.IndexFunc(fields, func(f field) bool { return f.Default != nil })
	if required < 0 {
		required = len(fields)
	}
	p.line("r.require(count, %d)", required)
	for index, f := range fields {
		assignment := fmt.Sprintf("m.%s = %s", f.goName(), p.schema.codec(f.Type).read)
		switch {
		case index < required:
			p.line("%s", assignment)
		case f.goDefault() == "":
			p.line("if count > %d {\n%s\n}", index, assignment)
		default:
			p.line("if m.%s = %s; count > %d {\n%s\n}", f.goName(), f.goDefault(), index, assignment)
		}
	}
	p.line("r.skip(count - %d)\n}", len(fields))
}

func (p *printer) tags(choice, tagType string, variants []variant) {
	p.line("type %s uint16\n\n// The tags of %s.\nconst (", tagType, choice)
	for _, v := range variants {
		p.line("%s%s %s = %d", choice, v.Name, tagType, v.Tag)
	}
	p.line(")")
}

// enum prints a choice without fields. It accepts unknown tags even if it is not open: a bucket with a new merge rule must not make the
// list of all buckets unreadable.
func (p *printer) enum(name string, choice *definition) {
	p.line("\n// %s is a choice without fields.", name)
	p.tags(name, name, choice.Variants)
	p.line("\nfunc append%s(b []byte, m %[1]s) []byte { return appendU16(appendArray(b, 1), uint16(m)) }", name)
	p.line("\nfunc read%s(r *reader) %[1]s {\ntag, count := r.choice()\nr.skip(count)\nreturn %[1]s(tag)\n}", name)
}

func (p *printer) choice(name string, choice *definition) {
	p.line("\n// %s is a choice of the protocol.\ntype %[1]s interface {\nTag() %[1]sTag\nvariant\n}", name)
	p.line("\n// %sTag identifies a variant of %[1]s, and stands for one without fields.", name)
	p.tags(name, name+"Tag", choice.Variants)
	p.line("\nfunc (t %sTag) Tag() %[1]sTag { return t }", name)
	p.line("func (%sTag) fieldCount() int { return 0 }", name)
	p.line("func (%sTag) encode(b []byte) []byte { return b }", name)
	if p.schema.inField[name] {
		p.line("\nfunc append%s(b []byte, m %[1]s) []byte { return appendVariant(b, uint16(m.Tag()), m) }", name)
		p.line("\nfunc read%s(r *reader) %[1]s {\ntag, count := r.choice()\nreturn decode%[1]s(r, tag, count)\n}", name)
	}
	p.choiceDecoder(name, choice)
	for _, v := range choice.Variants {
		if v.hasFields() {
			p.variant(name, v)
		}
	}
}

func (p *printer) choiceDecoder(name string, choice *definition) {
	p.line("\nfunc decode%s(r *reader, tag uint16, count int) %[1]s {\nswitch %[1]sTag(tag) {", name)
	var bare []string
	for _, v := range choice.Variants {
		if v.hasFields() {
			p.line("case %s%s:\nreturn readVariant(r, new(%[2]s%[1]s), count)", name, v.Name)
		} else {
			bare = append(bare, name+v.Name)
		}
	}
	if !choice.Open {
		if len(bare) > 0 {
			p.line("case %s:", strings.Join(bare, ", "))
		}
		p.line("default:\nr.fail(\"%s has the unknown tag %%d\", tag)", name)
	}
	p.line("}\nr.skip(count)\nreturn %sTag(tag)\n}", name)
}

func (p *printer) variant(choice string, v variant) {
	name, fields := v.Name+choice, v.Fields
	if v.Struct != "" {
		fields = p.schema.definitions[v.Struct].Fields
	}
	p.line("\n// %s is the variant %s of %s.", name, v.Name, choice)
	if v.Struct == "" || p.schema.isInlined(v.Struct) {
		p.structure(name, fields)
	} else {
		p.line("type %s %s", name, v.Struct)
		p.line("\nfunc (m *%s) encode(b []byte) []byte { return (*%s)(m).encode(b) }", name, v.Struct)
		p.line("func (m *%s) decode(r *reader, count int) { (*%s)(m).decode(r, count) }", name, v.Struct)
	}
	p.line("\nfunc (*%s) Tag() %sTag { return %[2]s%s }", name, choice, v.Name)
	p.line("func (*%s) fieldCount() int { return %d }", name, len(fields))
}
