package synod

import (
	"encoding/json"
	"os"
	"slices"
	"testing"
)

func TestStatementsAreClassifiedAsInEverySDK(t *testing.T) {
	var shared map[string][]string
	text, err := os.ReadFile("../statements.json")
	if err == nil {
		err = json.Unmarshal(text, &shared)
	}
	if err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(readingCalls, shared["reading_calls"]) || !slices.Equal(readingPrefixes, shared["reading_prefixes"]) {
		t.Error("the functions that only read differ from those in statements.json")
	}
	for list, expected := range map[string]bool{"reads": false, "may_write": true} {
		for _, query := range shared[list] {
			if mayWrite(query) != expected {
				t.Errorf("mayWrite(%q) is not %t", query, expected)
			}
		}
	}
}
