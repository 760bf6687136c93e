// Builds an adapter together with your solution, and changes none of your files.
//
// Run one of these in the root of your repository. Any further arguments go to `go build`.
//
//	go run ./_raftcheck/build raft    # writes bin/raftnode, for project 2A
//	go run ./_raftcheck/build store   # writes bin/storenode, for projects 2B and 2C
//
// The compiler sees your files through an overlay, in which they import our stand-ins for math/rand and
// badger, and in which package raftstore has one more file. Your go.mod decides all other imports.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
)

const (
	folder  = "_raftcheck"
	ownPath = "github.com/pingcap-incubator/tinykv/" + folder
)

var standIns = map[string]string{
	"math/rand":                          ownPath + "/rand",
	"github.com/Connor1996/badger":       ownPath + "/badger",
	"github.com/Connor1996/badger/table": ownPath + "/badger/table",
	"github.com/Connor1996/badger/y":     ownPath + "/badger/y",
}

func main() {
	if err := build(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "can't build the adapter:", err)
		os.Exit(1)
	}
}

func build(arguments []string) error {
	if len(arguments) == 0 || arguments[0] != "raft" && arguments[0] != "store" {
		return errors.New("the first argument must be raft (project 2A) or store (projects 2B and 2C)")
	}
	adapter := arguments[0]
	if _, err := os.Stat(filepath.Join(folder, adapter)); err != nil {
		return fmt.Errorf("run this in the root of your repository: %w", err)
	}

	// After a failed build, raftcheck must not test the previous one.
	program := filepath.Join("bin", adapter+"node")
	if err := os.Remove(program); err != nil && !os.IsNotExist(err) {
		return err
	}

	// Ctrl-C only ends the compiler, so the copies are still removed.
	signal.Notify(make(chan os.Signal, 1), os.Interrupt)
	copies, err := os.MkdirTemp("", "raftcheck-build-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(copies)

	overlayFile, err := writeOverlay(copies)
	if err != nil {
		return err
	}

	words := append([]string{"build", "-overlay", overlayFile, "-o", program}, arguments[1:]...)
	compiler := exec.Command("go", append(words, "./"+folder+"/"+adapter)...)
	compiler.Stdout, compiler.Stderr = os.Stdout, os.Stderr
	return compiler.Run()
}

// overlay is the file for `go build -overlay`. It maps each path to the copy that takes its place.
type overlay struct {
	Replace map[string]string
	copies  string
}

// writeOverlay fills a folder with changed copies, and returns the path of their list.
func writeOverlay(copies string) (string, error) {
	o := overlay{Replace: map[string]string{}, copies: copies}
	if err := filepath.WalkDir(".", o.visit); err != nil {
		return "", err
	}

	bridge := filepath.Join(folder, "bridge", "bridge.go")
	source, err := os.ReadFile(bridge)
	if err != nil {
		return "", err
	}
	if err := o.add(filepath.Join("kv", "raftstore", "raftcheck_bridge.go"), bridge, source); err != nil {
		return "", err
	}

	list, err := json.Marshal(o)
	if err != nil {
		return "", err
	}
	path := filepath.Join(copies, "overlay.json")
	return path, os.WriteFile(path, list, 0o600)
}

// visit adds a file of the solution, if it needs a stand-in.
func (o overlay) visit(path string, entry fs.DirEntry, err error) error {
	// The compiler will report an unreadable folder, if it needs that one.
	if err != nil || path == "." {
		return nil
	}

	name := entry.Name()
	isIgnored := strings.HasPrefix(name, ".") || strings.HasPrefix(name, "_") || name == "vendor"
	if entry.IsDir() && isIgnored {
		return filepath.SkipDir
	} else if entry.IsDir() || isIgnored || !strings.HasSuffix(name, ".go") {
		return nil
	}

	source, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if changed := withStandIns(source); !bytes.Equal(changed, source) {
		return o.add(path, path, changed)
	}
	return nil
}

// add makes the compiler read source at path. Errors, panics and debuggers name the original instead.
func (o overlay) add(path, original string, source []byte) error {
	absolute, err := filepath.Abs(original)
	if err != nil {
		return err
	}

	// A byte order mark is only allowed at the very start.
	text := fmt.Sprintf("//line %s:1:1\n%s", absolute, bytes.TrimPrefix(source, []byte("\uFEFF")))
	o.Replace[path] = filepath.Join(o.copies, fmt.Sprint(len(o.Replace), ".go"))
	return os.WriteFile(o.Replace[path], []byte(text), 0o600)
}

// withStandIns returns a Go file with its imports replaced. Each line keeps its number.
func withStandIns(source []byte) []byte {
	positions := token.NewFileSet()
	parsed, err := parser.ParseFile(positions, "", source, parser.ImportsOnly)
	if err != nil {
		// The compiler will report that.
		return source
	}

	var result []byte
	copied := 0
	for _, imported := range parsed.Imports {
		path, _ := strconv.Unquote(imported.Path.Value)
		if standIn, exists := standIns[path]; exists {
			start := positions.Position(imported.Path.Pos()).Offset
			result = append(result, source[copied:start]...)
			result = strconv.AppendQuote(result, standIn)
			copied = start + len(imported.Path.Value)
		}
	}
	return append(result, source[copied:]...)
}
