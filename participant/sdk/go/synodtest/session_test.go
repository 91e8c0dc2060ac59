package synodtest

import (
	"cmp"
	"encoding/json"
	"os"
	"strings"
	"testing"
)

// participant/sdk/vectors/README.md describes the exchanges.
func TestTestModeRepliesAsTheAgentDoes(t *testing.T) {
	var vectors struct {
		Scopes map[string][]struct {
			Send, Receive fields
			Callee        bool
		}
	}
	text, err := os.ReadFile("../../vectors/sessions.json")
	if err := cmp.Or(err, json.Unmarshal(text, &vectors)); err != nil {
		t.Fatal(err)
	}
	for name, exchanges := range vectors.Scopes {
		memory, latest := newAgent(), fields{}
		own, callees := memory.Connect(nil), memory.Connect(nil)
		for _, exchange := range exchanges {
			for field, value := range exchange.Send {
				if text, _ := value.(string); strings.HasPrefix(text, "$") {
					exchange.Send[field] = latest[text[1:]]
				} else if text == "join" {
					exchange.Send[field] = "begin"
				}
			}
			conn := own
			if exchange.Callee {
				conn = callees
			}
			var reply fields
			if err := cmp.Or(json.NewEncoder(conn).Encode(exchange.Send), json.NewDecoder(conn).Decode(&reply)); err != nil {
				t.Fatal(err)
			}
			for field, expected := range exchange.Receive {
				if isAny := expected == "*" && reply[field] != nil; !isAny && reply[field] != expected {
					t.Errorf("%s: %v got %v", name, exchange.Send, reply)
				}
			}
			for field, value := range reply {
				latest[field] = value
			}
		}
	}
}
