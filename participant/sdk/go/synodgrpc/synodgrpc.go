// Package synodgrpc passes a Synod transaction through unary gRPC calls. It works with the Rust library's tonic layer.
package synodgrpc

import (
	"context"
	"encoding/base64"
	"errors"
	"net/http"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"synod"
)

// DialOptions returns the interceptors for a connection to methods that join. If a call's context has a transaction, they
// pass it on, and reject a stream. A failed call prevents the commit, unless the id of its [synod.CallError] is discarded.
func DialOptions() []grpc.DialOption {
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(call), grpc.WithChainStreamInterceptor(rejectStream)}
}

// ServerOptions returns the interceptors that make these methods, given as "/package.Service/Method", part of their
// caller's transaction. An error rolls the method back. A call without a transaction, or a stream, fails with
// FailedPrecondition. Do not expose the methods to the public: the transaction context is not authenticated.
func ServerOptions(client *synod.Client, methods ...string) []grpc.ServerOption {
	unary := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		if !slices.Contains(methods, info.FullMethod) {
			return handler(ctx, req)
		}
		return serve(ctx, client, req, handler)
	}
	stream := func(server any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
		if slices.Contains(methods, info.FullMethod) {
			return errStream
		}
		return handler(server, stream)
	}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(unary), grpc.ChainStreamInterceptor(stream)}
}

var errStream = status.Error(codes.FailedPrecondition, "a streaming call cannot take part in a global transaction")

func rejectStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, streamer grpc.Streamer,
	options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if synod.GTID(ctx) != "" {
		return nil, errStream
	}
	return streamer(ctx, desc, conn, method, options...)
}

func call(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	options ...grpc.CallOption,
) error {
	if synod.GTID(ctx) == "" {
		return invoke(ctx, method, req, reply, conn, options...)
	}
	var failure error
	id, err := synod.Call(ctx, http.MethodPost, method, func(ctx context.Context, headers map[string]string) (synod.Response, error) {
		outgoing, _ := metadata.FromOutgoingContext(ctx)
		outgoing = metadata.Join(outgoing)
		for name, value := range headers {
			outgoing.Set(name, fromHeader(name, value))
		}
		var header, trailer metadata.MD
		options = append(slices.Clip(options), grpc.Header(&header), grpc.Trailer(&trailer))
		failure = invoke(metadata.NewOutgoingContext(ctx, outgoing), method, req, reply, conn, options...)
		// A response that has only trailers carries the votes there.
		response := synod.Response{Status: http.StatusOK, Votes: toHeader(metadata.Join(header, trailer), synod.VotesHeader)}
		if code := status.Code(failure); code == codes.Aborted || code == codes.Unavailable {
			return response, &synod.Error{Kind: synod.ErrRetryable, Message: failure.Error()}
		}
		return response, failure
	})
	if failure != nil {
		err = failure
	}
	if err != nil {
		return callStatus{&synod.CallError{ID: id, Err: err}}
	}
	return nil
}

// callStatus keeps the status's message, which status.FromError would replace for a wrapped error.
type callStatus struct{ *synod.CallError }

func (e callStatus) Unwrap() error              { return e.CallError }
func (e callStatus) GRPCStatus() *status.Status { return status.Convert(toStatus(e.Err)) }

func serve(ctx context.Context, client *synod.Client, req any, handler grpc.UnaryHandler) (reply any, err error) {
	incoming, _ := metadata.FromIncomingContext(ctx)
	header := func(name string) string { return toHeader(incoming, name) }
	votes, err := client.Serve(ctx, http.MethodPost, header, func(ctx context.Context) (err error) {
		// A service to which the method passed this on would join too, and its vote would be lost.
		incoming.Delete(synod.ContextHeader)
		reply, err = handler(metadata.NewIncomingContext(ctx, incoming), req)
		return err
	})
	if votes != "" {
		// This fails if the method has sent its headers. The caller then misses the votes, and aborts.
		grpc.SetHeader(ctx, metadata.Pairs(synod.VotesHeader, fromHeader(synod.VotesHeader, votes)))
	}
	return reply, toStatus(err)
}

func toStatus(err error) error {
	own, ok := errors.AsType[*synod.Error](err)
	switch {
	case !ok:
		return err
	case own.Kind == synod.ErrRetryable:
		return status.Error(codes.Aborted, own.Message)
	case own.Reason == "deadline":
		return status.Error(codes.DeadlineExceeded, own.Message)
	}
	return status.Error(codes.FailedPrecondition, own.Message)
}

// grpc-go holds the values of binary headers decoded.
func fromHeader(name, value string) string {
	if !strings.HasSuffix(name, "-bin") {
		return value
	}
	decoded, _ := base64.RawStdEncoding.DecodeString(strings.TrimRight(value, "="))
	return string(decoded)
}

// toHeader joins repeated values, as a proxy would, so that the agent sees them.
func toHeader(md metadata.MD, name string) string {
	values := slices.Clone(md.Get(name))
	for index, value := range values {
		if strings.HasSuffix(name, "-bin") {
			values[index] = base64.RawStdEncoding.EncodeToString([]byte(value))
		}
	}
	return strings.Join(values, ",")
}
