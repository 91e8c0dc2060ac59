package synod

import (
	"encoding/json"
	"errors"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
)

func TestAddressesAreReadAsInEveryOtherSDK(t *testing.T) {
	var shared struct {
		Accepted map[string][]string
		Rejected map[string]string
	}
	text, err := os.ReadFile("../addresses.json")
	if err := errors.Join(err, json.Unmarshal(text, &shared)); err != nil {
		t.Fatal(err)
	}
	for list, expected := range shared.Accepted {
		addresses, err := parseAddresses(list, "SYNOD_AGENT")
		var found []string
		for _, address := range addresses {
			if host, port, err := net.SplitHostPort(address.target); err == nil {
				address.target = host + " " + port
			}
			found = append(found, strings.TrimSpace(address.scheme+" "+address.target+" "+address.token))
		}
		if !slices.Equal(found, expected) {
			t.Errorf("%q: got %q, %v; want %q", list, found, err, expected)
		}
	}
	for list, problem := range shared.Rejected {
		_, err := parseAddresses(list, "SYNOD_AGENT")
		isNamed := errors.Is(err, ErrUsage) && strings.Contains(err.Error(), "SYNOD_AGENT "+problem)
		if !isNamed || strings.Contains(err.Error(), "secret") {
			t.Errorf("%q: got %v", list, err)
		}
	}
}

func TestFirstVariableOfAnEnvFileFromWindowsIsRead(t *testing.T) {
	t.Setenv("SYNOD_AGENT", "")
	t.Setenv("\ufeffSYNOD_AGENT", "tls://agent:7404\r")
	if found := newClient(Config{}).config.Agent; found != "tls://agent:7404" {
		t.Errorf("got %q", found)
	}
}
