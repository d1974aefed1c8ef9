// Generate writes the message types and codecs of the package wire.
//
// Usage: generate MESSAGES.json FOLDER
package main

import (
	"fmt"
	"go/format"
	"log"
	"os"
	"path/filepath"
)

// roots are the choices from which all other types are reached. A type goes into the file of the first root that uses it.
var roots = []struct{ choice, file string }{
	{"Error", "errors.gen.go"},
	{"Greeting", "greetings.gen.go"},
	{"Request", "requests.gen.go"},
	{"Response", "responses.gen.go"},
}

// used lists the requests and responses of a client for applications.
var used = map[string][]string{
	"Request": {
		"Put", "Get", "Delete", "List", "BatchPut", "BatchGet", "Update", "InSession", "Topology", "BucketCreate", "BucketShow",
		"BucketList", "LocalList", "BeginUpload", "PlacePart", "PutPiece", "SealPart", "FinishUpload", "AbortUpload", "GetRange",
		"DiscardParts", "GetVersions", "EditVersion", "ListDigests", "GetState", "BatchGetState", "RecentKeys",
	},
	"Response": {
		"Error", "Done", "Put", "Get", "List", "BatchPut", "BatchGet", "Update", "Merged", "InSession", "Topology", "Buckets",
		"Placed", "Piece", "Sealed", "Range", "Versions", "Digests", "State", "BatchState", "Recent",
	},
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: generate MESSAGES.json FOLDER")
	}
	files, err := generate(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	for name, source := range files {
		if err := os.WriteFile(filepath.Join(os.Args[2], name), source, 0o666); err != nil {
			log.Fatal(err)
		}
	}
}

// generate returns the source of each file by its name.
func generate(path string) (map[string][]byte, error) {
	schema, err := loadSchema(path)
	if err != nil {
		return nil, err
	}
	files := map[string][]byte{}
	for _, root := range roots {
		out := &printer{schema: schema}
		out.line("// Code generated from protocol/messages.json by internal/generate. DO NOT EDIT.\n\npackage wire")
		for _, name := range schema.reached[root.choice] {
			out.definition(name)
		}
		if files[root.file], err = format.Source(out.Bytes()); err != nil {
			return nil, fmt.Errorf("%s: %w", root.file, err)
		}
	}
	return files, nil
}
