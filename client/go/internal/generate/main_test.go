package main

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
)

func TestTheCodecsAreUpToDate(t *testing.T) {
	files, err := generate("../../../../protocol/messages.json")
	if err != nil {
		t.Fatal(err)
	}
	for name, source := range files {
		if saved, err := os.ReadFile(filepath.Join("../wire", name)); err != nil || !bytes.Equal(saved, source) {
			t.Errorf("internal/wire/%s is out of date: run go generate ./... (%v)", name, err)
		}
	}
}
