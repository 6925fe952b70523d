// Command verify_proofs verifies vmpool's inclusion proofs with the libraries of the Go checksum
// database. It prints "ok" or "invalid" for each file, and exits with 1 if any is invalid.
//
// Usage: verify_proofs VERIFIER_KEY FILE...
package main

import (
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"

	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

// decode accepts only canonical base64. The libraries ignore the unused bits of the last digit.
func decode(text string) ([]byte, error) {
	return base64.StdEncoding.Strict().DecodeString(text)
}

func parseHash(text string) (tlog.Hash, error) {
	if _, err := decode(text); err != nil {
		return tlog.Hash{}, err
	}
	return tlog.ParseHash(text)
}

// openNote returns the tree size and the root hash in a signed note.
func openNote(signed string, verifier note.Verifier) (int64, tlog.Hash, error) {
	opened, err := note.Open([]byte(signed), note.VerifierList(verifier))
	if err != nil {
		return 0, tlog.Hash{}, err
	}
	if _, err := decode(opened.Sigs[0].Base64); err != nil {
		return 0, tlog.Hash{}, err
	}
	lines := strings.Split(opened.Text, "\n")
	if len(lines) < 4 || !strings.HasPrefix(lines[0]+"/", verifier.Name()+"/") {
		return 0, tlog.Hash{}, errors.New("not a checkpoint of this pool")
	}
	size, err := strconv.ParseInt(lines[1], 10, 64)
	if err != nil {
		return 0, tlog.Hash{}, err
	}
	root, err := parseHash(lines[2])
	return size, root, err
}

func verify(path string, verifier note.Verifier) error {
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	proof, signed, _ := strings.Cut(string(data), "\n\n")
	lines := strings.Split(proof, "\n")
	if len(lines) < 3 || lines[0] != "c2sp.org/tlog-proof@v1" ||
		!strings.HasPrefix(lines[1], "extra ") || !strings.HasPrefix(lines[2], "index ") {
		return errors.New("not a proof")
	}
	leaf, err := decode(strings.TrimPrefix(lines[1], "extra "))
	if err != nil {
		return err
	}
	index, err := strconv.ParseInt(strings.TrimPrefix(lines[2], "index "), 10, 64)
	if err != nil {
		return err
	}
	hashes := make(tlog.RecordProof, len(lines)-3)
	for i := range hashes {
		if hashes[i], err = parseHash(lines[3+i]); err != nil {
			return err
		}
	}
	size, root, err := openNote(signed, verifier)
	if err != nil {
		return err
	}
	return tlog.CheckRecord(hashes, size, root, index, tlog.RecordHash(leaf))
}

func main() {
	verifier, err := note.NewVerifier(os.Args[1])
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	status := 0
	for _, path := range os.Args[2:] {
		if err := verify(path, verifier); err != nil {
			fmt.Printf("invalid %s: %q\n", path, err)
			status = 1
		} else {
			fmt.Println("ok", path)
		}
	}
	os.Exit(status)
}
