package tests

import (
	"bufio"
	"encoding/json"
	"io"
	"net"
	"os"
	"path/filepath"

	"synod-tests/internal"
	"synod.example/synod"
)

type message = map[string]any

// replyFilter takes a request and the agent's reply, and returns what the SDK gets instead. With nil, the SDK is disconnected.
type replyFilter func(request, reply message) []message

// proxiedClient returns a client that reaches the agent through a filter.
func (f fixture) proxiedClient(filter replyFilter) *synod.Client {
	client := synod.New(synod.Config{Agent: f.startProxy(filter)})
	f.Cleanup(client.Close)
	return client
}

// startProxy returns an address that leads to the agent through a filter.
func (f fixture) startProxy(filter replyFilter) string {
	// The path of the test's own directory can be too long for a socket.
	directory := internal.Must(os.MkdirTemp(filepath.Dir(agentSocket), ""))
	listener := internal.Must(net.Listen("unix", filepath.Join(directory, "proxy.sock")))
	f.Cleanup(func() { listener.Close() })
	go func() {
		for {
			sdk, err := listener.Accept()
			if err != nil {
				return
			}
			go forward(sdk, filter)
		}
	}()
	return "unix://" + listener.Addr().String()
}

func forward(sdk net.Conn, filter replyFilter) {
	defer sdk.Close()
	agent := internal.Must(net.Dial("unix", agentSocket))
	defer agent.Close()
	requests, replies := json.NewDecoder(sdk), bufio.NewReader(agent)
	for {
		var request, reply message
		if requests.Decode(&request) != nil || json.NewEncoder(agent).Encode(request) != nil {
			return
		}
		if line, err := replies.ReadBytes('\n'); err != nil || json.Unmarshal(line, &reply) != nil {
			return
		}
		filtered := filter(request, reply)
		if filtered == nil {
			return
		}
		for _, reply := range filtered {
			json.NewEncoder(sdk).Encode(reply)
		}
		deliveries, _ := reply["messages"].([]any)
		for _, delivery := range deliveries {
			io.CopyN(sdk, replies, int64(delivery.(message)["body_bytes"].(float64)))
		}
	}
}

// onReplyTo returns a filter that changes only the replies to one kind of request.
func onReplyTo(wanted string, change func(reply message) []message) replyFilter {
	return func(request, reply message) []message {
		if request["op"] == wanted {
			return change(reply)
		}
		return []message{reply}
	}
}

// errorReply returns an error with the number of this reply.
func errorReply(reply message, kind string) []message {
	return []message{{"seq": reply["seq"], "error": kind, "status": 500, "message": "from the proxy"}}
}
