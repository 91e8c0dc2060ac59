package synod

// The agent's addresses. See participant/sdk/addresses.json. A URL parser would misread a token with a slash or a colon.

import (
	"net"
	"net/url"
	"regexp"
	"strconv"
	"strings"
)

const defaultAgent = "unix:///run/synod/agent.sock"

var (
	unixAddress    = regexp.MustCompile(`^(?i:unix)://(/.+)$`)
	networkAddress = regexp.MustCompile(`^(?i:tcp://(.+)@|tls://)(?:\[([^\s\]]+)\]|([^\s/:@]+)):(\d{1,5})/?$`)
	percentEscape  = regexp.MustCompile(`%[0-9A-Fa-f]{2}`)
)

type agentAddress struct {
	scheme string
	// A socket's path, or HOST:PORT.
	target string
	token  string
}

// parseAddresses parses a list. Its error names the setting, and omits the value, which may have a token.
func parseAddresses(list, setting string) ([]agentAddress, error) {
	subject := "the agent's address in " + setting
	if strings.ContainsAny(list, "?#") {
		return nil, misuse(subject + " takes no parameters; for TLS, use tls://HOST:PORT")
	}
	invalid := misuse(subject + " must be unix:///PATH, tcp://TOKEN@HOST:PORT or tls://HOST:PORT")
	var addresses []agentAddress
	for _, text := range strings.Split(list, ",") {
		if text = cleanSetting(text); text == "" {
			continue
		}
		address, isValid := parseAddress(text)
		if !isValid {
			return nil, invalid
		}
		addresses = append(addresses, address)
	}
	if len(addresses) == 0 {
		return nil, invalid
	}
	return addresses, nil
}

func parseAddress(text string) (_ agentAddress, isValid bool) {
	if match := unixAddress.FindStringSubmatch(text); match != nil {
		return agentAddress{scheme: "unix", target: percentDecode(match[1])}, true
	}
	match := networkAddress.FindStringSubmatch(text)
	if match == nil {
		return agentAddress{}, false
	}
	token, host, port := match[1], match[2]+match[3], match[4]
	address := agentAddress{scheme: "tls", target: net.JoinHostPort(host, port)}
	if token != "" {
		address.scheme, address.token = "tcp", percentDecode(token)
	}
	number, err := strconv.ParseUint(port, 10, 16)
	return address, err == nil && number > 0
}

// percentDecode keeps a percent sign that begins no escape.
func percentDecode(text string) string {
	return percentEscape.ReplaceAllStringFunc(text, func(escape string) string {
		// The pattern admits only valid escapes.
		decoded, _ := url.PathUnescape(escape)
		return decoded
	})
}
