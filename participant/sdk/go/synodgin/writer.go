package synodgin

import (
	"bufio"
	"cmp"
	"errors"
	"net"
	"net/http"

	"github.com/gin-gonic/gin"
)

// The size that gin reports before the headers are written.
const notWritten = -1

// heldWriter is a gin.ResponseWriter that writes to the held response instead of the connection.
type heldWriter struct {
	gin.ResponseWriter
	target http.ResponseWriter
	// Zero until the handler sets one. As usual in gin, it can change until the first write.
	status int
	size   int
}

func (w *heldWriter) Header() http.Header { return w.target.Header() }
func (w *heldWriter) Status() int         { return cmp.Or(w.status, http.StatusOK) }
func (w *heldWriter) Size() int           { return w.size }
func (w *heldWriter) Written() bool       { return w.size != notWritten }
func (w *heldWriter) Flush()              {}

func (w *heldWriter) WriteHeader(status int) {
	if w.Written() {
		// It is too late to change the response, but an error status still prevents the commit.
		w.target.WriteHeader(status)
	} else if status > 0 {
		w.status = status
	}
}

func (w *heldWriter) WriteHeaderNow() {
	if !w.Written() {
		w.size = 0
		w.target.WriteHeader(w.Status())
	}
}

func (w *heldWriter) Write(data []byte) (int, error) {
	w.WriteHeaderNow()
	count, err := w.target.Write(data)
	w.size += count
	return count, err
}

func (w *heldWriter) WriteString(data string) (int, error) { return w.Write([]byte(data)) }

func (w *heldWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return nil, nil, errors.New("synodgin: a route that joins cannot hijack its connection")
}
